"""Estimate how large a batch fits into an accelerator's memory."""

from __future__ import annotations

import sys

import torch

USABLE_FRACTION = 0.9


def largest_batch(device: torch.device, batch_size: int) -> int:
    """Return the largest batch, if the peak memory so far grew in proportion to `batch_size`.

    That overestimates the need, since the model's memory does not grow. A device that reports no
    peak, such as the CPU, has no limit.
    """
    module = torch.get_device_module(device)
    if not (hasattr(module, "max_memory_allocated") and hasattr(module, "get_device_properties")):
        return sys.maxsize
    usable = USABLE_FRACTION * module.get_device_properties(device).total_memory
    return max(batch_size, int(batch_size * usable / max(module.max_memory_allocated(device), 1)))
