"""Re-estimation of batch norm running statistics before evaluation."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim.swa_utils import update_bn

SAMPLES = 2048
"""Training samples from which statistics are estimated, or all if there are fewer."""
AT_ONCE = 512
"""Samples of one minibatch of the estimate, at most."""


def reestimate_statistics(model: nn.Module, batches: Iterable[Tensor | Sequence[Tensor]]) -> None:
    """Recompute the batch norm running statistics of `model` for its current parameters.

    The statistics are reset and averaged over `batches`. Other layers and the training mode are
    unchanged. Does nothing if no layer tracks running statistics.

    Args:
        batches: training inputs (b, ...), or tuples that start with them, on any device.
    """
    held = next(itertools.chain(model.parameters(), model.buffers()), None)
    update_bn(batches, model, None if held is None else held.device)


def estimation_batches(inputs: Tensor) -> list[Tensor]:
    """The minibatches of the training inputs (N, ...) from which a runtime estimates statistics.

    Samples evenly spaced over all, dealt out in turn to minibatches of about equal size: data in
    the order of their classes give no minibatch of one class.
    """
    count = min(SAMPLES, len(inputs))
    chosen = torch.arange(count, device=inputs.device) * len(inputs) // count
    parts = math.ceil(count / AT_ONCE)
    return [inputs[chosen[part::parts]] for part in range(parts)]


def has_running_statistics(module: nn.Module) -> bool:
    return any(isinstance(m, _BatchNorm) and m.track_running_stats for m in module.modules())


def require_reestimable(module: nn.Module) -> None:
    """Refuse layers whose running statistics `reestimate_statistics` could not make right.

    Raises:
        ValueError: in one line that names the layer, and what to do.
    """
    for name, layer in module.named_modules():
        if not getattr(layer, "track_running_stats", False):
            continue
        what = f"{name or 'the model'} ({type(layer).__name__})"
        if not isinstance(layer, _BatchNorm):
            raise ValueError(
                f"{what} tracks running statistics, which is supported only for batch norm; set "
                "track_running_stats=False"
            )
        if not layer.training:
            raise ValueError(
                f"{what} is frozen in eval mode, but its statistics are re-estimated at each "
                "evaluation; replace it with a fixed scale and shift"
            )


def is_batch_norm(layer: nn.Module) -> bool:
    return isinstance(layer, _BatchNorm)
