"""The private names that offbeat takes from PyTorch's modules, each checked on import.

Where one is missing, a fast path is skipped, or the feature that needs it raises a clear error.
Not listed are attributes of tensors, the `torch._foreach` operators, and the dispatcher calls of
`runtime.training.thread_kernels`, which has its own fallback.
"""

from __future__ import annotations

import pkgutil
from collections import OrderedDict
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from torch.autograd import forward_ad
from torch.optim import Optimizer

MISSING: list[str] = []
"""The names that the installed PyTorch lacks."""


def _find(name: str, fallback: Any) -> Any:
    try:
        return pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        MISSING.append(name)
        return fallback


def _require(name: str) -> Any:
    return _find(name, lambda *_, **__: _unsupported(name))


def _unsupported(name: str) -> NoReturn:
    raise RuntimeError(
        f"offbeat needs {name} here, which PyTorch {torch.__version__} does not have; "
        "upgrade offbeat or install an earlier PyTorch"
    )


def require_attributes(kind: type, *names: str) -> None:
    """Raise RuntimeError unless a class has the methods that are about to be replaced."""
    for name in names:
        if not hasattr(kind, name):
            _unsupported(f"{kind.__name__}.{name}")


tree_leaves = _require("torch.utils._pytree:tree_leaves")
tree_map = _require("torch.utils._pytree:tree_map")
to_kwargs = _require("torch.distributed.utils:_to_kwargs")
current_autograd_node = _require("torch._C:_current_autograd_node")
disable_dynamo = _find("torch._compile:_disable_dynamo", torch.compiler.disable)
fused_sgd = _find("torch:_fused_sgd_", None)

_MODULE_HOOKS = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
OPTIMIZER_HOOKS = tuple(
    f"_optimizer_{call}_{when}_hooks"
    for call in ("step", "state_dict", "load_state_dict")
    for when in ("pre", "post")
)
# What cannot be inspected counts as hooked or intercepted, which selects the regular path.
_GLOBAL_MODULE = [_find(f"torch.nn.modules.module:_global{name}", True) for name in _MODULE_HOOKS]
_GLOBAL_PRE = _find("torch.optim.optimizer:_global_optimizer_pre_hooks", True)
_GLOBAL_POST = _find("torch.optim.optimizer:_global_optimizer_post_hooks", True)
_INTERCEPTORS = [
    _find(f"torch._C:{name}", lambda: True)
    for name in ("_len_torch_dispatch_stack", "_are_functorch_transforms_active", "_is_tracing")
]
is_profiling = _find("torch.autograd:_profiler_enabled", lambda: True)
_has_storage = _find("torch._C:_has_storage", lambda _: False)


def has_module_hooks(module: nn.Module) -> bool:
    """Return whether a module has forward or backward hooks of its own."""
    return any(getattr(module, name, True) for name in _MODULE_HOOKS)


def has_global_module_hooks() -> bool:
    """Return whether forward or backward hooks are registered for all modules."""
    return any(_GLOBAL_MODULE)


def has_step_hooks(optimizer: Optimizer, ignored: int = 0) -> bool:
    """Return whether hooks run around an optimizer's step, other than `ignored` pre-hooks."""
    return bool(
        _GLOBAL_PRE
        or _GLOBAL_POST
        or getattr(optimizer, "_optimizer_step_post_hooks", True)
        or len(optimizer._optimizer_step_pre_hooks) > ignored
    )


def reset_hooks(optimizer: Optimizer) -> None:
    """Give an optimizer empty hook tables, as `Optimizer.__init__` does."""
    for name in OPTIMIZER_HOOKS:
        setattr(optimizer, name, OrderedDict[int, Any]())


def are_unintercepted(*tensors: Tensor) -> bool:
    """Return whether tensors own memory, and no mode, transform or tracer sees their operators."""
    return not (
        torch.compiler.is_compiling()
        or torch.overrides.has_torch_function(tensors)
        or any(is_active() for is_active in _INTERCEPTORS)
        or getattr(forward_ad, "_current_level", 0) >= 0
    ) and all(map(_has_storage, tensors))
