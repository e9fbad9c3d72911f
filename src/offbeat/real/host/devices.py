"""Per-thread device settings of a process: the current GPU, and autocast."""

from __future__ import annotations

import functools

import torch

from ..transport.transport import Transport


def own_device(device: str, local_rank: int) -> str:
    """Return a process's device. Plain "cuda" assigns the machine's GPUs round-robin."""
    if str(device) != "cuda" or not torch.cuda.device_count():
        return device
    return f"cuda:{local_rank % torch.cuda.device_count()}"


def set_current_device(device: str | torch.device, transport: Transport | None = None) -> None:
    """Set the current CUDA device of this thread, or of the transport's thread if given."""
    if torch.device(device).type != "cuda":
        return
    if transport is None:
        torch.cuda.set_device(device)
    else:
        transport.call_soon(functools.partial(torch.cuda.set_device, device))


def without_autocast(device: torch.device) -> torch.autocast:
    """Return a context without autocast, so that a thread computes as the transport thread does."""
    return torch.autocast(device.type, enabled=False)
