"""The private names that offbeat takes from PyTorch. `offbeat doctor` checks them all.

Each `TORCH.declare(owner, *names)` returns one `PrivateName` per name. Other modules read the
attribute through it, as in `SCALE.of(scaler)`. `_find` does the same for module attributes.

Where one is missing, a fast path is skipped, or the feature that needs it raises `MissingName`.
Not listed are `Tensor._version` and the `torch._foreach` operators.
"""

from __future__ import annotations

import pkgutil
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from torch.autograd import forward_ad
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.conv import _ConvNd
from torch.nn.modules.dropout import _DropoutNd
from torch.optim import Optimizer
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from .private_names import Library

TORCH = Library("torch", "2.10 to 2.16")
BatchNorm = _BatchNorm
Convolution = _ConvNd
Dropout = _DropoutNd
DispatchMode = TorchDispatchMode

_DDP = "torch.nn.parallel:DistributedDataParallel"
DDP_INTERNALS = TORCH.declare(
    _DDP,
    *("_register_accum_grad_hook", "_use_python_reducer", "_accum_grad_hooks", "modules_buffers"),
    *("_pre_forward", "_post_forward"),
)
"""The names needed to disable a DDP wrapper. If one were missing, DDP would keep averaging."""
REGISTER_REDUCER_HOOKS, PYTHON_REDUCER, REDUCER_HOOKS, MODULES_BUFFERS, *_ = DDP_INTERNALS
(INPUT_METADATA,) = TORCH.declare("torch.autograd.graph:Node", "_input_metadata")
(SYNC_BUFFERS,) = TORCH.declare(_DDP, "_sync_buffers")
COMM_HOOKS, DIVIDES_BY_WORLD = TORCH.declare(_DDP, "_comm_hooks", "_divide_by_initial_world_size")
RESET_STATE, *REDUCER_ENTRIES = TORCH.declare(
    "torch.distributed:Reducer", "_reset_state", "prepare_for_backward", "_delay_all_reduce"
)
JOIN_ENABLED, JOINABLES, JOIN_THROWS = TORCH.declare(
    "torch.distributed.algorithms.join:Join", "_enable", "_joinables", "_throw_on_early_termination"
)
SEQUENCE_NUMBER, ALL_REDUCE, BARRIER = TORCH.declare(
    "torch.distributed:ProcessGroup", "_get_sequence_number_for_group", "allreduce", "barrier"
)
START_COALESCING, END_COALESCING = TORCH.declare(
    "torch.distributed:ProcessGroup", "_start_coalescing", "_end_coalescing"
)
(_GLOO_OPTIONS,) = TORCH.declare("torch.distributed:ProcessGroupGloo", "_Options")
TORCH.declare("torch.distributed:ProcessGroupGloo._Options", "_devices", "_timeout")
_SCALER = "torch.amp:GradScaler"
SCALE, SCALER_STATES = TORCH.declare(_SCALER, "_scale", "_per_optimizer_states")
FOUND_INF, STEP_UNSCALES_GRADIENTS = TORCH.declare(
    _SCALER, "_found_inf_per_device", "_step_supports_amp_scaling"
)
PREFETCH, KEPT_ITERATOR = TORCH.declare(
    "torch.utils.data:DataLoader", "_try_put_index", "_iterator"
)
WAS_STEPPED, WRAPPED_BY_SCHEDULER = TORCH.declare(
    "torch.optim.lr_scheduler:LRScheduler", "_opt_called", "_wrapped_by_lr_sched"
)
GRADIENT_HOOKS, ACCUMULATION_HOOKS, SPARSE_VALUES = TORCH.declare(
    "torch:Tensor", "_backward_hooks", "_post_accumulate_grad_hooks", "_values"
)
(OPERATOR_SCHEMA,) = TORCH.declare("torch._ops:OpOverload", "_schema")
(MAKE_SUBCLASS,) = TORCH.declare("torch:Tensor", "_make_subclass")
(SHARED_FD,) = TORCH.declare("torch:UntypedStorage", "_get_shared_fd")
(LOCAL_TENSOR,) = TORCH.declare("torch.distributed.tensor:DTensor", "_local_tensor")
(ORIGINAL_MODULE,) = TORCH.declare("torch._dynamo:OptimizedModule", "_orig_mod")
(COMPILED_CALL,) = TORCH.declare("torch.nn:Module", "_compiled_call_impl")
(NODE_OUTPUTS,) = TORCH.declare("torch.autograd.graph:Node", "_input_metadata")
(LOADER_ITERATOR,) = TORCH.declare("torch.utils.data.dataloader", "_BaseDataLoaderIter")
(_ENGINE,) = TORCH.declare("torch.autograd:Variable", "_execution_engine")
DISPATCHER_NAMES = [
    *TORCH.declare("torch._C", "DispatchKey", "DispatchKeySet", "_parse_dispatch_key"),
    *TORCH.declare("torch._C", "_IncludeDispatchKeyGuard", "_ExcludeDispatchKeyGuard"),
    *TORCH.declare("torch._C", "_jit_get_all_schemas", "_dispatch_has_kernel"),
    *TORCH.declare("torch._C", "_current_graph_task_id"),
    *TORCH.declare("torch._ops:OpOverload", "has_kernel_for_dispatch_key"),
]
"""The names that `training.thread_kernels` needs."""


def _find(path: str, fallback: Any = ...) -> Any:
    """Return the attribute at "module:name", or else `fallback` or a function that raises."""
    (name,) = TORCH.declare(*path.split(":"))

    def unsupported(*_: Any, **__: Any) -> NoReturn:
        raise name.error()

    try:
        return pkgutil.resolve_name(path)
    except ImportError, AttributeError:
        return unsupported if fallback is ... else fallback


default_store = _find("torch.distributed.distributed_c10d:_get_default_store")
tree_leaves = _find("torch.utils._pytree:tree_leaves")
tree_map = _find("torch.utils._pytree:tree_map")
to_kwargs = _find("torch.distributed.utils:_to_kwargs")
current_autograd_node = _find("torch._C:_current_autograd_node")
disable_dynamo = _find("torch._compile:_disable_dynamo", torch.compiler.disable)
without_subclass_overrides = _find("torch._C:DisableTorchFunctionSubclass")
with_subclass_overrides = _find("torch._C:_EnableTorchFunction")
count_gpus_with_nvml = _find("torch.cuda:_device_count_nvml", lambda: 0)
fused_sgd = _find("torch:_fused_sgd_", None)

_MODULE_HOOKS = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
OPTIMIZER_HOOKS = tuple(
    f"_optimizer_{call}_{when}_hooks"
    for call in ("step", "state_dict", "load_state_dict")
    for when in ("pre", "post")
)
(_WRAP_STEP, *_) = TORCH.declare("torch.optim:Optimizer", "_patch_step_function", *OPTIMIZER_HOOKS)
# If a name is missing, assume that hooks or interceptors are active, which disables fast paths.
_GLOBAL_MODULE_HOOKS = [
    _find(f"torch.nn.modules.module:_global{name}", True) for name in _MODULE_HOOKS
]
_GLOBAL_STEP_PRE_HOOKS = _find("torch.optim.optimizer:_global_optimizer_pre_hooks", True)
_GLOBAL_STEP_POST_HOOKS = _find("torch.optim.optimizer:_global_optimizer_post_hooks", True)
_INTERCEPTION_CHECKS = [
    _find(f"torch._C:{name}", lambda: True)
    for name in ("_len_torch_dispatch_stack", "_are_functorch_transforms_active", "_is_tracing")
]
_function_modes = _find("torch.overrides:_get_current_function_mode_stack", list)
is_profiling = _find("torch.autograd:_profiler_enabled", lambda: True)
_has_storage = _find("torch._C:_has_storage", lambda _: False)
_warn_in_vmap = _find("torch._C._functorch:_set_vmap_fallback_warning_enabled", lambda _: None)


@contextmanager
def quiet_vmap() -> Generator[None]:
    """Do not warn when `vmap` loops over an operator that it cannot batch, such as fused attention.

    A filter in `catch_warnings` would make Python forget which other warnings it has shown.
    """
    _warn_in_vmap(False)
    try:
        yield
    finally:
        _warn_in_vmap(True)


def has_module_hooks(module: nn.Module) -> bool:
    """Return whether a module has forward or backward hooks of its own."""
    return any(getattr(module, name, True) for name in _MODULE_HOOKS)


def has_gradient_hooks(owner: nn.Module | Tensor) -> bool:
    """Return whether a module or a tensor has hooks that run in the backward pass."""
    return bool(GRADIENT_HOOKS.of(owner) or getattr(owner, "_backward_pre_hooks", None))


def has_global_module_hooks() -> bool:
    """Return whether forward or backward hooks are registered for all modules."""
    return any(_GLOBAL_MODULE_HOOKS)


def has_global_step_hooks() -> bool:
    """Return whether step hooks are registered for all optimizers."""
    return bool(_GLOBAL_STEP_PRE_HOOKS or _GLOBAL_STEP_POST_HOOKS)


def has_step_hooks(optimizer: Optimizer, ignored: int = 0) -> bool:
    """Return whether hooks run around an optimizer's step, not counting `ignored` pre-hooks."""
    return bool(
        _GLOBAL_STEP_PRE_HOOKS
        or _GLOBAL_STEP_POST_HOOKS
        or getattr(optimizer, "_optimizer_step_post_hooks", True)
        or len(optimizer._optimizer_step_pre_hooks) > ignored
    )


def reset_hooks(optimizer: Optimizer) -> None:
    """Give an optimizer empty hook tables, as `Optimizer.__init__` does."""
    for name in OPTIMIZER_HOOKS:
        setattr(optimizer, name, OrderedDict[int, Any]())


def enable_hooks(optimizer: Optimizer) -> None:
    """Make hooks work on an optimizer that has skipped `Optimizer.__init__`."""
    reset_hooks(optimizer)
    _WRAP_STEP.of(optimizer)()


def hooks_of(optimizer: Optimizer, call: str, when: str) -> Iterable[Any]:
    """Return the "pre" or "post" hooks of a method such as "state_dict"."""
    return getattr(optimizer, f"_optimizer_{call}_{when}_hooks").values()


def after_backward(callback: Callable[[], object]) -> None:
    """Run a function when the current backward pass ends, after those that were queued before."""
    _ENGINE.of(torch.autograd.Variable).queue_callback(callback)


def unwrap_compiled(module: nn.Module) -> nn.Module:
    """Return the module that `torch.compile` has wrapped, or else the module itself."""
    is_wrapper = type(module).__module__.startswith("torch._dynamo.")
    return ORIGINAL_MODULE.of(module) if is_wrapper else module


def gloo_options(devices: list[Any], timeout: timedelta) -> Any:
    options = _GLOO_OPTIONS.of(vars(torch.distributed)["ProcessGroupGloo"])()
    options._devices, options._timeout = devices, timeout
    return options


def set_timeout(timeout: timedelta, group: Any) -> None:
    """Change the timeout of a process group, through the public function where there is one."""
    public = getattr(torch.distributed, "set_timeout", None)
    (public or _find("torch.distributed.distributed_c10d:_set_pg_timeout"))(timeout, group)


class TransparentMode(TorchFunctionMode):
    """A mode that changes no result, so that fast paths stay in use under it."""


def _are_overridden(tensors: tuple[Tensor, ...]) -> bool:
    """Return whether a tensor subclass or a mode other than a transparent one handles functions."""
    if not torch.overrides.has_torch_function(tensors):
        return False
    modes = _function_modes()
    is_transparent = bool(modes) and all(isinstance(mode, TransparentMode) for mode in modes)
    return not (is_transparent and all(type(t) in (Tensor, nn.Parameter) for t in tensors))


def are_unintercepted(*tensors: Tensor) -> bool:
    """Return whether tensors own memory, and no mode, transform or tracer sees their operators."""
    is_intercepted = (
        torch.compiler.is_compiling()
        or _are_overridden(tensors)
        or any(is_active() for is_active in _INTERCEPTION_CHECKS)
        or getattr(forward_ad, "_current_level", 0) >= 0  # Forward-mode autograd is active.
    )
    return not is_intercepted and all(map(_has_storage, tensors))
