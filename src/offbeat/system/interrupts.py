"""Context managers that handle Ctrl-C, SIGTERM and SIGHUP."""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import Any


@contextmanager
def handled(number: signal.Signals, handler: Any) -> Generator[None]:
    """Let another handler heed a signal, where signals arrive: in the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(number, handler)
    try:
        yield
    finally:
        signal.signal(number, before)


@contextmanager
def uninterrupted() -> Generator[None]:
    """Ignore interrupts."""
    with handled(signal.SIGINT, signal.SIG_IGN):
        yield


@contextmanager
def first_interrupt(call: Callable[[], object]) -> Generator[None]:
    """Let the first interrupt call this; the next does what it did before.

    Where they are ignored, as a shell has it in the background, they stay so.
    """
    before = signal.getsignal(signal.SIGINT)

    def handle(number: int, frame: FrameType | None) -> None:
        signal.signal(number, before)
        call()

    with handled(signal.SIGINT, before if before == signal.SIG_IGN else handle):
        yield


_heed_sigterm: Callable[[], object] | None = None


@contextmanager
def interrupted_by_sigterm() -> Generator[None]:
    """Let the first SIGTERM be an interrupt, or what `heed_sigterm` has said; others do nothing.

    A cluster that wants its machine back sends it, and some time later SIGKILL. SIGHUP is the same,
    unless it is ignored, as `nohup` has it.
    """
    global _heed_sigterm
    _heed_sigterm = None

    def handle(number: int, frame: FrameType | None) -> None:
        for ending in _ends():
            signal.signal(ending, signal.SIG_IGN)
        if _heed_sigterm is None:
            raise KeyboardInterrupt
        _heed_sigterm()

    with _all_handled(handle):
        yield


def _ends() -> list[signal.Signals]:
    """The signals by which others end this process."""
    hears = hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) != signal.SIG_IGN
    return [signal.SIGTERM, signal.SIGHUP] if hears else [signal.SIGTERM]


@contextmanager
def _all_handled(handler: Any) -> Generator[None]:
    with ExitStack() as stack:
        for ending in _ends():
            stack.enter_context(handled(ending, handler))
        yield


def heed_sigterm(call: Callable[[], object]) -> None:
    """Until the end of the block above such a signal calls this; without a block it never does."""
    global _heed_sigterm
    _heed_sigterm = call


@contextmanager
def ended_by_sigterm() -> Generator[None]:
    """Let SIGTERM or SIGHUP leave the block as an exception does, so that all is cleaned up."""
    with _all_handled(lambda number, _: sys.exit(128 + number)):
        yield
