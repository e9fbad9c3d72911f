"""What a graph computes from the batch of one pass, and how a job's passes give its result."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from ...problems.batch import Batch
from ..full_batch import FullBatchEvaluator, mean_loss
from ..gradient_backends import EvaluationBuffer, PendingGradient, SerialEvaluator, wide_sum

Pass = tuple[Batch, int]
"""A batch and its number of samples."""


class Recorded(NamedTuple):
    """The outputs of a graph. After a job's last pass, `gradient` is that of the job."""

    gradient: Tensor
    report: Tensor
    """A few numbers for the host."""


class Computation(ABC):
    """A serial backend's work on one instance of the model, in a form that never waits."""

    buffer: EvaluationBuffer

    def new_sums(self, flat: Tensor) -> list[Tensor]:
        """Return the tensors that carry a job from pass to pass. Each job begins with zeros."""
        return []

    @abstractmethod
    def record(self, flat: Tensor, sums: Sequence[Tensor], part: Pass) -> Recorded:
        """Queue one pass at the parameters `flat` (d,)."""

    @abstractmethod
    def loss_of(self, reports: Sequence[list[float]]) -> float | None:
        """Return a job's loss, or None if the job must be computed `eagerly` after all."""

    @abstractmethod
    def eagerly(self, job: PendingGradient, passes: Sequence[Pass]) -> None:
        """Complete a job as the serial backend does."""


class OnePass(Computation):
    def __init__(self, serial: SerialEvaluator) -> None:
        self._serial = serial
        self.buffer = serial.buffer

    def record(self, flat: Tensor, sums: Sequence[Tensor], part: Pass) -> Recorded:
        loss, gradient = self._serial.compute(flat, part[0])
        assert isinstance(gradient, Tensor)
        return Recorded(gradient, torch.stack([loss, wide_sum(gradient)]))

    def loss_of(self, reports: Sequence[list[float]]) -> float | None:
        ((loss, total),) = reports
        return loss if math.isfinite(loss + total) else None

    def eagerly(self, job: PendingGradient, passes: Sequence[Pass]) -> None:
        ((job.batch, _),) = passes
        self._serial.answer(job)


class Accumulation(Computation):
    """The weighted mean over micro-batches. Their weights stay on the device until the end."""

    def __init__(self, serial: FullBatchEvaluator) -> None:
        self._serial = serial
        self.buffer = serial.buffer

    def new_sums(self, flat: Tensor) -> list[Tensor]:
        mean = torch.zeros_like(flat, dtype=torch.promote_types(flat.dtype, torch.float32))
        return [mean, flat.new_zeros((), dtype=torch.float64)]

    def record(self, flat: Tensor, sums: Sequence[Tensor], part: Pass) -> Recorded:
        mean, total_weight = sums
        loss, weight, gradient = self._serial.add_on_device(flat, mean, total_weight, *part)
        numbers = loss.double().view(()), weight, wide_sum(gradient).double()
        return Recorded(gradient, torch.stack(numbers))

    def loss_of(self, reports: Sequence[list[float]]) -> float | None:
        # The serial backend skips a pass without weight, and repeats one that overflows.
        if all(weight and math.isfinite(loss + total) for loss, weight, total in reports):
            return mean_loss((loss, weight) for loss, weight, _ in reports)
        return None

    def eagerly(self, job: PendingGradient, passes: Sequence[Pass]) -> None:
        self._serial.accumulate(job, passes)
