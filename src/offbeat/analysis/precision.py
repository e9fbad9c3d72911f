"""Turn off TF32, whose 10 bits of mantissa are too few for small changes of a loss.

PyTorch has two interfaces for it: `allow_tf32`, and since 2.9 a tree of `fp32_precision` settings,
in which "none" inherits from the parent. Reading the first raises if the second contradicts it.
"""

from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import torch


@contextmanager
def without_tf32() -> Generator[None]:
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
        # Prefer the older interface, which sets both. A model's `cudnn.flags()` reads it.
        with suppress(RuntimeError):
            if cudnn.allow_tf32:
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


def _set_precision(node: Any, precision: str) -> None:
    if node.fp32_precision != precision:  # Assigning an inherited value would end the inheritance.
        node.fp32_precision = precision
