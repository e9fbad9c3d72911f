"""Streaming DiLoCo."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from ..collectives import CompressedVector
from ..compression import Compressor, Identity
from ..core.costs import charge, timed_model
from ..core.node import Node
from ..core.suspensions import Started
from ..tensors.parameters import Layout
from ..util.fields import FRACTIONAL, OMIT_DEFAULT
from .diloco import check_outer_settings, nesterov, outer_step
from .outer_compression import OuterCompression, check_decay

Spans = tuple[slice, ...]


def fragment_spans(layout: Layout, fragments: int, pattern: str) -> tuple[Spans, ...]:
    """Return each fragment's slices of the vector: consecutive tensors, or every P-th layer.

    A layer consists of the direct parameters of one module.

    Raises:
        ValueError: if there are fewer tensors or layers than fragments.
    """
    if pattern == "consecutive":
        return tuple((span,) for span in layout.split_spans(fragments))
    named_spans = zip(layout.names, layout.spans, strict=True)
    layers = [  # Group by the module's name: "blocks.0" for "blocks.0.weight".
        [span for _, span in tensors]
        for _, tensors in groupby(named_spans, key=lambda tensor: tensor[0].rpartition(".")[0])
    ]
    if fragments > len(layers):
        raise ValueError(
            f"cannot partition {len(layers)} layers into {fragments} fragments; use 1 to "
            f"{len(layers)} fragments"
        )
    return tuple(
        tuple(span for layer in layers[p::fragments] for span in layer) for p in range(fragments)
    )


def part_of(x: Tensor, spans: Spans) -> Tensor:
    """Concatenate these slices of a vector (d,). A single slice is returned as a view."""
    return x[spans[0]] if len(spans) == 1 else torch.cat([x[span] for span in spans])


def layout_of(layout: Layout, spans: Spans) -> Layout:
    """Return the layout of the tensors within these slices."""
    inside = [
        (name, shape)
        for name, shape, tensor_span in zip(layout.names, layout.shapes, layout.spans, strict=True)
        if any(span.start <= tensor_span.start and tensor_span.stop <= span.stop for span in spans)
    ]
    return Layout(tuple(name for name, _ in inside), tuple(shape for _, shape in inside))


def _sizes(spans: Spans) -> list[int]:
    return [span.stop - span.start for span in spans]


@dataclass
class Reductions:
    """The outer gradient reductions that are in flight, by fragment."""

    pending: dict[int, Started[Tensor]] = field(default_factory=dict[int, Started[Tensor]])


@dataclass(frozen=True, kw_only=True)
class StreamingDiLoCo(OuterCompression):
    """Streaming DiLoCo: local steps, with outer Nesterov steps on one model fragment at a time.

        Every H steps, offset by t_p: Delta_p = mean_i (theta_p - x_ip)
        tau steps later: theta_p <- Nesterov(theta_p, Delta_p);  x_ip <- a x_ip + (1 - a) theta_p

    theta_p is the last synchronized value of fragment p. Each fragment has its own collective,
    which overlaps with training and with other collectives. One fragment with tau = 0 and a = 0
    recovers `DiLoCo`. An outer step that is due after the last local step is not applied.
    Tensors are not split, so a model with one dominant tensor gains little from more fragments.

    Args:
        local_steps: H, the number of steps between synchronizations of the same fragment.
        fragments: P, the number of parameter groups. Their synchronizations are staggered over H.
        pattern: Whether a fragment consists of consecutive tensors or of every P-th layer.
        overlap: tau, the number of steps between sending a pseudo-gradient and applying the mean.
            Must be less than H.
        mixing: a, the weight of the local parameters when merging.
        outer_lr: Learning rate of the outer Nesterov SGD.
        outer_momentum: Momentum factor of the outer Nesterov SGD.
        outer_warmup: The number of each fragment's initial outer steps that only average, with
            outer_lr = 1 and no momentum.
        compressor: Compressor for pseudo-gradients, which are summed in their original dtype. The
            paper uses the 4-bit `E3M0`. `Identity` uses an uncompressed all-reduce.
        reduce_scatter: Whether each worker averages one chunk and quantizes it again, so that it
            sends less than two compressed vectors instead of n - 1. Requires a quantizer.

    Roles: worker. Messages: all-reduce, or CompressedVector.
    Reference: Douillard et al., "Streaming DiLoCo with overlapping communication", 2025,
    algorithm 2.
    Differences: a layer is the direct parameters of one module rather than a transformer block, and
    a fragment can have any number of layers. E3M0 values are scaled by the largest magnitude in the
    fragment. By default, compressed pseudo-gradients are all-gathered. The paper uses
    outer_lr = 0.4. Evaluation uses the mean over workers, which includes local steps, whereas the
    paper uses theta. torchft synchronizes fragment 0 first, sends it tau steps before its boundary
    and applies the mean at the boundary. Here t_p = floor(p H / P), so fragment 1 is first and
    fragment 0 is last, at step H; each is sent at its boundary and applied tau steps later.
    """

    local_steps: int = 16
    fragments: int = 2
    pattern: Literal["consecutive", "strided"] = "consecutive"
    overlap: int = 2
    mixing: float = 0.5
    outer_lr: float = 0.7
    outer_momentum: float = 0.9
    outer_warmup: int = field(default=0, metadata=OMIT_DEFAULT | FRACTIONAL)
    compressor: Compressor = field(default_factory=Identity)
    reduce_scatter: bool | None = field(default=False, metadata=OMIT_DEFAULT)

    messages: ClassVar[tuple[type, ...]] = (CompressedVector,)
    family: ClassVar[str] = "local updates"
    supports_replicas: ClassVar[bool] = True
    outer_steps: ClassVar[bool] = True
    serial: ClassVar[dict[str, Any] | None] = {
        "local_steps": 1,
        "fragments": 1,
        "overlap": 0,
        "mixing": 1.0,
    }

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if self.local_steps < 1:
            raise ValueError(f"local_steps is {self.local_steps}; it must be at least 1")
        if not 0 <= self.overlap < self.local_steps:
            raise ValueError(
                f"overlap is {self.overlap}; it must be from 0 to local_steps - 1 = "
                f"{self.local_steps - 1}"
            )
        if not 1 <= self.fragments <= self.local_steps:
            raise ValueError(
                f"fragments is {self.fragments}; it must be from 1 to local_steps = "
                f"{self.local_steps}"
            )
        check_decay("mixing", self.mixing)
        check_outer_settings(self.outer_lr, self.outer_momentum, self.outer_warmup)

    async def step(self, node: Node) -> None:
        fragments = fragment_spans(node.layout, self.fragments, self.pattern)
        if model := timed_model(node):
            # The simulator times a larger model, so give each fragment an equal share of it.
            model.partition([sum(_sizes(spans)) for spans in fragments])
        # On the first step, this creates each fragment's outer optimizer, which holds theta_p.
        outers = [
            nesterov(
                node,
                f"fragment {p}",
                part_of(node.parameters, spans),
                self.outer_lr,
                self.outer_momentum,
            )
            for p, spans in enumerate(fragments)
        ]
        gradient = await node.gradient()
        node.apply(gradient)
        steps_done, pending = node.round + 1, node.state(Reductions).pending
        for p, spans in enumerate(fragments):
            offset = p * self.local_steps // self.fragments  # t_p, which staggers the fragments.
            if (steps_done - offset) % self.local_steps == 0:  # Start averaging in the background.
                change = outers[p].pseudo_gradient(part_of(node.parameters, spans))
                node.require_finite(change)  # Fail in this round, not later when the mean is due.
                layout = layout_of(node.layout, spans)
                pending[p] = node.start(self.outer_mean(node, change, layout, p, node.round))
            if p in pending and (steps_done - offset - self.overlap) % self.local_steps == 0:
                # `overlap` steps later, wait for the mean, take the outer step and merge it in.
                is_warmup = steps_done - self.overlap <= self.outer_warmup * self.local_steps
                theta = outer_step(outers[p], await pending.pop(p), is_warmup=is_warmup)
                charge(node, "optimizer", len(theta))  # Count the outer step in simulated time.
                local = part_of(node.parameters, spans)
                merged = self.mixing * local + (1 - self.mixing) * theta
                for span, values in zip(spans, merged.split(_sizes(spans)), strict=True):
                    node.load(values, part=span)
