"""Parts of recording a job with `out=`: its settings, error handling and `--metric` patterns."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ...util.callers import set_context_var
from ...util.notices import say
from ...util.patches import wrap

LOG_CHOICES = ("tensorboard", "wandb", "wandb-online")
_NUMBER = re.compile(r"[-+]?((\d+\.?\d*|\.\d+)(e[-+]?\d+)?|nan|inf)", re.IGNORECASE)
_TERMINAL_CODE = re.compile(r"\x1b\[[\d;?]*[a-zA-Z]")
_RESERVED_NAMES = (
    *("seconds", "samples", "steps", "loss", "consensus", "bytes", "excess", "worker_loss"),
    *("learning_rate", "compute_seconds", "wait_seconds", "staleness"),
)


@dataclass(frozen=True, kw_only=True)
class Output:
    """Where rank 0 records a job.

    Args:
        log: One of `LOG_CHOICES`.
        metrics: For each name, a regular expression whose group matches a number.
    """

    folder: Path
    log: str | None = None
    metrics: Mapping[str, str] = field(default_factory=dict[str, str])

    def __post_init__(self) -> None:
        if self.log is not None and self.log not in LOG_CHOICES:
            raise ValueError(f"log is {self.log!r:.200}; choose from {', '.join(LOG_CHOICES)}")
        for name, pattern in self.metrics.items():
            if not name.isidentifier() or name in _RESERVED_NAMES:
                raise ValueError(f"a metric cannot be called {name!r}; use a name like val_loss")
            try:
                groups = re.compile(pattern).groups
            except re.error as error:
                raise ValueError(f"the pattern of metric {name} is invalid: {error}") from None
            if groups != 1:
                raise ValueError(
                    f"the pattern of metric {name}, {pattern!r}, has {groups} groups; put one pair "
                    f"of parentheses around the number, as in '{name}=loss (\\S+)'"
                )


class ErrorGuard:
    """A context in which errors become one warning, since recording must never end a job."""

    def __init__(self, name: str) -> None:
        self._name, self.has_failed = name, False

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        if not isinstance(error, Exception):
            return False
        had_failed, self.has_failed = self.has_failed, True
        if not had_failed:
            reason = str(error).partition("\n")[0] or type(error).__name__
            say(f"{self._name} is incomplete, but the job continues: {reason}")
        return True


def parse_metrics(options: list[str]) -> dict[str, str]:
    """Parse the values of `--metric NAME=REGEX`."""
    return {name: pattern for name, _, pattern in (each.partition("=") for each in options)}


def watch_output(
    patterns: Mapping[str, str], on_value: Callable[[str, float | None], None]
) -> None:
    """From now on, search each line that Python code writes to standard output or error.

    For each match of a pattern, `on_value` gets its name and the number in its group, or None.
    """
    compiled = {name: re.compile(pattern) for name, pattern in patterns.items()}
    is_writing, process = ContextVar("is_writing", default=False), os.getpid()

    def search(line: str) -> None:
        if line.startswith("offbeat: "):
            return
        for name, pattern in compiled.items():
            if match := pattern.search(line):
                number = _NUMBER.search(match[1] or "")
                on_value(name, float(number[0]) if number else None)

    def watch(stream: Any) -> None:
        partial_line = ""

        def write(original: Callable[[str], int], text: Any) -> int:
            nonlocal partial_line
            # Skip text that another watched stream passes on, and that of a loader's processes.
            if is_writing.get() or os.getpid() != process or not isinstance(text, str):
                return original(text)
            *lines, partial_line = re.split(r"[\r\n]", partial_line[-10_000:] + text)
            for line in lines:
                search(_TERMINAL_CODE.sub("", line))
            with set_context_var(is_writing):
                return original(text)

        # Patch `write` instead of replacing the stream, which logging handlers already hold.
        with suppress(AttributeError):  # It may be None, or not allow new attributes.
            wrap(stream, "write", write, "Find the values of `--metric` in the script's output")

    # Watch the original streams too, because a progress bar may have replaced the current ones.
    streams = sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__
    for stream in {id(stream): stream for stream in streams}.values():
        watch(stream)
