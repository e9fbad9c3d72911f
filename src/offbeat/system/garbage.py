"""Garbage collection: low-overhead finalizers, and the frequency of collections."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

_PENDING_FINALIZERS: dict[int, _Finalizer] = {}
"""Keeps the weak references alive, since a collected one does not run its callback."""


class _Finalizer(weakref.ref[Any]):
    __slots__ = ("arguments", "call")

    call: Callable[..., object]
    arguments: tuple[object, ...]


def on_collected(target: object, call: Callable[..., object], *arguments: object) -> None:
    """Run `call(*arguments)` in whichever thread collects `target`. It does not run at exit.

    This takes a third of the time of `weakref.finalize`, and is called for every message.
    """
    finalizer = _Finalizer(target, _run_finalizer)
    finalizer.call, finalizer.arguments = call, arguments
    _PENDING_FINALIZERS[id(finalizer)] = finalizer


def _run_finalizer(finalizer: _Finalizer) -> None:
    del _PENDING_FINALIZERS[id(finalizer)]
    finalizer.call(*finalizer.arguments)


@contextmanager
def collecting_every(allocations: int) -> Generator[None]:
    """Within the block, collect only after at least this many net object allocations."""
    young, *older = gc.get_threshold()
    # A threshold of 0 means that collection is disabled, so keep it.
    gc.set_threshold(max(young, allocations) if young else 0, *older)
    try:
        yield
    finally:
        gc.set_threshold(young, *older)
