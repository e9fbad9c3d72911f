"""What a job records, and the values that it reads from the script's own output."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ...util.patches import wrap

LOGS = ("tensorboard", "wandb", "wandb-online")
_NUMBER = re.compile(r"[-+]?((\d+\.?\d*|\.\d+)(e[-+]?\d+)?|nan|inf)", re.IGNORECASE)
_TAKEN = (
    *("seconds", "samples", "steps", "loss", "consensus", "bytes", "excess", "worker_loss"),
    *("learning_rate", "compute_seconds", "wait_seconds", "staleness"),
)


@dataclass(frozen=True, kw_only=True)
class Output:
    """Where rank 0 records a job.

    Args:
        log: One of `LOGS`.
        metrics: For each name, a regular expression whose group matches a number.
    """

    folder: Path
    log: str | None = None
    metrics: Mapping[str, str] = field(default_factory=dict[str, str])

    def __post_init__(self) -> None:
        if self.log is not None and self.log not in LOGS:
            raise ValueError(f"log is {self.log!r}; choose from {', '.join(LOGS)}")
        for name, pattern in self.metrics.items():
            if not name.isidentifier() or name in _TAKEN:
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


def parse_metrics(options: list[str]) -> dict[str, str]:
    """Parse the values of `--metric NAME=REGEX`."""
    return {name: pattern for name, _, pattern in (each.partition("=") for each in options)}


def read_output(patterns: Mapping[str, str], on_value: Callable[[str, float | None], None]) -> None:
    """From now on, search each line that Python code writes to standard output or error."""
    compiled = {name: re.compile(pattern) for name, pattern in patterns.items()}

    def watch(stream: Any) -> None:
        unfinished = ""

        def write(original: Callable[[str], int], text: str) -> int:
            nonlocal unfinished
            *lines, unfinished = re.split(r"[\r\n]", unfinished[-10_000:] + text)
            for line in (line for line in lines if not line.startswith("offbeat: ")):
                for name, pattern in compiled.items():
                    if found := pattern.search(line):
                        number = _NUMBER.search(found[1] or "")
                        on_value(name, float(number[0]) if number else None)
            return original(text)

        # Logging handlers already hold the stream, so it cannot be replaced as a whole.
        wrap(stream, "write", write, "Find the values of `--metric` in the script's output")

    for stream in (sys.stdout, sys.stderr):
        watch(stream)
