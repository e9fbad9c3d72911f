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

from ....tensors.vectors import are_finite, are_surely_finite
from ....util.errors import Diverged
from ....util.torch_private import SPARSE_VALUES
from ..model.dtensors import local
from ..model.trained_parameters import TrainedParameters

STEPS_PER_DEVICE_READ = 16
"""Steps between two reads of the check from an accelerator, each of which waits for the device."""


def _real_values(tensor: Tensor) -> Tensor:
    if type(tensor) is not Tensor:
        tensor = local(tensor)
    if tensor.is_sparse:
        tensor = SPARSE_VALUES.of(tensor)()
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def all_finite(tensors: Sequence[Tensor]) -> bool:
    return are_surely_finite(tensors) or all(map(are_finite, map(_real_values, tensors)))


class GradientCheck:
    """Raises `Diverged` for a non-finite gradient, naming the rank and the step."""

    def __init__(self, trained: TrainedParameters, rank: int) -> None:
        self._parameters, self._rank = trained.parameters, rank
        self._unread: list[tuple[int, Tensor, Tensor | None]] = []
        """The step, gradient norm and local sample of each check that is still on the device."""

    def require_finite(self, step: int, local_sample: Tensor | None) -> None:
        """Raise if `.grad` is non-finite. On an accelerator, `read` does so a few steps later.

        If `.grad` is already the mean, `local_sample` shows whether this rank's own was finite.
        """
        gradients = [gradient for p in self._parameters if (gradient := p.grad) is not None]
        if not gradients:
            return
        if gradients[0].is_cpu:
            if not all_finite(gradients):
                raise self._error(step, local_sample)
        elif values := [tensor for tensor in map(_real_values, gradients) if tensor.numel()]:
            with torch.no_grad():
                norm = torch.nn.utils.get_total_norm(values, math.inf)
                self._unread.append((step, norm, local_sample))
            if len(self._unread) == STEPS_PER_DEVICE_READ:
                self.read()

    def read(self) -> None:
        """Complete the checks that are pending on an accelerator."""
        unread, self._unread = self._unread, []
        norms: list[float] = torch.stack([norm for _, norm, _ in unread]).tolist() if unread else []
        for (step, _, local_sample), norm in zip(unread, norms, strict=True):
            if not math.isfinite(norm):
                raise self._error(step, local_sample)

    def _error(self, step: int, local_sample: Tensor | None) -> Diverged:
        what = f"rank {self._rank} has a non-finite gradient"
        if local_sample is not None and all_finite([local_sample]):
            what = f"the mean gradient that rank {self._rank} received is not finite"
        return Diverged(
            f"{what} in step {step}; check the data and the learning rate, skip such steps with "
            "zero_grad(), or use a method with min_workers, which drops them"
        )


class DiscardedSteps:
    """Counts backward passes, to tell a skipped step from a dropped micro-batch."""

    def __init__(self, trained: TrainedParameters) -> None:
        self._parameters = trained.parameters
        self._backward_passes, self._passes_per_step = 0, 1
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
        is_taken = self._taken_by_zero_grad and not self._backward_passes
        # Expect the next step to accumulate as many backward passes as this one.
        self._passes_per_step = self._backward_passes or self._passes_per_step
        self._backward_passes, self._taken_by_zero_grad = 0, False
        return is_taken

    def discards_whole_step(self) -> bool:
        """Return whether `zero_grad()` now discards a whole, non-finite step, and must take it."""
        if self._backward_passes < self._passes_per_step:
            return False
        gradients = [p.grad for p in self._parameters if p.grad is not None]
        if not gradients:
            return False
        finite = [_real_values(gradient).isfinite().all() for gradient in gradients]
        self._backward_passes, self._taken_by_zero_grad = 0, not torch.stack(finite).all()
        return self._taken_by_zero_grad

    def _count(self, parameter: Tensor) -> None:
        self._backward_passes += 1
