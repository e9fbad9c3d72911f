"""Collect, unscale and clip the gradients of the user's module.

`Stepper` calls `take` once per step. With a `GradScaler`, `should_skip_step` first decides on the
step.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, cast

import torch
from torch import Tensor
from torch.optim import Optimizer

from ....tensors.clipping import gradient_norm
from ....tensors.missing import missing_tensors
from ....tensors.parameters import COPIED, PiecewiseVector
from ....util.errors import RunError
from ....util.torch_private import FOUND_INF
from ..model.dtensors import is_dtensor, like_parameter
from ..model.inner_optimizer import InnerOptimizer
from ..model.trained_parameters import TrainedParameters
from ..options import Options
from ..protocol.channel import Channel, RankGone, RankLeft
from ..protocol.control_messages import Overflow
from ..protocol.unused import UnusedParameters, compresses_gradients
from .nodes import LoopNode
from .own_optimizer import ModuleGradients

if TYPE_CHECKING:
    from .gradient_log import GradientLog


class UserGradients:
    """One rank's gradients, unscaled if a GradScaler is in use and clipped if requested.

    Args:
        stepped: The optimizer that a GradScaler steps, and on which it stores its overflow flag.
    """

    def __init__(
        self,
        stepped: Optimizer,
        trained: TrainedParameters,
        channel: Channel,
        log: GradientLog | None,
        options: Options,
    ) -> None:
        self._stepped, self._trained = stepped, trained
        self._channel, self._host, self._log = channel, channel.host, log
        self._scaler, self._clip_norm = options.scaler, options.clip_norm
        compresses = compresses_gradients(self._host.scheduler.method)
        self._unused = UnusedParameters(channel) if compresses else None
        self.scaled_steps = 0
        """The number of steps so far at which a synchronous method's ranks voted on skipping."""

    def should_skip_step(self, *, overflow: bool) -> bool:
        """Return whether to skip this step because gradients have overflowed.

        The ranks of a synchronous method skip together, since all must take the same number of
        steps.

        Raises:
            RunError: If another rank does not report whether it overflowed.
        """
        method = self._host.scheduler.method
        if overflow and method.keeps_pace:
            # Other ranks wait for this step, so take it with a zero gradient.
            self._stepped.zero_grad(set_to_none=False)
            return False
        if not method.synchronous:
            return overflow
        self.scaled_steps += 1
        anywhere = self._overflow_anywhere(self.scaled_steps, overflow)
        if anywhere and not overflow and self._scaler is not None:
            # This tells the scaler's `update()` that the step was skipped.
            for flag in FOUND_INF.of(self._scaler)(self._stepped).values():
                flag.fill_(1.0)
        return anywhere

    def _overflow_anywhere(self, step: int, overflow: bool) -> bool:
        """Return whether the scaled gradients of any rank have overflowed at this step.

        This is a collective of the ranks that are still training.
        """
        self._channel.send_to_others(Overflow(step, overflow))
        anywhere = overflow
        for rank in self._channel.others:
            what = f"rank {rank}'s gradient overflow flag"
            with contextlib.suppress(RankGone, RankLeft):  # The method handles a missing rank.
                report = self._channel.receive(Overflow, rank, what)
                if report.step != step:
                    raise RunError(
                        f"rank {rank} is at scaled step {report.step}, but rank "
                        f"{self._channel.rank} is at {step}; use GradScaler the same way on all "
                        "ranks"
                    )
                anywhere = anywhere or report.found
        return anywhere

    def take(self, step: int, *, has_data: bool, is_averaged: bool) -> PiecewiseVector | Tensor:
        """Unscale, clip and log the gradient (d,) for request `step`. It may alias `.grad`."""
        trained = self._trained
        node = cast(LoopNode, self._host.scheduler.nodes[self._channel.rank])
        scale: Tensor | None = vars(self._stepped).get("grad_scale")  # Set by `GradScaler.step`.
        if scale is not None:
            factor = scale.double().reciprocal().float()  # Rounded as GradScaler does.
            for parameter in trained.parameters:
                if parameter.grad is not None:
                    parameter.grad.detach().mul_(factor)
        gradient = ModuleGradients(trained, lambda: self._host.buffer(node.parameters))
        if not has_data:
            gradient.tensors = trained.missing_gradients()
        # The optimizer must skip parameters that no rank used. Their marker, -0.0, survives in the
        # mean, except after compression or on a torch.distributed backend. There, ask all ranks.
        if self._unused is not None:
            skipped = self._unused.on_all_ranks(missing_tensors(gradient.tensors))
            cast(InnerOptimizer, node.optimizer).skipped = skipped
        elif not (trained.marks_missing or is_averaged):
            assert node.backends is not None
            assert node.own is not None
            unused_here = trained.missing(has_data=has_data)
            node.own.skipped = node.backends.unused_everywhere(unused_here, len(trained.parameters))
        if self._clip_norm is None and self._log is None:
            # The user's own optimizer reads `.grad` in place, and a large model is costly to copy.
            flattens = node.make_own is None and trained.nbytes <= COPIED
            return trained.layout.flatten(gradient.tensors) if flattens else gradient
        vector = gradient.dense()
        if self._clip_norm is not None and has_data:
            norm = self._norm(vector)
            vector.mul_((self._clip_norm / (norm + 1e-6)).clamp(max=1.0))
        if self._log is not None:
            self._log.write(step, vector)
        return vector

    def _norm(self, vector: Tensor) -> Tensor:
        """Return the L2 norm of the worker's gradient, over all of its shards."""
        trained = self._trained
        if trained.mesh is None:
            return gradient_norm(vector, vector.dtype)
        gradients = map(like_parameter, trained.parameters, trained.layout.views(vector))
        squares = [gradient.float().square().sum() for gradient in gradients]
        return torch.stack([s.full_tensor() if is_dtensor(s) else s for s in squares]).sum().sqrt()
