"""Turn off TF32, whose 10 bits of mantissa are too few for small changes of a loss.

PyTorch has two interfaces for it: `allow_tf32`, and since 2.9 a tree of `fp32_precision` settings,
in which "none" inherits from the parent. Reading the first raises if the second contradicts it.
cuDNN's layers start in a state that inherits too, but defaults to TF32. No assignment restores it.
"""

from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import torch


@contextmanager
def without_tf32(*, on_cuda: bool) -> Generator[None]:
    """Compute float32 convolutions and matrix products in full precision inside a block."""
    backends: Any = torch.backends
    cudnn, parents, leaves = backends.cudnn, [], []
    if hasattr(cudnn, "conv"):
        parents = [backends, cudnn]
        leaves = [cudnn.conv, cudnn.rnn, backends.cuda.matmul, backends.mkldnn.matmul]
    with ExitStack() as stack:
        for node in parents + leaves:
            stack.callback(_set_precision, node, node.fp32_precision)
            if node in parents and node.fp32_precision == "tf32":
                node.fp32_precision = "none"
        is_initial = bool(parents) and _has_initial_state(cudnn)
        if is_initial and on_cuda:
            stack.callback(setattr, cudnn, "fp32_precision", "none")
            cudnn.fp32_precision = "ieee"
        elif is_initial:
            leaves = [backends.cuda.matmul, backends.mkldnn.matmul]
        # Prefer the older interface, which sets both. A model's `cudnn.flags()` reads it, and has
        # ended the initial state if it was called before.
        with suppress(RuntimeError):
            if not is_initial and cudnn.allow_tf32:
                stack.callback(setattr, cudnn, "allow_tf32", True)
                cudnn.allow_tf32 = False
        with suppress(RuntimeError):
            if (precision := torch.get_float32_matmul_precision()) != "highest":
                stack.callback(torch.set_float32_matmul_precision, precision)
                torch.set_float32_matmul_precision("highest")
        for node in leaves:
            if node.fp32_precision == "tf32":
                node.fp32_precision = "none"
        yield


def _has_initial_state(cudnn: Any) -> bool:
    """Return whether one of cuDNN's layers uses TF32 only because no parent has a precision."""
    if cudnn.fp32_precision != "none":
        return False
    layers = [layer for layer in (cudnn.conv, cudnn.rnn) if layer.fp32_precision == "tf32"]
    cudnn.fp32_precision = "ieee"
    inherits = any(layer.fp32_precision == "ieee" for layer in layers)
    cudnn.fp32_precision = "none"
    return inherits


def _set_precision(node: Any, precision: str) -> None:
    if node.fp32_precision != precision:  # Assigning an inherited value would end the inheritance.
        node.fp32_precision = precision
