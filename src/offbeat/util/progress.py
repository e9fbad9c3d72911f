"""Progress bars on standard error. They are plain text, so notebooks need no widget extension."""

from __future__ import annotations

import functools
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any

from .notices import OPEN_BARS, Routine, say, say_periodically

LOG_SECONDS = 5.0
REPORT_SECONDS = 60.0
"""The time between the lines that replace a bar without a terminal or notebook."""
DELAY_SECONDS = 2.0
"""How long work takes before it gets a bar that was not asked for."""
_FORMAT = "{desc}: {percentage:3.0f}%|{bar}| {elapsed} elapsed, {remaining} remaining{postfix}"
_COUNTER_FORMAT = "{desc}: {percentage:3.0f}%|{bar}| {elapsed} elapsed{postfix}"
"""A `Counter` puts its own estimate of the remaining time in the status."""

Show = Callable[[float, str], None]
"""A callback that takes the completed fraction and a status text."""


@functools.cache
def _bar_class() -> Any:
    """Return a tqdm subclass without the monitor thread and process lock, which hinder forking."""
    from tqdm import tqdm

    bar_class: Any = type("Bar", (tqdm,), {"monitor_interval": 0})
    bar_class.set_lock(threading.RLock())
    return bar_class


def _is_terminal() -> bool:
    with suppress(AttributeError, OSError, ValueError):  # It may be closed, or a user's own logger.
        return sys.stderr.isatty()
    return False


def _is_watched() -> bool:
    """Return whether standard error is a terminal or a notebook."""
    notebook_stream = getattr(sys.modules.get("ipykernel.iostream"), "OutStream", ())
    return _is_terminal() or isinstance(sys.stderr, notebook_stream)


def _may_draw(*, automatic: bool) -> bool:
    """Return whether to draw a bar that is erased at the end."""
    if not automatic:
        return _is_terminal()
    # `_instances` has all open tqdm bars, including those of the user's program.
    is_watched = _is_watched() and not multiprocessing.parent_process()
    return is_watched and not getattr(_bar_class(), "_instances", OPEN_BARS)


@contextmanager
def progress_bar(
    label: str, *, transient: bool = False, automatic: bool = False, layout: str = _FORMAT
) -> Generator[Show | None]:
    """Draw a progress bar, and yield a `Show` callback that updates it, or None without a bar.

    A `transient` bar is erased at the end, and needs a terminal. An `automatic` one is erased too,
    and appears after `DELAY_SECONDS` in a terminal or notebook, unless another bar is open.
    """
    if (transient := transient or automatic) and not _may_draw(automatic=automatic):
        yield None
        return
    options = {"leave": not transient, "delay": DELAY_SECONDS if automatic else 0}
    with suppress(AttributeError, OSError, ValueError):
        if not all(os.get_terminal_size(sys.stderr.fileno())):  # At size 0, tqdm draws nothing.
            options |= {"ncols": 79, "nrows": 24}
    with _bar_class()(desc=label, total=1000, bar_format=layout, miniters=0, **options) as bar:

        def show(fraction: float, status: str) -> None:
            bar.set_postfix_str(status, refresh=False)
            bar.update(int(min(fraction, 1) * bar.total) - bar.n)

        OPEN_BARS[id(bar)] = bar
        try:
            yield show
        finally:
            del OPEN_BARS[id(bar)]


def progress_lines(text: Callable[[], str]) -> AbstractContextManager[None]:
    """Without a terminal, print `text()` every `REPORT_SECONDS` during the block."""
    if _is_terminal():
        return nullcontext()
    return say_periodically(
        lambda elapsed: Routine(f"[{elapsed / 60:.0f} min] {text()}"), REPORT_SECONDS
    )


class Counter:
    """The callback of `counting_progress`, which can also show the progress within a unit.

    Args:
        report: the label of a line that is printed every `REPORT_SECONDS`, or None for no lines.
    """

    def __init__(
        self, show: Show | None, total: int, unit: str, log: bool, report: str | None = None
    ) -> None:
        self._show, self.total, self._unit, self._log = show, total, unit, log
        self._report = report
        self.saved = 0
        """How many of the units that are not done yet will be reused, and take no time."""
        self._done, self._position, self._status = 0, 0.0, ""
        self._logged_at = self._moved_at = time.monotonic()
        self._worked_units = self._worked_seconds = 0.0
        """The progress so far without the reused units, and the time that it took."""

    def __call__(self, name: str, *, is_reused: bool = False) -> None:
        self._done += 1
        now = time.monotonic()
        if is_reused:
            self._position += 1
            self.saved = max(0, self.saved - 1)
        else:  # Work such as the last evaluation follows a unit's last call of `partly`.
            self._worked_seconds += now - self._moved_at
        self._moved_at = now
        done, total = self._done, self.total
        # `done` can exceed `total`, because extending a tuning grid adds runs.
        count = f"{done}/{total}" if done <= total else f"{total} + {done - total} added"
        self._status = f"{self._unit} {count.replace('/', ' of ')}: {name}"
        self.partly(0)
        if self._show is None and self._log and now - self._logged_at >= LOG_SECONDS:
            self._logged_at = now
            print(f"[{count}] {name}", file=sys.stderr, flush=True)

    def partly(self, units: float) -> None:
        """Move the bar forward to this many units beyond the finished ones."""
        now = time.monotonic()
        if (step := self._done + units - self._position) > 0:
            self._worked_units += step
            self._worked_seconds += now - self._moved_at
            self._position, self._moved_at = self._done + units, now
        if self._show is not None:
            status = ", ".join(
                filter(None, [f"{self._remaining() or '?'} remaining", self._status])
            )
            self._show(self._position / max(1, self.total), status)
        elif self._report is not None and now - self._logged_at >= REPORT_SECONDS:
            self._logged_at = now
            say(Routine(f"{self._report}: {self.summary()}"))

    def summary(self) -> str:
        """Return how many units are done, and the remaining time if it is known."""
        count = f"{self._done} of {max(self._done, self.total)} {self._unit}s done"
        return f"{count}, about {left} remaining" if (left := self._remaining()) else count

    def _remaining(self) -> str | None:
        """Return the time that the other units will take, or None if none has been worked on."""
        if not self._worked_units:
            return None
        units = max(0.0, self.total - self._position - self.saved)
        return _bar_class().format_interval(units * self._worked_seconds / self._worked_units)


@contextmanager
def counting_progress(
    label: str, total: int = 0, unit: str = "run", *, log: bool = False
) -> Generator[Counter]:
    """Yield a callback that takes the name of each finished unit and advances a progress bar.

    If no bar is shown and `log` is set, a line is printed at most every `LOG_SECONDS`.
    """
    with progress_bar(label, transient=True, layout=_COUNTER_FORMAT) as show:
        yield Counter(show, total, unit, log)


@contextmanager
def count_runs(
    progress: Callable[[str], None] | bool | None, label: str, total: int
) -> Generator[Callable[[str], None]]:
    """Turn a `progress` argument into a callback that takes the name of each finished run.

    None selects an automatic bar, or occasional lines without a terminal or notebook.
    """
    if isinstance(progress, Counter):  # A command has opened its own bar.
        progress.total = total
    if progress is True or progress is None:
        reports = not (progress or _is_watched() or multiprocessing.parent_process())
        with progress_bar(label, automatic=progress is None, layout=_COUNTER_FORMAT) as show:
            yield Counter(show, total, "run", log=False, report=label if reports else None)
    else:
        yield progress if callable(progress) else lambda _: None


def say_cost(label: str, saved: int, planned: int, most: int, difference: str = "") -> None:
    """Say how many runs are saved, how many more are `planned`, and the `most` that may be.

    `difference` describes a setting that differs from the latest call.
    """
    text = f"{planned:,} to train" if planned == most else f"about {planned:,} to train"
    text += "" if planned == most else f", and at most {most:,}"
    text += f" (since the last call, {difference})" if difference else ""
    say(Routine(f"{label}: {saved:,} run{'s' * (saved != 1)} saved, {text}"))
