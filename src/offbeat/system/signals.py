"""Defer Python signal handlers during a critical section."""

from __future__ import annotations

import os
import signal
import threading

# Use the C functions behind `signal`. Its wrappers try to convert each handler to an enum member,
# which for all signals together costs as much as receiving a message.
from _signal import getsignal as _handler_of  # pyright: ignore[reportMissingImports, reportUnknownVariableType]
from _signal import signal as _set_handler  # pyright: ignore[reportMissingImports, reportUnknownVariableType]
from collections.abc import Callable, Mapping
from types import FrameType
from typing import Any

_SIGNAL_NUMBERS = sorted(map(int, signal.valid_signals()))


class DeferredSignals:
    """Defers Python signal handlers during a `with` block, and raises the signals again after it.

    Python can run a handler between any two instructions of the main thread. A handler that raises,
    such as that for Ctrl-C or for a killed data loader worker, would leave the interrupted
    operation incomplete. In other threads the block has no effect, since handlers never run there.
    C handlers that chain to Python ones (`faulthandler.register` with `chain`) are not restored.

    Entering the block returns the set in which deferred signals are collected.

    Args:
        on_signal: called when a signal arrives, so that the block can end early.
    """

    def __init__(self, on_signal: Callable[[], object]) -> None:
        self._on_signal = on_signal
        self._arrived: set[int] = set()
        self._handlers: dict[int, Any] = {}
        """The handlers to restore, by signal number."""
        self._process = os.getpid()

    def __enter__(self) -> set[int]:
        if threading.get_ident() == threading.main_thread().ident:
            self._handlers = _python_handlers()
            try:
                for number in self._handlers:
                    # Keep what `_set_handler` returns: a handler may have just replaced itself.
                    self._handlers[number] = _set_handler(number, self._record)
            except BaseException:
                self.__exit__()
                raise
        return self._arrived

    def __exit__(self, *error: object) -> None:
        if self._handlers:
            try:
                _restore_handlers(self._handlers)
            finally:
                if self._arrived:
                    _raise_signals(sorted(self._arrived))

    def _record(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() != self._process:  # This is a child that another thread forked in the block.
            self._handlers[number](number, frame)
            return
        self._arrived.add(number)
        self._on_signal()


_cache: tuple[list[Any], dict[int, Any]] = ([], {})
"""A cache of all handlers at the last lookup, and of the callable ones by signal number."""


def _python_handlers() -> dict[int, Any]:
    """Return a new dict of the Python signal handlers, by signal number."""
    global _cache
    current = [*map(_handler_of, _SIGNAL_NUMBERS)]
    cached, callables = _cache
    if current != cached:  # Handlers rarely change.
        pairs = zip(_SIGNAL_NUMBERS, current, strict=True)
        callables = {number: handler for number, handler in pairs if callable(handler)}
        _cache = current, callables
    return dict(callables)


def _restore_handlers(handlers: Mapping[int, Any]) -> None:
    """Restore all handlers. If a restored one runs and raises meanwhile, retry and then reraise."""
    failure: BaseException | None = None
    while True:
        try:
            for number, handler in handlers.items():
                _set_handler(number, handler)
            break
        except BaseException as error:
            failure = error
    if failure is not None:
        raise failure


def _raise_signals(numbers: list[int]) -> None:
    """Raise each signal in order, even if a handler raises an exception."""
    if numbers:
        try:
            signal.raise_signal(numbers[0])
        finally:
            _raise_signals(numbers[1:])
