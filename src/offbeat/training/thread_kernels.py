"""Thread-local operator overrides that give a thread a private random generator.

`PoolEvaluator` computes gradients on several threads, and each must draw the dropout masks that a
serial run would.

PyTorch has one default CPU generator per process, and dropout takes no `generator` argument. The
sampling operators beneath it do, so they are intercepted at a dispatch key that only the pool's
threads enable. Other operators fall through in C++. A `TorchDispatchMode` would instead run Python
for every operator, and make composite operators take paths that round differently.
"""

from __future__ import annotations

import threading
from collections.abc import Generator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any

import torch
from torch.library import Library, fallthrough_kernel

from ..util.private_names import require
from ..util.torch_private import DISPATCHER_NAMES

_DISPATCH_KEY = "DeferredInit"
"""A key for out-of-tree use, for which PyTorch registers no kernels."""
_C: Any = torch._C
_thread = threading.local()
_registering = threading.Lock()


def kernels_available() -> bool:
    """Register the kernels on first use; return False if that is not possible."""
    with _registering:
        return bool(_libraries())


@contextmanager
def thread_kernels(generator: torch.Generator) -> Generator[None]:
    """Make `generator` this thread's default CPU generator. Requires `kernels_available()`.

    Sampling raises RuntimeError where the result could differ from that of a serial run.
    """
    _thread.generator = generator
    with _C._IncludeDispatchKeyGuard(_C._parse_dispatch_key(_DISPATCH_KEY)):
        yield


@cache
def _libraries() -> tuple[Library, ...]:
    """Register the kernels. They stay registered as long as the returned objects exist."""
    try:
        require(*DISPATCHER_NAMES)
        keys = _C.DispatchKeySet(_C._parse_dispatch_key(_DISPATCH_KEY))
        fallbacks, aten = Library("_", "IMPL"), Library("aten", "IMPL")
        fallbacks.fallback(fallthrough_kernel, _DISPATCH_KEY)
        for operator, position in _sampling_operators():
            aten.impl(operator, partial(_sample, keys, operator, position), _DISPATCH_KEY)
    except AttributeError, RuntimeError, TypeError:  # Unsupported PyTorch, or key in use.
        return ()
    return fallbacks, aten


def _sampling_operators() -> Generator[tuple[Any, int]]:
    """Yield each operator whose CPU kernel takes a generator, and that argument's position."""
    for schema in _C._jit_get_all_schemas():
        namespace, _, name = schema.name.partition("::")
        arguments = [argument.name for argument in schema.arguments]
        if namespace == "aten" and "generator" in arguments:
            operator = getattr(getattr(torch.ops.aten, name), schema.overload_name or "default")
            has_kernel = _C._dispatch_has_kernel(operator.name())
            if has_kernel and operator.has_kernel_for_dispatch_key(_C.DispatchKey.CPU):
                yield operator, arguments.index("generator")


def _sample(keys: Any, operator: Any, position: int, /, *args: Any, **kwargs: Any) -> Any:
    """Run a sampling operator with this thread's generator, which is its argument `position`."""
    # The dispatcher omits trailing arguments that have their default values.
    if kwargs.pop("generator", None) is not None or len(args) > position:
        raise RuntimeError("the model has its own generator, whose state depends on job order")
    if _C._current_graph_task_id() != -1:  # A backward pass is running.
        raise RuntimeError("sampling during backward may rely on rewinding the global generator")
    with _C._ExcludeDispatchKeyGuard(keys):
        return operator(*args, **kwargs, generator=_thread.generator)
