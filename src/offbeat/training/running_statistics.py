"""Batch norm's running statistics in the instance of the model that computes gradients.

Training updates them and never reads them, and evaluations estimate their own. So only the serial
backend keeps them up to date.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from ..tensors.batch_norm import is_batch_norm
from ..util.errors import RunError

STATISTICS = ("running_mean", "running_var", "num_batches_tracked", "track_running_stats")


def layers_in_training(model: nn.Module) -> list[nn.Module]:
    return [layer for layer in model.modules() if is_batch_norm(layer) and layer.training]


@contextmanager
def keeping_statistics(model: nn.Module) -> Generator[None]:
    """Restore the statistics after a block that updates or drops them."""
    layers = layers_in_training(model)
    kept = [(layer, name, getattr(layer, name)) for layer in layers for name in STATISTICS]
    copies = {value: value.clone() for _, _, value in kept if isinstance(value, Tensor)}
    try:
        yield
    finally:
        for layer, name, value in kept:
            setattr(layer, name, value)
        with torch.no_grad():
            for tensor, copy in copies.items():
                tensor.copy_(copy)


def forbid_freezing(layers: Iterable[nn.Module]) -> None:
    """Make a gradient raise RunError if it uses statistics that a fast backend has not updated."""

    def check(layer: nn.Module, _: object) -> None:
        if not layer.training and torch.is_grad_enabled():
            raise RunError(
                f"{type(layer).__name__} was put in eval mode during training, but only the serial "
                "backend updates its running statistics; pass evaluator='serial'"
            )

    for layer in layers:
        if layer.track_running_stats:
            layer.register_forward_pre_hook(check)
