"""Read the training loss from the script's calls of `backward`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from ....util.patches import wrap
from ....util.torch_private import SCALE, current_autograd_node, disable_dynamo
from ..model.dtensors import local

Scalar = Tensor | float
"""A value on an accelerator stays a tensor, because reading it would wait for the device."""


class LossReader:
    """Sums the losses of the backward passes that lead to an optimizer step, until `close`.

    Args:
        after_backward: Called with the factor by which a `GradScaler` has scaled the gradients.
    """

    def __init__(self, after_backward: Callable[[Scalar], None]) -> None:
        self._after_backward = after_backward
        self._losses: list[Scalar | None] = []
        """One for each backward pass of the current step. None stands for an unknown loss."""
        self._is_outdated = False
        """Whether the next backward pass begins a new step."""
        self._scale: Scalar = 1.0
        reason = "Read the training loss, without a `GradScaler`'s factor"
        self._patches = [
            wrap(torch.autograd, "backward", self._backward, reason, disable_dynamo),
            wrap(GradScaler, "scale", self._apply_scale, reason),
        ]

    def _apply_scale(self, original: Any, scaler: GradScaler, /, outputs: Any) -> Any:
        scaled = original(scaler, outputs)
        # The public `get_scale` would wait for the device.
        self._scale = SCALE.of(scaler) if scaler.is_enabled() else 1.0
        return scaled

    def _backward(
        self, original: Any, /, tensors: Any, grad_tensors: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        original(tensors, grad_tensors, *args, **kwargs)
        if current_autograd_node() is not None:  # Reentrant checkpointing nests backward passes.
            return
        if self._is_outdated:
            self._losses, self._is_outdated = [], False
        for loss in tensors if isinstance(tensors, list | tuple) else [tensors]:
            is_known = grad_tensors is None and isinstance(loss, Tensor)
            self._losses.append(_unscaled(loss, self._scale) if is_known else None)
        self._after_backward(self._scale)
        self._scale = 1.0

    def note_other_step(self) -> None:
        """Restart the sum after another optimizer's step, such as that of a GAN's other network."""
        self._is_outdated = True

    def take(self) -> Scalar | None:
        """Return the loss of the step that has just been taken, or None if it is unknown."""
        losses, self._losses = self._losses, []
        known = [loss for loss in losses if loss is not None]
        return sum(known) if losses and len(known) == len(losses) else None

    def close(self) -> None:
        while self._patches:
            self._patches.pop().remove()


def _unscaled(loss: Tensor, scale: Scalar) -> Scalar:
    value = local(loss.detach()).real
    return value.item() / float(scale) if value.is_cpu else value.float().sum() / scale
