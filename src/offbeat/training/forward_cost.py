"""Estimate the work and memory of a forward pass.

The estimate uses the sizes of tensors and not measured times, so decisions that rely on it are
reproducible.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ..problems import Samples, Split, call_model
from ..util.torch_private import tree_leaves
from .thread_checks import is_compiled

ELEMENT_WORK = 50
"""The work of writing one activation, in the multiplications that take as long."""
READ_WORK = 3e5
"""The least work of reading one sample from a dataset."""
_CONVOLUTIONS = (torch.conv1d, torch.conv2d, torch.conv3d)


def uncompiled(module: nn.Module) -> AbstractContextManager[Any]:
    """Return a context in which `torch.compile` has no effect on the module."""
    return torch.compiler.set_stance("force_eager") if is_compiled(module) else nullcontext()


class ForwardCost(TorchFunctionMode):
    """The cost per sample of a model without fused layers, counted on a batch of `samples`."""

    def __init__(self, module: nn.Module, samples: Samples, batch_size: int) -> None:
        super().__init__()
        self.work = 0.0 if isinstance(samples, Split) or samples.is_one_tensor else READ_WORK
        """The number of multiplications that take as long as the pass."""
        self.largest_bytes = self.total_bytes = 1.0
        """The size of the largest activation, and of all of them."""
        self._count = min(batch_size, len(samples))
        inputs, _ = next(samples.batches(self._count))
        with uncompiled(module), self:
            call_model(module, inputs)

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        output = result[0] if isinstance(result, tuple) and result else result
        if isinstance(output, Tensor) and output.ndim and output.numel():
            elements = output.numel() / self._count
            self.largest_bytes = max(self.largest_bytes, elements * output.itemsize)
            self.total_bytes += elements * output.itemsize
            # Each weight is used once per position, such as a pixel or a token.
            positions = elements / output.shape[1 if func in _CONVOLUTIONS else -1]
            leaves = [] if func is nn.functional.embedding else tree_leaves(args[1:])
            weights = sum(x.numel() for x in leaves if isinstance(x, nn.Parameter) and x.ndim > 1)
            self.work += ELEMENT_WORK * elements + positions * weights
        return result
