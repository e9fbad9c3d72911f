"""End the `distribute` blocks that are still open when the program exits.

A *block* lasts from a `distribute` call until its optimizer is closed. `DistributedOptimizer`
registers here unless a `with` statement manages it. After a success, the block finishes together
with the other ranks. After an error or a termination signal, it disconnects at once.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar

from ...util.callers import is_called_from
from ...util.errors import RunError
from ...util.notices import say
from ...util.patches import wrap

End = Callable[[bool], None]
"""A function that ends a block. Its argument is whether the program has succeeded."""
_TERMINATION_SIGNALS = [
    number
    for number in signal.Signals
    if number.name in ("SIGTERM", "SIGINT", "SIGHUP", "SIGUSR1", "SIGUSR2")
]


@dataclass(frozen=True)
class _Handler:
    """Wraps the script's handler of a termination signal, to see whether it exits the program."""

    handle: Callable[..., Any]
    is_exiting: ClassVar[bool] = False
    """Whether such a handler is running, or has raised `SystemExit`."""
    has_sigterm: ClassVar[bool] = False
    """Whether SIGTERM has arrived. Its handler may only set a flag, as Lightning's does."""

    def __call__(self, number: int, *arguments: Any) -> None:
        _Handler.has_sigterm |= number == signal.SIGTERM
        # Set the flag while the handler runs. Restore it afterwards, unless the handler exits.
        remains_exiting, _Handler.is_exiting = _Handler.is_exiting, True
        try:
            self.handle(number, *arguments)
        except SystemExit:
            remains_exiting = True
            raise
        finally:
            _Handler.is_exiting = remains_exiting


def is_preempted() -> bool:
    """Return whether a signal is ending the program, so that it must not wait for peers."""
    is_exiting_later = _Handler.has_sigterm and isinstance(sys.exception(), SystemExit)
    return _Handler.is_exiting or is_exiting_later


def _set_handler(original: Any, number: int, handler: Any, /) -> Any:
    """Stand in for `signal.signal`: wrap the script's handlers of termination signals."""
    is_script_handler = callable(handler) and handler is not signal.default_int_handler
    is_watched = is_script_handler and number in _TERMINATION_SIGNALS
    previous = original(number, _Handler(_unwrap(handler)) if is_watched else handler)
    return _unwrap(previous)


def _unwrap(handler: Any) -> Any:
    return handler.handle if isinstance(handler, _Handler) else handler


def _reinstall_handlers() -> None:
    """Wrap the current handlers if `signal.signal` is patched, and unwrap them otherwise."""
    if threading.current_thread() is not threading.main_thread():
        return  # Only the main thread may set signal handlers.
    for number in _TERMINATION_SIGNALS:
        handler = signal.getsignal(number)
        if callable(handler) and handler is not signal.default_int_handler:
            signal.signal(number, _unwrap(handler))


class _OpenBlocks:
    """The open blocks of one process that no `with` statement manages.

    A block waits for the other ranks only if the program has succeeded. Exit handlers cannot see
    the exit status, so this class watches the functions through which a program reports failure.
    """

    def __init__(self) -> None:
        self._ends: dict[End, threading.Thread] = {}
        """The function that ends each block, and the thread that opened the block."""
        self._pid, self._has_failed = os.getpid(), False
        self._patches = contextlib.ExitStack()
        # `atexit` is too late: Python first waits for the transport thread, and children of
        # multiprocessing do not run it at all.
        register: Any = threading._register_atexit  # pyright: ignore[reportAttributeAccessIssue]
        with contextlib.suppress(RuntimeError):  # Raised if the main thread has already exited.
            register(self._end_all)

    def add(self, end: End) -> None:
        if not self._ends:
            self._watch_for_failure()
        self._ends[end] = threading.current_thread()

    def _watch_for_failure(self) -> None:
        """Patch the functions that reveal a failure, until the last block is discarded."""
        self._has_failed = _Handler.is_exiting = _Handler.has_sigterm = False
        enter = self._patches.enter_context
        reason = "Learn whether the program has failed, which exit handlers cannot see"
        enter(wrap(sys, "exit", self._exit, reason))  # `mp.spawn` reports errors with it.
        enter(wrap(traceback, "print_exc", self._print_exception, reason))
        self._patches.callback(_reinstall_handlers)  # Runs once `signal.signal` is restored.
        reason = "Learn whether a signal handler is ending the program"
        enter(wrap(signal, "signal", _set_handler, reason))
        _reinstall_handlers()

    def discard(self, end: End) -> None:
        self._ends.pop(end, None)
        if not self._ends:
            self._patches.close()

    def _exit(self, original: Any, status: Any = None, /) -> None:
        self._has_failed = status not in (None, 0)
        original(status)

    def _print_exception(self, original: Any, /, *args: Any, **kwargs: Any) -> None:
        """Count a traceback as a failure if `multiprocessing` prints it for a crashed child."""
        self._has_failed |= is_called_from("multiprocessing.process", through=wrap.__module__)
        original(*args, **kwargs)

    def _end_all(self) -> None:
        """End the blocks, innermost first, except those of other threads that are still running."""
        if os.getpid() != self._pid:  # A forked child has inherited the exit handler.
            return
        has_signal = is_preempted() or _Handler.has_sigterm  # A `SystemExit` has left no trace.
        # Python sets `sys.last_value` when it prints an uncaught exception.
        succeeded = not (self._has_failed or has_signal or hasattr(sys, "last_value"))
        for end, thread in reversed(list(self._ends.items())):
            if thread is threading.current_thread() or not thread.is_alive():
                try:
                    end(succeeded)
                except (RunError, ValueError, KeyboardInterrupt) as error:
                    say(f"distribute() did not finish cleanly at exit: {error!r}")
                    succeeded = False


@functools.cache
def _blocks_of_process(pid: int) -> _OpenBlocks:
    """Return the process's registry. It is cached by `pid`, so that a forked child gets its own."""
    return _OpenBlocks()


def register(end: End) -> None:
    """Call `end` when the program exits, unless it is unregistered first."""
    _blocks_of_process(os.getpid()).add(end)


def unregister(end: End) -> None:
    _blocks_of_process(os.getpid()).discard(end)
