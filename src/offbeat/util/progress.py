"""Progress bars on standard error. They are plain text, so notebooks need no widget extension."""

from __future__ import annotations

import functools
import itertools
import os
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from typing import Any

LOG_SECONDS = 5.0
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


@contextmanager
def progress_bar(label: str, *, transient: bool = False) -> Generator[Show | None]:
    """Draw a progress bar, and yield a `Show` callback that updates it.

    A `transient` bar is erased at the end. Without a terminal it is not drawn, and None is yielded.
    """
    if transient and not (sys.stderr and sys.stderr.isatty()):
        yield None
        return
    size: dict[str, int] = {}
    with suppress(AttributeError, OSError, ValueError):
        if not all(os.get_terminal_size(sys.stderr.fileno())):  # At size 0, tqdm draws nothing.
            size = {"ncols": 79, "nrows": 24}
    with _bar_class()(
        desc=label, total=1000, bar_format=_FORMAT, miniters=0, leave=not transient, **size
    ) as bar:

        def show(fraction: float, status: str) -> None:
            bar.set_postfix_str(status, refresh=False)
            bar.update(int(min(fraction, 1) * bar.total) - bar.n)

        yield show


@contextmanager
def counting_progress(
    label: str, total: int, unit: str = "run", *, transient: bool = True, log: bool = False
) -> Generator[Callable[[str], None]]:
    """Yield a callback that takes the name of each finished unit and advances a progress bar.

    If no bar is shown and `log` is set, a line is printed at most every `LOG_SECONDS`.
    """
    counter, logged_at = itertools.count(1), time.monotonic()
    with progress_bar(label, transient=transient) as show:

        def advance(name: str) -> None:
            nonlocal logged_at
            done = next(counter)
            # `done` can exceed `total`, because extending a tuning grid adds runs.
            count = f"{done}/{total}" if done <= total else f"{total} + {done - total} added"
            if show is not None:
                show(done / max(done, total), f"{unit} {count.replace('/', ' of ')}: {name}")
            elif log and time.monotonic() - logged_at >= LOG_SECONDS:
                logged_at = time.monotonic()
                print(f"[{count}] {name}", file=sys.stderr, flush=True)

        yield advance


@contextmanager
def count_runs(
    progress: Callable[[str], None] | bool | None, label: str, total: int
) -> Generator[Callable[[str], None]]:
    """Turn a `progress` argument into a callback that takes the name of each finished run."""
    if progress is True:
        with counting_progress(label, total, transient=False) as advance:
            yield advance
    else:
        yield progress if callable(progress) else lambda _: None
