"""Notice a write through `.data`, such as a callback's moving average of a teacher's weights.

Such a write leaves a tensor's version unchanged, so its copy on the device would become stale.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager

from torch import Tensor, nn
from torch.autograd.graph import increment_version

from ..python_state.places import are_equal, is_dense
from ..tensors.batch_norm import is_batch_norm
from .proof.reach import COMPARED_BYTES


@contextmanager
def counting_data_writes(roots: Iterable[object]) -> Generator[None]:
    """Advance the version of each frozen tensor in these modules that the block changes."""
    modules = [root for root in roots if isinstance(root, nn.Module)]
    samples = [(each, _sample(each)) for module in modules for each in _frozen_tensors(module)]
    try:
        yield
    finally:
        for tensor, before in samples:
            if not are_equal(_sample(tensor).to(before), before):
                increment_version(tensor)


def _frozen_tensors(module: nn.Module) -> Iterator[Tensor]:
    for layer in module.modules():
        tensors: list[Tensor] = list(layer.parameters(recurse=False))
        if not (is_batch_norm(layer) and layer.training):  # A pass changes these statistics.
            tensors += layer.buffers(recurse=False)
        for tensor in tensors:
            if is_dense(tensor) and not (tensor.requires_grad or tensor.is_quantized):
                yield tensor


def _sample(tensor: Tensor) -> Tensor:
    """Return a copy of evenly spaced elements, so that a large model costs little."""
    step = max(1, math.ceil(tensor.nbytes / COMPARED_BYTES))
    return tensor.flatten()[::step].clone()
