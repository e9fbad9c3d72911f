"""Estimate how far the workers' models are apart from a fixed sample of coordinates.

Sending whole models would cost too much. Each worker's `Monitor` samples them with `Coordinates`,
and rank 0 combines the samples with `Alignment`.

The same sample corrects the loss. With x_i a worker's parameters, g_i its gradient and x their
mean, the workers' mean loss exceeds that of x by the mean of g_i . (x_i - x) / 2, to second order.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..model.dtensors import local
from .losses import Scalar

MAX_COORDINATES = 4096
MAX_PENDING_SAMPLES = 64
"""The number of samples kept per worker while others have not sent theirs."""
_GOLDEN_RATIO = (math.sqrt(5) - 1) / 2


def is_sampled(step: int) -> bool:
    """Select a decreasing fraction of the steps, aperiodically, to avoid a method's own period."""
    return step * _GOLDEN_RATIO % 1 < min(0.25, 5 / math.sqrt(step + 1))


def tick(seconds: float) -> int:
    """Return the index of a growing time interval, in which an asynchronous worker samples once."""
    return int(8 * math.sqrt(seconds))


def _take(tensor: Tensor, indices: Tensor) -> Tensor:
    is_plain = type(tensor) in (Tensor, torch.nn.Parameter) and not tensor.is_sparse
    return (tensor if is_plain else local(tensor).to_dense()).take(indices)


class Coordinates:
    """A random subset of the model's coordinates, which is the same on all workers."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        sizes = [local(parameter).numel() for parameter in parameters]
        total, ends = sum(sizes), np.cumsum(sizes)
        drawn = np.random.default_rng(0).choice(total, min(total, MAX_COORDINATES), replace=False)
        drawn.sort()
        # Split the indices by parameter, and make each relative to the start of its parameter.
        parts = np.split(drawn, drawn.searchsorted(ends[:-1]))
        self._indices = [
            (parameter, torch.tensor(part - end + size, device=local(parameter).device))
            for parameter, part, end, size in zip(parameters, parts, ends, sizes, strict=True)
            if len(part)
        ]
        # Scaled by this, sums of products over the sample estimate those over the model.
        self._weight = math.sqrt(sum(p.numel() for p in parameters) / max(1, len(drawn)))

    @torch.no_grad()
    def sample(self, scale: Scalar) -> Tensor:
        """Return the sampled parameters and gradients as (2, k), undoing the loss's `scale`."""
        x, gradients = list[Tensor](), list[Tensor]()
        for parameter, indices in self._indices:
            x.append(_take(parameter, indices))
            grad = parameter.grad
            gradients.append(torch.zeros_like(x[-1]) if grad is None else _take(grad, indices))
        both = torch.cat(x).real.float(), torch.cat(gradients).real.float() / scale
        return torch.stack(both) * self._weight


class Sample(NamedTuple):
    key: int
    """The step under a synchronous method, and otherwise the `tick`."""
    seconds: float
    values: NDArray[np.float32]


class Alignment:
    """Combines the samples that the workers took at the same step or time."""

    def __init__(self, workers: int) -> None:
        self.pending = [deque[Sample](maxlen=MAX_PENDING_SAMPLES) for _ in range(workers)]

    def estimates(self, absent: Collection[int]) -> Iterator[tuple[Sample, float, float]]:
        """Yield the earliest sample, consensus distance and excess loss of each complete group.

        A group consists of each worker's oldest sample. Only those with the lowest key are used up,
        because a worker whose step spans several ticks had the same parameters at all of them.
        """
        # Wait for a sample from every worker, except from absent ones that have none queued.
        while queues := [q for worker, q in enumerate(self.pending) if q or worker not in absent]:
            if not all(queues):
                return
            group = [queue[0] for queue in queues]
            first = min(group, key=lambda sample: sample.key)
            for queue in queues:
                if queue[0].key == first.key:
                    queue.popleft()
            if len(group) > 1 and len({sample.values.shape for sample in group}) == 1:
                x, gradients = np.stack([sample.values for sample in group], 1).astype(float)
                with np.errstate(all="ignore"):
                    offsets = x - x.mean(0)
                    distance = math.sqrt(np.square(offsets).sum() / len(group))
                    excess = float((gradients * offsets).sum()) / len(group) / 2
                yield first, distance, excess
