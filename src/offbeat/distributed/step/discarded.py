"""Detect non-finite gradients, both in steps that the loop takes and in steps that it skips.

`GradientCheck` raises an error before a step with such a gradient. A loop may also notice it by
itself, and call `zero_grad()` without `step()`. Other ranks would then wait for that step forever,
so `DiscardedSteps` recognizes this case, and the trainer takes the step without gradients.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from ...tensors.vectors import are_finite, are_surely_finite
from ...util.errors import Diverged
from ...util.torch_private import SPARSE_VALUES
from ..model.dtensors import local
from ..model.trained_parameters import TrainedParameters

READ_EVERY = 16
"""Steps between two reads of the check from an accelerator, each of which waits for the device."""


def _values(tensor: Tensor) -> Tensor:
    if type(tensor) is not Tensor:
        tensor = local(tensor)
    if tensor.is_sparse:
        tensor = SPARSE_VALUES.of(tensor)()
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def all_finite(tensors: Sequence[Tensor]) -> bool:
    return are_surely_finite(tensors) or all(map(are_finite, map(_values, tensors)))


class GradientCheck:
    """Raises `Diverged` for a non-finite gradient, naming the rank and the step."""

    def __init__(self, trained: TrainedParameters, rank: int) -> None:
        self._parameters, self._rank = trained.parameters, rank
        self._unread: list[tuple[int, Tensor, Tensor | None]] = []
        """The step, gradient norm and local sample of each check that is still on the device."""

    def require_finite(self, step: int, own: Tensor | None) -> None:
        """Raise if `.grad` is non-finite. If it is averaged, `own` samples the local gradient."""
        gradients = [gradient for p in self._parameters if (gradient := p.grad) is not None]
        if not gradients:
            return
        if gradients[0].is_cpu:
            if not all_finite(gradients):
                raise self._error(step, own)
        elif values := [values for values in map(_values, gradients) if values.numel()]:
            with torch.no_grad():
                self._unread.append((step, torch.nn.utils.get_total_norm(values, math.inf), own))
            if len(self._unread) == READ_EVERY:
                self.read()

    def read(self) -> None:
        """Complete the checks that are pending on an accelerator."""
        unread, self._unread = self._unread, []
        norms: list[float] = torch.stack([norm for _, norm, _ in unread]).tolist() if unread else []
        for (step, _, own), norm in zip(unread, norms, strict=True):
            if not math.isfinite(norm):
                raise self._error(step, own)

    def _error(self, step: int, own: Tensor | None) -> Diverged:
        what = f"rank {self._rank} has a non-finite gradient"
        if own is not None and all_finite([own]):
            what = f"the mean gradient that rank {self._rank} received is not finite"
        return Diverged(
            f"{what} in step {step}; check the data and the learning rate, skip such steps with "
            "zero_grad(), or use a method with min_workers, which drops them"
        )


class DiscardedSteps:
    """Counts backward passes, to tell a skipped step from a dropped micro-batch."""

    def __init__(self, trained: TrainedParameters) -> None:
        self._parameters = trained.parameters
        self._passes, self._passes_per_step = 0, 1
        self._taken_by_zero_grad = False
        self._hook: RemovableHandle | None = None

    def watch(self) -> None:
        if trainable := [p for p in self._parameters if p.requires_grad]:
            self._hook = trainable[-1].register_post_accumulate_grad_hook(self._count)

    def close(self) -> None:
        if self._hook is not None:
            self._hook.remove()

    def begin_step(self) -> bool:
        """Record a call of `step()`, and return whether `zero_grad()` has taken it already."""
        is_taken = self._taken_by_zero_grad and not self._passes
        self._passes_per_step = self._passes or self._passes_per_step
        self._passes, self._taken_by_zero_grad = 0, False
        return is_taken

    def is_due(self) -> bool:
        """Return whether clearing the gradients now discards a whole, non-finite step."""
        if self._passes < self._passes_per_step:
            return False
        gradients = [p.grad for p in self._parameters if p.grad is not None]
        if not gradients:
            return False
        finite = [_values(gradient).isfinite().all() for gradient in gradients]
        self._passes, self._taken_by_zero_grad = 0, not torch.stack(finite).all()
        return self._taken_by_zero_grad

    def _count(self, parameter: Tensor) -> None:
        self._passes += 1
