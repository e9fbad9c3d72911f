"""Convert between DTensors and local shards. Plain tensors pass through unchanged.

`torch.distributed.tensor` and FSDP are slow to import, so they are used only if already loaded.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeGuard

import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from ....util.callers import OWN_COLLECTIVES, set_context_var
from ....util.torch_private import LOCAL_TENSOR

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.tensor import DTensor


def is_dtensor(value: object) -> TypeGuard[DTensor]:
    return isinstance(value, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ()))


def local(tensor: Tensor) -> Tensor:
    """Return this rank's data. Writing to it does not change the tensor's version counter."""
    return (LOCAL_TENSOR.of(tensor) if is_dtensor(tensor) else tensor).data


def local_gradient(gradient: Tensor, parameter: Tensor) -> Tensor:
    """Return the shard of a gradient that matches the parameter's, reducing partial sums."""
    if is_dtensor(gradient) and is_dtensor(parameter):
        return local(gradient.redistribute(placements=parameter.placements))
    return gradient


def like_parameter(parameter: Tensor, shard: Tensor) -> Tensor:
    """Give a local tensor the device, memory format and sharding of a parameter."""
    template = local(parameter)
    shard = shard.to(template.device)
    if not template.is_contiguous() and not shard.is_sparse:
        shard = template.to(shard.dtype, copy=True).copy_(shard)
    if not is_dtensor(parameter):
        return shard
    from torch.distributed.tensor import DTensor

    mesh, placements = parameter.device_mesh, parameter.placements
    return DTensor.from_local(
        shard, mesh, placements, shape=parameter.shape, stride=parameter.stride()
    )


def state_like(optimizer: Optimizer, parameter: Tensor, state: Mapping[str, Any]) -> dict[str, Any]:
    """Place a parameter's local optimizer state where the optimizer expects it."""
    # Step counters stay on the CPU, except in fused and capturable optimizers.
    moves_counters = any(
        (group.get("fused") or group.get("capturable"))
        and any(p is parameter for p in group["params"])
        for group in optimizer.param_groups
    )

    def place(value: Any) -> Any:
        if not isinstance(value, Tensor) or (value.dim() == 0 and not moves_counters):
            return value
        if value.dim() and value.shape == local(parameter).shape:
            return like_parameter(parameter, value)
        return value.to(parameter.device)

    return {key: place(value) for key, value in state.items()}


def worker_mesh(parameters: Iterable[Tensor]) -> DeviceMesh | None:
    """Return the largest mesh over which any parameter is distributed, or None."""
    meshes = [p.device_mesh for p in parameters if is_dtensor(p)]
    return max(meshes, key=lambda mesh: mesh.size(), default=None)


def broadcast_replicated(parameters: Sequence[Tensor], mesh: DeviceMesh) -> None:
    """Make the parameters that are replicated within a worker equal on all of its ranks."""
    for parameter in parameters:
        groups = mesh.get_all_groups()
        if is_dtensor(parameter):
            placed = zip(parameter.device_mesh.get_all_groups(), parameter.placements, strict=True)
            groups = [group for group, placement in placed if placement.is_replicate()]
        for group in groups:
            with set_context_var(OWN_COLLECTIVES):
                dist.broadcast(local(parameter), dist.get_global_rank(group, 0), group)


def fsdp_modules(module: nn.Module) -> list[Any]:
    """Return the submodules to which `fully_shard` was applied."""
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    return [layer for layer in module.modules() if isinstance(layer, kind)]
