"""Report the script's DDP wrappers, optimizers and process group to its `Session`.

`install` wraps functions of torch, so that each call runs `hook(original, *args, **kwargs)` with
one of the private functions below. Most of them call the original and notify the session.

This is imported together with torch, possibly by a module of offbeat, so it imports the rest of
offbeat only when a hook first runs.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from ...util.callers import OWN_OPTIMIZERS
from ...util.errors import is_failure
from ...util.patches import wrap
from ...util.private_names import require
from ...util.torch_private import JOIN_ENABLED, SEQUENCE_NUMBER, SYNC_BUFFERS, disable_dynamo
from .environment import (
    BALANCES_BATCHES,
    KEEPS_DDP,
    SETTINGS_VARIABLE,
    SHARES_BATCHES,
    WORKER_SIZE_VARIABLE,
    Settings,
)

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

    from .balancing import ScriptBalancer

_BALANCERS: list[ScriptBalancer] = []
"""Holds the balancer while `--balance-batches` is active, and is empty otherwise."""
_SHUTDOWN_WAIT_SECONDS = 5.0
"""Seconds for which a rank that has failed waits in `destroy_process_group`."""


@functools.cache
def _session() -> Any:
    """Return this process's session, creating it on first use."""
    from .plain import PlainSession
    from .session import Session

    settings = Settings.from_environment()
    return PlainSession(settings) if settings.keeps_ddp else Session(settings)


def _has_session() -> bool:
    return _session.cache_info().currsize > 0


def install() -> None:
    """Patch torch for the rest of this process, if it belongs to an `offbeat launch` job."""
    if SETTINGS_VARIABLE not in os.environ:
        return
    reason = "Find the script's optimizers"
    wrap(Optimizer, "__init__", _create_optimizer, reason)
    wrap(Optimizer, "__setstate__", _restore_optimizer, reason)
    reason = "Find the script's DDP wrappers, and notice when training begins"
    wrap(DistributedDataParallel, "__init__", _create_wrapper, reason)
    wrap(DistributedDataParallel, "forward", _forward, reason)
    reason = "Finish training while the ranks can still communicate"
    for module in (dist, dist.distributed_c10d):
        wrap(module, "destroy_process_group", _destroy_process_group, reason)
    if os.environ.get(BALANCES_BATCHES):
        reason = "Exchange the indices of a step's samples between ranks"
        wrap(DataLoader, "__iter__", _iterate_balanced, reason)
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        reason = "Keep restarted ranks from reading the previous attempt's addresses"
        wrap(dist.distributed_c10d, "rendezvous", _rendezvous, reason)
    if os.environ.get(KEEPS_DDP):
        reason = "Measure how long the script waits for other ranks"
        # If this torch lacks the method, let `_create_wrapper` raise rather than `import torch`.
        if SYNC_BUFFERS.exists():
            wrap(DistributedDataParallel, SYNC_BUFFERS.name, _sync_buffers, reason)
        if hasattr(DistributedDataParallel, "finalize_backward"):  # Since PyTorch 2.16.
            wrap(DistributedDataParallel, "finalize_backward", _finalize_backward, reason)
        return  # The remaining hooks are only for a method that replaces DDP.
    reason = "Warn about weights that are loaded after the last step"
    wrap(nn.Module, "load_state_dict", _load_weights, reason)
    wrap(GradScaler, "step", _scaler_step, "Tell other ranks about an overflow")
    reason = "Wait for ranks with more data through the method"
    wrap(Join, "__enter__", _enter_join, reason)
    wrap(Join, "__exit__", _exit_join, reason)
    if os.environ.get(SHARES_BATCHES):
        wrap(DataLoader, "__iter__", _iterate_shared, "Turn each training epoch into a shared loop")
    if os.environ.get(WORKER_SIZE_VARIABLE):
        from torch.distributed import fsdp

        wrap(fsdp, "fully_shard", _fully_shard, "Shard a model only within each worker")


def finish(*, succeeded: bool) -> None:
    """End distributed training in this process, if it has begun."""
    from ...real.loop.at_exit import is_preempted

    succeeded = succeeded and not is_preempted()
    try:
        for balancer in _BALANCERS:
            balancer.leave()
        if _has_session():
            _session().finish(succeeded=succeeded)
    finally:
        _close_balancer(succeeded)


def _balancer() -> ScriptBalancer:
    """Return the balancer, creating it on first use."""
    if not _BALANCERS:
        from ...real.loop import at_exit
        from .balancing import ScriptBalancer

        _BALANCERS.append(ScriptBalancer(Settings.from_environment()))
        at_exit.register(_close_balancer)  # Spawned ranks may end without `finish`.
    return _BALANCERS[0]


def _add_to_balancer(model: nn.Module) -> None:
    if os.environ.get(BALANCES_BATCHES):
        _balancer().add_model(model)


def _iterate_balanced(original: Any, loader: DataLoader[Any], /) -> Any:
    """Start balancing at `iter(loader)`, which the script may call before creating its wrapper."""
    # An existing balancer has its own hook on `DataLoader.__iter__`.
    if _BALANCERS or not (os.environ.get(BALANCES_BATCHES) and dist.is_initialized()):
        return original(loader)
    return _balancer().iterate(original, loader)


def _close_balancer(succeeded: bool) -> None:
    if _BALANCERS:
        from ...real.loop import at_exit
        from .failures import has_known_cause

        # After an unexplained error, the balancer names the changed batch sizes as a likely cause.
        is_explained = succeeded or has_known_cause()
        at_exit.unregister(_close_balancer)
        _BALANCERS.pop().close(succeeded=is_explained)


def _rendezvous(original: Any, /, *args: Any, **kwargs: Any) -> Any:
    from .restarts import rendezvous_of_attempt

    return rendezvous_of_attempt(original, *args, **kwargs)


def _create_optimizer(original: Any, optimizer: Optimizer, /, *args: Any, **kwargs: Any) -> None:
    original(optimizer, *args, **kwargs)
    if not OWN_OPTIMIZERS.get():
        _session().add_optimizer(optimizer)


def _restore_optimizer(original: Any, optimizer: Optimizer, /, state: Any) -> None:
    """Handle `__setstate__`, which both unpickling and `load_state_dict` call."""
    if "param_groups" not in vars(optimizer):  # Unpickling creates a new optimizer.
        _create_optimizer(original, optimizer, state)
        return
    original(optimizer, state)
    if os.environ.get(KEEPS_DDP):
        _session().after_load(optimizer)


def _create_wrapper(original: Any, wrapper: Any, /, *args: Any, **kwargs: Any) -> None:
    require(SYNC_BUFFERS, SEQUENCE_NUMBER)
    original(wrapper, *args, **kwargs)
    _add_to_balancer(wrapper)
    _session().add_wrapper(wrapper)


def _fully_shard(original: Any, module: Any, *, mesh: Any = None, **kwargs: Any) -> Any:
    """Shard a module among the ranks of its worker only, and report it like a DDP wrapper."""
    sharded = original(
        module, mesh=_confine_to_worker(mesh, int(os.environ[WORKER_SIZE_VARIABLE])), **kwargs
    )
    for each in module if isinstance(module, list) else [module]:
        _add_to_balancer(each)
        _session().add_sharded(each)
    return sharded


def _confine_to_worker(mesh: DeviceMesh | None, worker_size: int) -> DeviceMesh | None:
    """Replace a `fully_shard` mesh of all ranks, or None, with the mesh of this rank's worker."""
    world_size = dist.get_world_size() if dist.is_initialized() else 1
    if world_size % worker_size or (mesh is not None and mesh.size() != world_size):
        return mesh  # Leave an unusual layout as it is, for `distribute` to check.
    if mesh is not None:
        return _worker_mesh(mesh.device_type, worker_size, dist.group.WORLD)
    device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    return _worker_mesh("cpu" if device is None else device.type, worker_size, dist.group.WORLD)


@functools.lru_cache(1)
def _worker_mesh(device_type: str, worker_size: int, world: object) -> DeviceMesh:
    """Return the mesh of this rank's worker. `world` only ties the cache to a process group."""
    from torch.distributed.device_mesh import init_device_mesh

    from ...real.rendezvous.launchers import loopback_backends

    shape = (dist.get_world_size() // worker_size, worker_size)
    with loopback_backends(os.environ.get("MASTER_ADDR", "")):
        return init_device_mesh(device_type, shape, mesh_dim_names=("worker", "shard"))["shard"]


@disable_dynamo
def _before_forward(wrapper: DistributedDataParallel, inputs: Any) -> None:
    _session().before_forward(wrapper)
    if _BALANCERS and torch.is_grad_enabled():
        _BALANCERS[0].on_forward(inputs)


def _forward(original: Any, wrapper: Any, /, *args: Any, **kwargs: Any) -> Any:
    _before_forward(wrapper, (args, kwargs))
    return original(wrapper, *args, **kwargs)


@disable_dynamo
def _sync_buffers(original: Any, wrapper: DistributedDataParallel, /) -> None:
    """Count DDP's broadcast of buffers as time spent waiting for other ranks."""
    from ...real.loop.monitoring.counters import WAITING

    with WAITING:
        original(wrapper)
    for balancer in _BALANCERS:  # Keep it from taking the broadcast for a script's collective.
        balancer.collectives.restart_count()


def _finalize_backward(original: Any, wrapper: DistributedDataParallel, /) -> None:
    """Count the wait for the mean gradient, which a script can move out of the backward pass."""
    from ...real.loop.monitoring.counters import WAITING

    with WAITING:
        original(wrapper)


def _iterate_shared(original: Any, loader: DataLoader[Any], /) -> Any:
    from .sharing import shared_iterator

    return original(loader) if (shared := shared_iterator(loader)) is None else shared


def _load_weights(original: Any, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
    if _has_session():
        _session().before_load(module)
    return original(module, *args, **kwargs)


@disable_dynamo
def _scaler_step(
    original: Any, scaler: GradScaler, /, optimizer: Optimizer, *args: Any, **kwargs: Any
) -> Any:
    """Replace `GradScaler.step` for an optimizer that `distribute` manages."""
    managed = _session().managed_for_step(optimizer) if scaler.is_enabled() else None
    if managed is None:
        return original(scaler, optimizer, *args, **kwargs)
    return managed.scaled_step(scaler, optimizer, lambda: optimizer.step(*args, **kwargs))


def _enter_join(original: Any, join: Join, /) -> None:
    if JOIN_ENABLED.of(join):
        _session().require_joinable(join)
    original(join)


def _exit_join(original: Any, join: Join, error_type: Any, *error: Any) -> None:
    """Let the session wait for the other ranks at the end of `Join`, or else let DDP do it."""
    if error_type is not None or not JOIN_ENABLED.of(join) or not _session().join(join):
        original(join, error_type, *error)


def _destroy_process_group(original: Any, group: Any = None) -> None:
    """Finish training before the default process group is destroyed."""
    if group is None or group is dist.group.WORLD:
        # After an error, as in a `finally` clause, the other ranks may never get here.
        succeeded = not is_failure(sys.exception())
        finish(succeeded=succeeded)
        if not succeeded and dist.is_initialized() and dist.get_backend() != "gloo":
            # NCCL's shutdown waits for the other ranks, and the traceback is printed only after
            # it. So run it in a thread, and wait only briefly.
            thread = threading.Thread(target=original, args=(group,), daemon=True)
            thread.start()
            thread.join(_SHUTDOWN_WAIT_SECONDS)
            return
    original(group)
