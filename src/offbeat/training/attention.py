"""Make attention reproducible on an accelerator.

The backward pass of a fused CUDA kernel is deterministic only in PyTorch's strict mode. That mode
raises at every operator without a deterministic kernel, so it is used for attention alone.
"""

from __future__ import annotations

import threading
from collections.abc import Generator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any

import torch
from torch.backends import cuda
from torch.library import Library
from torch.nn.attention import SDPBackend, sdpa_kernel

_STRICT_OPERATORS = (
    "_scaled_dot_product_efficient_attention_backward",
    "_scaled_dot_product_flash_attention_backward",
)
_MODE_LOCK = threading.Lock()
"""The mode is global, and the pool's threads may compute several backward passes at once."""


@contextmanager
def deterministic_attention(device: torch.device) -> Generator[None]:
    """Use the kernels of strict mode on CUDA, and the math kernel on other accelerators."""
    if device.type != "cuda":
        with sdpa_kernel(SDPBackend.MATH):
            yield
        return
    is_enabled = {
        SDPBackend.FLASH_ATTENTION: cuda.flash_sdp_enabled(),
        SDPBackend.EFFICIENT_ATTENTION: cuda.mem_efficient_sdp_enabled(),
    }
    # cuDNN's attention has no deterministic backward pass.
    backends = [SDPBackend.MATH, *(backend for backend in is_enabled if is_enabled[backend])]
    _strict_kernels()
    with sdpa_kernel(backends):
        yield


def use_math_attention(device: torch.device) -> None:
    """Within `deterministic_kernels`, use the math kernel from now on, unless in strict mode."""
    if device.type == "cuda" and torch.is_deterministic_algorithms_warn_only_enabled():
        cuda.enable_flash_sdp(False)
        cuda.enable_mem_efficient_sdp(False)


@cache
def _strict_kernels() -> Library:
    """Register the kernels. They stay registered as long as the returned object exists."""
    library = Library("aten", "IMPL")
    for name in _STRICT_OPERATORS:
        kernel = partial(_strictly, getattr(torch.ops.aten, name).default)
        library.impl(name, kernel, "BackendSelect", with_keyset=True)
    return library


def _strictly(operator: Any, keys: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Run an operator in strict mode if it would otherwise warn."""
    later_keys = keys.remove(torch.DispatchKey.BackendSelect)
    with _MODE_LOCK:
        mode = torch.get_deterministic_debug_mode()
        torch.set_deterministic_debug_mode("error" if mode else "default")
        try:
            return operator.redispatch(later_keys, *args, **kwargs)
        finally:
            torch.set_deterministic_debug_mode(mode)
