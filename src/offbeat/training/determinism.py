"""Reproducible computation, without changing the caller's settings."""

from __future__ import annotations

import random
from collections.abc import Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, cast

import numpy as np
import torch
from torch.utils import deterministic

from ..problems.seeding import GlobalRandomState
from ..util.devices import AUTOCAST_DTYPES
from .adaptive_pooling import use_deterministic_pooling
from .attention import deterministic_attention


def seed_generators(seed: int, device: torch.device) -> None:
    """Seed the generators of the CPU and of `device`, in about a microsecond.

    `torch.manual_seed` takes nearly a millisecond, because it records a stack trace for each kind
    of accelerator that is not in use.
    """
    torch.default_generator.manual_seed(seed)
    if device.type == "cpu":
        return
    accelerator: Any = torch.get_device_module(device)
    generators = getattr(accelerator, "default_generators", ())
    index = cast("int | None", device.index)
    if generators and index is not None:
        generators[index].manual_seed(seed)
    else:
        accelerator.manual_seed(seed)


def seed_python_generators(seed: int) -> None:
    """Seed NumPy and `random`. This is too slow to do for gradients that do not use them."""
    random.seed(seed)
    np.random.seed(random.getrandbits(32))


def fork_generators(device: torch.device) -> AbstractContextManager[None]:
    """Restore the generators of the CPU and of `device` after the `with` block."""
    if device.type == "cpu":
        return torch.random.fork_rng(devices=[])
    return torch.random.fork_rng(devices=[device], device_type=device.type)


@contextmanager
def seeded(seed: int, device: torch.device) -> Generator[None]:
    """Seed the global generators of torch, NumPy and `random` for the `with` block only.

    That includes all GPUs of this kind, since a factory may initialize its model on any of them.
    """
    with ExitStack() as stack:
        stack.enter_context(GlobalRandomState(seed).active(advance=False))
        for each in _devices_like(device):
            stack.enter_context(fork_generators(each))
            seed_generators(seed, each)
        yield


def _devices_like(device: torch.device) -> list[torch.device]:
    count = 1 if device.type == "cpu" else torch.get_device_module(device).device_count()
    return [device] if count == 1 else [torch.device(device.type, k) for k in range(count)]


@contextmanager
def plain_modes(dtype: torch.dtype) -> Generator[None]:
    """Leave the caller's `no_grad`, `inference_mode` and `autocast`, and set the default dtype."""
    with torch.inference_mode(False), torch.enable_grad(), ExitStack() as stack:
        stack.callback(torch.set_default_dtype, torch.get_default_dtype())
        torch.set_default_dtype(dtype)
        for kind in filter(torch.is_autocast_enabled, AUTOCAST_DTYPES):
            stack.callback(torch.set_autocast_enabled, kind, True)
            torch.set_autocast_enabled(kind, False)
            stack.callback(torch.set_autocast_dtype, kind, torch.get_autocast_dtype(kind))
            torch.set_autocast_dtype(kind, AUTOCAST_DTYPES[kind])
        # Only the outermost autocast block clears the cache of cast weights. If the model has a
        # block of its own, that one must be the outermost, or the model would keep its old weights.
        torch.autocast_increment_nesting()
        while torch.autocast_decrement_nesting() > 0:
            stack.callback(torch.autocast_increment_nesting)
        yield


@contextmanager
def deterministic_kernels(device: str) -> Generator[None]:
    """Use an accelerator's deterministic kernels, and restore its generator afterwards.

    PyTorch warns about operators that have no such kernel, unless the caller has asked for errors.
    """
    with ExitStack() as stack:
        if torch.device(device).type != "cpu":
            stack.enter_context(fork_generators(torch.device(device)))
            mode = torch.get_deterministic_debug_mode()
            stack.callback(torch.set_deterministic_debug_mode, mode)
            torch.set_deterministic_debug_mode(mode or "warn")
            if torch.is_deterministic_algorithms_warn_only_enabled():
                stack.enter_context(deterministic_attention(torch.device(device)))
            use_deterministic_pooling(torch.device(device))
            for module, flag in (
                (torch.backends.cudnn, "benchmark"),
                (deterministic, "fill_uninitialized_memory"),  # An extra pass over each buffer.
            ):
                stack.callback(setattr, module, flag, getattr(module, flag))
                setattr(module, flag, False)
        yield
