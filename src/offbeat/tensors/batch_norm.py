"""Re-estimation of batch norm running statistics before evaluation."""

from __future__ import annotations

import contextlib
import itertools
import math
import weakref
from collections.abc import Callable, Iterable, Sequence

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

SAMPLES = 2048
"""Training samples from which statistics are estimated, or all if there are fewer."""
AT_ONCE = 512
"""Samples of one minibatch of the estimate, at most."""

Synchronizer = Callable[[Sequence[Tensor]], contextlib.AbstractContextManager[None]]
"""Returns a context that makes the given statistics equal across ranks on exit."""
_SYNCHRONIZERS = weakref.WeakKeyDictionary[nn.Module, Synchronizer | None]()


def reestimate_statistics(
    model: nn.Module, batches: Iterable[Tensor | Sequence[Tensor]], *, sync: bool = True
) -> None:
    """Recompute the batch norm running statistics of `model` for its current parameters.

    The statistics are reset and averaged over `batches`. Frozen layers, other layers and all
    training modes are unchanged. A layer is frozen if it is in eval mode while the model is in
    training mode, or if it is in eval mode and its parameters, unlike others, require no gradient.

    Args:
        batches: training inputs (b, ...), or tuples that start with them, on any device.
        sync: whether ranks that call this after a `distribute` block, or inside `consensus()`,
            all receive rank 0's statistics. Pass False if only some ranks call it.
    """
    tracking = [m for m in model.modules() if isinstance(m, _BatchNorm) and m.track_running_stats]
    momenta = {layer: layer.momentum for layer in tracking if not _is_frozen(layer, model)}
    if not momenta:
        return
    modes = {module: module.training for module in model.modules()}
    device = next(itertools.chain(model.parameters(), model.buffers())).device
    synchronizer = _SYNCHRONIZERS.get(next(iter(momenta))) if sync else None
    statistics = [buffer for layer in momenta for buffer in layer.buffers()]
    try:
        if not model.training:
            model.train()
        for layer in tracking:
            layer.training = layer in momenta
        for layer in momenta:
            layer.reset_running_stats()
            layer.momentum = None
        with torch.no_grad(), (synchronizer or contextlib.nullcontext)(statistics):
            for batch in batches:
                model((batch if isinstance(batch, Tensor) else batch[0]).to(device))
    finally:
        for layer, momentum in momenta.items():
            layer.momentum = momentum
        for module, training in modes.items():
            module.training = training


def _is_frozen(layer: _BatchNorm, model: nn.Module) -> bool:
    if layer.training or model.training:
        return not layer.training
    is_fixed = layer.affine and not layer.weight.requires_grad
    return is_fixed and any(parameter.requires_grad for parameter in model.parameters())


def set_synchronizer(model: nn.Module, synchronizer: Synchronizer | None) -> None:
    """Set how `reestimate_statistics` shares the statistics of this model between ranks."""
    _SYNCHRONIZERS.update(dict.fromkeys(filter(is_batch_norm, model.modules()), synchronizer))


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
