"""Observe the `torch.distributed` calls that user code makes, and find their source lines.

Shared and balanced batches and `offbeat launch` use this to report a collective that they cannot
support, instead of hanging in it.

Every public collective and point-to-point function calls a method of `ProcessGroup`, so patching
those methods works however the function was imported. Calls that bypass Python are not seen: DDP's
reducer, functional collectives such as DTensor's, and collectives inside a compiled graph.
"""

from __future__ import annotations

import functools
import inspect
import os
import sysconfig
import threading
import traceback
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any

import torch.distributed as dist
from torch import Tensor

from ...util.callers import OWN_COLLECTIVES
from ...util.patches import wrap
from ...util.private_names import require
from ...util.torch_private import ALL_REDUCE, BARRIER, SEQUENCE_NUMBER, disable_dynamo, tree_leaves

_METHOD_PREFIXES = (
    *("allreduce", "allgather", "_allgather_base", "all_gather", "alltoall", "all_to_all"),
    *("reduce", "_reduce_scatter_base", "broadcast", "gather", "scatter"),
    *("send", "recv", "barrier", "monitored_barrier"),
)
"""Prefixes of the methods that communicate. Their full names depend on the version of torch."""
_STANDARD_LIBRARY = (sysconfig.get_path("stdlib"), "<frozen ")


@dataclass(frozen=True)
class CollectiveCall:
    """A collective or point-to-point call that is about to be issued.

    Args:
        operation: The function of `torch.distributed`, such as `all_reduce`.
        location: `file:line` of the innermost frame outside torch, offbeat and other installed
            libraries. If there is none, the innermost frame in `library`.
        library: The innermost installed package other than torch that `location` called, if any.
        entry: The outermost module of such a package, which `location` called directly.
        method: The method of `ProcessGroup`, such as `allreduce`.
        tensors: The inputs and outputs.
    """

    operation: str
    group: dist.ProcessGroup
    location: str
    library: str | None
    entry: str = ""
    method: str = ""
    tensors: Sequence[Tensor] = ()


Observer = Callable[[CollectiveCall], None]
_observers: dict[object, tuple[int | None, Observer]] = {}
"""The thread (None for any) and the callback of each active `observe_collectives` context."""


@contextmanager
def observe_collectives(observer: Observer, *, any_thread: bool = False) -> Generator[None]:
    """Call `observer` before each call that this thread issues, except for offbeat's own.

    If `observer` raises, the call is not issued. Contexts may nest and may end in any order.
    With `any_thread`, the calls of other threads are reported too, in those threads.
    """
    require(ALL_REDUCE, BARRIER)
    key, reason = object(), "See the script's collectives, which make ranks wait for each other"
    with ExitStack() as stack:
        for name, hook in _hooks().items():
            stack.enter_context(wrap(dist.ProcessGroup, name, hook, reason, disable_dynamo))
        _observers[key] = None if any_thread else threading.get_ident(), observer
        stack.callback(_observers.pop, key)
        yield


def communicating_methods() -> list[str]:
    return [name for name in vars(dist.ProcessGroup) if name.startswith(_METHOD_PREFIXES)]


def count_world_collectives() -> int:
    """Count the collectives of the default group, including those that bypass Python."""
    with suppress(RuntimeError):  # Only some backends count them.
        return SEQUENCE_NUMBER.of(dist.group.WORLD)() if dist.is_initialized() else 0
    return 0


@functools.cache
def _hooks() -> dict[str, Callable[..., Any]]:
    return {name: functools.partial(_observe, name) for name in communicating_methods()}


def _observe(name: str, original: Any, group: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Stand in for the method `name` of `ProcessGroup`: tell the observers, then call it."""
    thread = threading.get_ident()
    observers = [each for watched, each in list(_observers.values()) if watched in (thread, None)]
    if observers and not OWN_COLLECTIVES.get():
        tensors = [each for each in tree_leaves(args) if isinstance(each, Tensor)]
        call = replace(_describe_call(name, group), method=name, tensors=tensors)
        for observer in reversed(observers):
            observer(call)
    return original(group, *args, **kwargs)


def _describe_call(operation: str, group: dist.ProcessGroup) -> CollectiveCall:
    """Walk the stack outwards to find the call's public name and the user's line that led to it."""
    location, library, entry = "an unknown line", None, ""
    for frame, line in traceback.walk_stack(inspect.currentframe()):
        file, module = frame.f_code.co_filename, str(frame.f_globals.get("__name__"))
        if module == "torch.distributed.distributed_c10d" and library is None:
            operation = frame.f_code.co_name  # The outermost such function is the public one.
        elif module.startswith(("torch.", "offbeat.")):
            continue
        elif {"site-packages", "dist-packages"} & {*file.split(os.sep)}:  # An installed library.
            entry = module
            if library is None:
                location, library = f"{file}:{line}", module.partition(".")[0]
        elif not file.startswith(_STANDARD_LIBRARY):  # The user's code.
            return CollectiveCall(operation, group, f"{file}:{line}", library, entry)
    return CollectiveCall(operation, group, location, library, entry)
