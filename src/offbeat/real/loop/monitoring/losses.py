"""Read the training loss from the script's calls of `backward`.

The script never hands its loss to the optimizer, so `Monitor` gets it from `LossReader`, which
patches `torch.autograd.backward` to see the loss, and `GradScaler` to undo the loss scale and to
notice skipped steps.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from ....util.patches import wrap
from ....util.torch_private import SCALE, SCALER_STATES, disable_dynamo
from ..backward_calls import outermost
from ..model.dtensors import local
from ..output import ErrorGuard

Scalar = Tensor | float
"""A value on an accelerator stays a tensor, because reading it would wait for the device."""
SKIPPED_LOSS = -math.inf
"""The placeholder for the loss of a step that a `GradScaler` has skipped."""


class LossReader:
    """Sums the losses of the backward passes that lead to an optimizer step, until `close`.

    Args:
        after_backward: Called with the factor by which a `GradScaler` has scaled the gradients.
        after_skip: Called at each `GradScaler.update`, with the ids of the scaler's optimizers if
            it has skipped the step, and with an empty list otherwise.
        parameters: Returns the optimizer's parameters. Clearing their gradients restarts the sum.
    """

    def __init__(
        self,
        recorder: ErrorGuard,
        after_backward: Callable[[Scalar], None],
        after_skip: Callable[[list[int]], None] = lambda optimizers: None,
        parameters: Callable[[], Iterable[Tensor]] = tuple,
    ) -> None:
        self._error_guard, self._parameters = recorder, parameters
        self._after_backward, self._after_skip = after_backward, after_skip
        self._losses: list[Scalar | None] = []
        """The loss of each backward pass of the current step, or None where it is unknown."""
        self._starts_new_step = False
        """Whether the next backward pass begins a new step."""
        self._scale: Scalar = 1.0
        self._scaler: GradScaler | None = None
        self._has_stepped = False
        """Whether the optimizer has stepped since the scaler's last update."""
        self._sentinel: Tensor | None = None
        """A parameter that got a gradient in this step. If that is None again, `zero_grad` ran."""
        reason = "Read the training loss, without a `GradScaler`'s factor"
        self._patches = [
            wrap(torch.autograd, "backward", outermost(self._backward), reason, disable_dynamo),
            wrap(GradScaler, "scale", self._apply_scale, reason),
            wrap(GradScaler, "update", self._update_scale, reason, disable_dynamo),
        ]

    def _apply_scale(self, original: Any, scaler: GradScaler, /, outputs: Any) -> Any:
        scaled = original(scaler, outputs)
        with self._error_guard:
            # The public `get_scale` would wait for the device.
            self._scale = SCALE.of(scaler) if scaler.is_enabled() else 1.0
            self._scaler = scaler if scaler.is_enabled() else None
        return scaled

    def _update_scale(self, original: Any, scaler: GradScaler, /, *args: Any, **kwargs: Any) -> Any:
        # `take` empties `_losses`, so any that remain belong to a step that was not recorded.
        if scaler is self._scaler and self._losses:
            with self._error_guard:
                self._after_skip([] if self._has_stepped else [*SCALER_STATES.of(scaler)])
            self._starts_new_step = True
        self._has_stepped = False
        return original(scaler, *args, **kwargs)

    def _backward(
        self, original: Any, /, tensors: Any, grad_tensors: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        """Stand in for `torch.autograd.backward`, and add its `tensors` to the step's losses."""
        was_zeroed = self._sentinel is not None and self._sentinel.grad is None
        original(tensors, grad_tensors, *args, **kwargs)
        with self._error_guard:
            if self._starts_new_step or was_zeroed:
                self._losses, self._starts_new_step = [], False
            for loss in tensors if isinstance(tensors, list | tuple) else [tensors]:
                is_known = grad_tensors is None and isinstance(loss, Tensor)
                self._losses.append(_unscale_loss(loss, self._scale) if is_known else None)
            self._sentinel = next((p for p in self._parameters() if p.grad is not None), None)
            self._after_backward(self._scale)
        self._scale = 1.0

    def note_other_step(self) -> None:
        """Restart the sum after another optimizer's step, such as that of a GAN's other network."""
        self._starts_new_step = True

    def take(self) -> Scalar | None:
        """Return the loss of the step that has just been taken, or None if it is unknown."""
        losses, self._losses, self._sentinel = self._losses, [], None
        self._has_stepped = True
        known = [loss for loss in losses if loss is not None]
        if not losses or len(known) < len(losses):
            return None
        total: Scalar = sum(known)
        # Return `SKIPPED_LOSS` if the scaler has found an overflow, without waiting for the device.
        states = () if self._scaler is None else SCALER_STATES.of(self._scaler).values()
        flags = (flag for state in states for flag in state["found_inf_per_device"].values())
        for found_inf in flags:
            if isinstance(total, Tensor):
                total = total.masked_fill(found_inf.to(total.device).sum() > 0, SKIPPED_LOSS)
            elif found_inf.item():
                return SKIPPED_LOSS
        return total

    def close(self) -> None:
        self._sentinel = self._scaler = None
        while self._patches:
            self._patches.pop().remove()


def _unscale_loss(loss: Tensor, scale: Scalar) -> Scalar:
    value = local(loss.detach()).real
    return value.item() / float(scale) if value.is_cpu else value.float().sum() / scale
