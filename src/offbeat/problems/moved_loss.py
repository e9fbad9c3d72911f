"""Call a loss module whose tensors are on another device than the model's outputs.

The user's own object runs, so it sees every edit of its attributes, and keeps what it records. Only
its parameters and buffers are replaced for the duration of the call.
"""

from __future__ import annotations

import copy
import ctypes
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from offbeat.problems.batch import device_of

COMPARED_BYTES = 64 << 10
"""Up to this size, a tensor's values are compared. Its version misses writes through `.data`."""
_copies: Any = WeakIdKeyDictionary()
"""The latest copy of each tensor, and the state of the tensor that it was made from."""


def on_device_of(outputs: Any, loss: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Return `loss`, or a function that calls it with its tensors on the device of the outputs."""
    if not isinstance(loss, nn.Module):
        return loss
    members = _members(loss)
    device = device_of(outputs) if members else None
    if device is None or all(tensor.device == device for _, _, tensor in members):
        return loss
    return partial(_call_on, device, loss)


def _call_on(device: torch.device, loss: nn.Module, outputs: Any, targets: Any) -> Tensor:
    if type(loss).__module__ == nn.CrossEntropyLoss.__module__:
        # PyTorch's losses keep no state. A shallow copy lets several gradients run at once.
        loss = copy.copy(loss)
        loss._buffers = dict(loss._buffers)
    swaps = [(holder, name, own, _moved(own, device)) for holder, name, own in _members(loss)]
    try:
        for holder, name, _, moved in swaps:
            holder[name] = moved
        return loss(outputs, targets)
    finally:
        for holder, name, own, moved in swaps:
            if name in holder and holder[name] is moved:  # Otherwise, the loss has replaced it.
                holder[name] = own


def moved_tensors(loss: nn.Module, device: torch.device) -> dict[str, Tensor]:
    """Return the copies that the loss gets on a device, by name. It may write to them."""
    named = [*loss.named_parameters(), *loss.named_buffers()]
    if named:
        device = torch.empty(0, device=device).device  # It now has an index, as a tensor's does.
    return {name: _moved(tensor, device) for name, tensor in named if tensor.device != device}


def _members(loss: nn.Module) -> list[tuple[Any, str, Tensor]]:
    """Return each parameter and buffer, with the mapping that holds it and its name there."""
    holders = [each for part in loss.modules() for each in (part._parameters, part._buffers)]
    return [
        (holder, name, tensor)
        for holder in holders
        for name, tensor in holder.items()
        if tensor is not None
    ]


def _moved(tensor: Tensor, device: torch.device) -> Tensor:
    if tensor.device == device:
        return tensor
    state = device, tensor._version, _memory_of(tensor)
    earlier, moved = _copies.get(tensor, (None, tensor))
    if earlier != state:
        moved = tensor.detach().to(device)
        if isinstance(tensor, nn.Parameter):
            moved = nn.Parameter(moved, tensor.requires_grad)
        _copies[tensor] = state, moved
    return moved


def _memory_of(tensor: Tensor) -> bytes | int | None:
    """Return a small tensor's bytes, or else its address. No operator runs, as a trace sees it."""
    if tensor.layout is not torch.strided:
        return None
    if tensor.is_cpu and tensor.is_contiguous() and tensor.nbytes <= COMPARED_BYTES:
        return ctypes.string_at(tensor.data_ptr(), tensor.nbytes)
    return tensor.data_ptr()
