"""Importing this registers the device "standin" for the rest of the process."""

import ctypes
import functools
import os
import types

import torch

DEVICE = "standin"
library = ctypes.CDLL(os.environ["OFFBEAT_STAND_IN"])
_variable = functools.partial(ctypes.c_long.in_dll, library)
downloads, uploads, downloaded_bytes = map(_variable, ("downloads", "uploads", "downloaded_bytes"))
kernels, synchronizations, violations = map(
    _variable, ("kernels", "synchronizations", "violations")
)
patience, reverses_sums = map(_variable, ("patience", "reverses_sums"))
generator = torch.Generator()
"""Records how the device is seeded. Its kernels draw from the CPU's generator."""

_module = types.ModuleType(DEVICE)
vars(_module).update(
    is_available=lambda: True,
    is_initialized=lambda: True,
    current_device=lambda: 0,
    device_count=lambda: 1,
    _is_in_bad_fork=lambda: False,
    manual_seed=generator.manual_seed,
    manual_seed_all=generator.manual_seed,
    get_rng_state=lambda device: generator.get_state(),
    set_rng_state=lambda state, device: generator.set_state(state),
    max_memory_allocated=lambda device: 70,
    get_device_properties=lambda device: types.SimpleNamespace(total_memory=100),
    get_amp_supported_dtype=lambda: [torch.float16, torch.bfloat16],
)
torch.utils.rename_privateuse1_backend(DEVICE)
torch._register_device_module(DEVICE, _module)
