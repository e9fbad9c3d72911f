"""Progress bars on standard error. They are plain text, so notebooks need no widget extension."""

from __future__ import annotations

import functools
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from typing import Any

from .notices import OPEN_BARS

LOG_SECONDS = 5.0
DELAY_SECONDS = 2.0
"""How long work takes before it gets a bar that was not asked for."""
_FORMAT = "{desc}: {percentage:3.0f}%|{bar}| {elapsed} elapsed, {remaining} remaining{postfix}"

Show = Callable[[float, str], None]
"""A callback that takes the completed fraction and a status text."""


@functools.cache
def _bar_class() -> Any:
    """Return a tqdm subclass without the monitor thread and process lock, which hinder forking."""
    from tqdm import tqdm

    bar_class: Any = type("Bar", (tqdm,), {"monitor_interval": 0})
    bar_class.set_lock(threading.RLock())
    return bar_class


def _may_draw(*, automatic: bool) -> bool:
    """Return whether to draw a bar that is erased at the end."""
    is_terminal = False
    with suppress(AttributeError, OSError, ValueError):  # It may be closed, or a user's own logger.
        is_terminal = sys.stderr.isatty()
    if not automatic:
        return is_terminal
    notebook_stream = getattr(sys.modules.get("ipykernel.iostream"), "OutStream", ())
    is_watched = is_terminal or isinstance(sys.stderr, notebook_stream)
    # `_instances` has all open tqdm bars, including those of the user's program.
    is_watched = is_watched and not multiprocessing.parent_process()
    return is_watched and not getattr(_bar_class(), "_instances", OPEN_BARS)


@contextmanager
def progress_bar(
    label: str, *, transient: bool = False, automatic: bool = False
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
    with _bar_class()(desc=label, total=1000, bar_format=_FORMAT, miniters=0, **options) as bar:

        def show(fraction: float, status: str) -> None:
            bar.set_postfix_str(status, refresh=False)
            bar.update(int(min(fraction, 1) * bar.total) - bar.n)

        OPEN_BARS[id(bar)] = bar
        try:
            yield show
        finally:
            del OPEN_BARS[id(bar)]


class Counter:
    """The callback of `counting_progress`, which can also show the progress within a unit."""

    def __init__(self, show: Show | None, total: int, unit: str, log: bool) -> None:
        self._show, self.total, self._unit, self._log = show, total, unit, log
        self._done, self._position, self._status = 0, 0.0, ""
        self._logged_at = time.monotonic()

    def __call__(self, name: str) -> None:
        self._done += 1
        done, total = self._done, self.total
        # `done` can exceed `total`, because extending a tuning grid adds runs.
        count = f"{done}/{total}" if done <= total else f"{total} + {done - total} added"
        if self._show is not None:
            self._status = f"{self._unit} {count.replace('/', ' of ')}: {name}"
            self.partly(0)
        elif self._log and time.monotonic() - self._logged_at >= LOG_SECONDS:
            self._logged_at = time.monotonic()
            print(f"[{count}] {name}", file=sys.stderr, flush=True)

    def partly(self, units: float) -> None:
        """Move the bar forward to this many units beyond the finished ones."""
        if self._show is not None:
            self._position = max(self._position, self._done + units)
            self._show(self._position / max(1, self.total), self._status)


@contextmanager
def counting_progress(
    label: str, total: int = 0, unit: str = "run", *, log: bool = False
) -> Generator[Callable[[str], None]]:
    """Yield a callback that takes the name of each finished unit and advances a progress bar.

    If no bar is shown and `log` is set, a line is printed at most every `LOG_SECONDS`.
    """
    with progress_bar(label, transient=True) as show:
        yield Counter(show, total, unit, log)


@contextmanager
def count_runs(
    progress: Callable[[str], None] | bool | None, label: str, total: int
) -> Generator[Callable[[str], None]]:
    """Turn a `progress` argument into a callback that takes the name of each finished run.

    None selects an automatic bar.
    """
    if isinstance(progress, Counter):  # A command has opened its own bar.
        progress.total = total
    if progress is True or progress is None:
        with progress_bar(label, automatic=progress is None) as show:
            yield Counter(show, total, "run", log=False)
    else:
        yield progress if callable(progress) else lambda _: None
