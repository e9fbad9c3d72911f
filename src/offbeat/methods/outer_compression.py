"""Compressed outer gradients, shared by DiLoCo and Streaming DiLoCo.

An outer gradient Delta, or pseudo-gradient, is a worker's parameters before its local steps minus
those after. Streaming DiLoCo averages it one fragment of the model at a time.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor

from ..collectives import compressed_mean, scattered_mean
from ..compression import Compressor, Identity
from ..compression.compressor import check_error_feedback
from ..core.node import Node
from ..tensors.parameters import Layout
from ..util.fields import OMIT_DEFAULT
from .elastic import ElasticMethod


def check_decay(name: str, decay: float) -> None:
    """Raise ValueError unless 0 <= decay <= 1."""
    if not 0 <= decay <= 1:
        raise ValueError(f"{name} is {decay:g}; it must be from 0 to 1")


@dataclass
class OuterErrors:
    errors: dict[int, Tensor] = field(default_factory=dict[int, Tensor])
    """The compression error that this worker has not sent yet, by fragment."""


@dataclass(frozen=True, kw_only=True)
class OuterCompression(ElasticMethod):
    """Base class for methods that average outer gradients, optionally compressed.

    Args:
        compressor: Q, the compressor for outer gradients. `Identity` uses an all-reduce.
        error_feedback: Whether to send Q(e) for e <- beta e + Delta, and keep e - Q(e).
        error_decay: beta. Requires `error_feedback`.
        reduce_scatter: Whether each worker averages one chunk and quantizes it again, so that it
            sends less than two compressed vectors instead of n - 1. Requires a quantizer. None
            enables it for quantizers.
    """

    compressor: Compressor = field(default=Identity(), metadata=OMIT_DEFAULT)
    error_feedback: bool = field(default=False, metadata=OMIT_DEFAULT)
    error_decay: float = field(default=1.0, metadata=OMIT_DEFAULT)
    reduce_scatter: bool | None = field(default=None, metadata=OMIT_DEFAULT)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self._scatters:
            # Runs cannot be stacked in one vector, because that would move the chunk boundaries.
            object.__setattr__(self, "supports_replicas", False)

    @property
    def _scatters(self) -> bool:
        """Whether the mean uses a reduce-scatter of chunks instead of an all-gather."""
        return self.reduce_scatter is not False and self.compressor.quantizes

    def validate(self, workers: int) -> None:
        super().validate(workers)
        check_decay("error_decay", self.error_decay)
        if self.reduce_scatter and not self.compressor.quantizes:
            raise ValueError(
                f"reduce_scatter requires a quantizer, but got {self.compressor}; use Half, E3M0, "
                "QSGD or Sign, or set reduce_scatter=False"
            )
        if self.error_decay != 1 and not self.error_feedback:
            raise ValueError(f"error_decay is {self.error_decay:g}; set error_feedback=True too")
        check_error_feedback(self.compressor, enabled=self.error_feedback)
        if self.error_feedback and self.min_workers is not None:
            raise ValueError(
                "error_feedback does not support min_workers: a worker that joins would repeat "
                "its peer's error; remove one of them"
            )

    async def outer_mean(
        self, node: Node, change: Tensor, layout: Layout, fragment: int | None, round: int
    ) -> Tensor:
        """Return the workers' mean of the outer gradient `change`, which may be overwritten.

        `layout` describes the tensors in `change`. `fragment` is its index, or None for the whole
        model. Together with `round`, it tells this reduction's messages from those of others.
        """
        if self.compressor == Identity():
            return await node.all_reduce(change, key=fragment)
        node.require_finite(change)  # A compressor could hide non-finite values.
        key, residual = fragment or 0, None
        if self.error_feedback:
            residual = torch.empty_like(change)  # The collective writes the new error here.
            if (error := node.state(OuterErrors).errors.get(key)) is not None:
                change += self.error_decay * error
        collective = scattered_mean if self._scatters else compressed_mean
        mean = await node.reduce(
            partial(collective, node, change, self.compressor, layout, residual=residual),
            tag=(key, round),
        )
        if residual is not None:
            node.state(OuterErrors).errors[key] = residual
        return mean
