"""Asynchronous SGD that sends the gradients' non-zero coordinates only."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ..collectives.unused import mark_unused, unused_in
from ..compression.timed import index_bytes
from ..core.costs import timed_model
from ..core.messages import message
from ..core.node import Node
from ..tensors.missing import is_marked, mark_missing
from .async_sgd import AsyncSGD, Pull, pull_parameters

INT32 = torch.iinfo(torch.int32)


@message
class SparsePush:  # worker -> server
    indices: Tensor  # (k,) int32, or int64 where d is too large: coordinates of the server's shard
    values: Tensor  # (k,)
    taken_at: int  # version of the shard in the worker's snapshot


def part_of(indices: Tensor, values: Tensor, span: slice) -> tuple[Tensor, Tensor]:
    """Return the entries of a sparse vector within `span`, with indices relative to its start.

    `indices` (k,) must be increasing int64. The returned ones are int32 if the span allows it.
    """
    ends = torch.tensor([span.start, span.stop], device=indices.device)
    start, stop = torch.searchsorted(indices, ends).tolist()
    index_dtype = torch.int32 if span.stop - span.start <= INT32.max else torch.int64
    return (indices[start:stop] - span.start).to(index_dtype), values[start:stop]


def dense(indices: Tensor, values: Tensor, like: Tensor) -> Tensor:
    """Return a vector shaped like `like`, with `values` at `indices` and zeros elsewhere."""
    return mark_missing(torch.empty_like(like)).index_copy_(0, indices.long(), values)


def _with_marks(indices: Tensor, values: Tensor, starts: list[int]) -> tuple[Tensor, Tensor]:
    """Return a sparse vector whose only -0.0 are at `starts`, where the unused parameters begin."""
    if not starts:
        return indices, values + 0.0
    kept = ~is_marked(values)
    indices, order = torch.cat([indices[kept], indices.new_tensor(starts)]).sort()
    return indices, torch.cat([values[kept], mark_missing(values.new_empty(len(starts)))])[order]


@dataclass(frozen=True, kw_only=True)
class SparseAsyncSGD(AsyncSGD):
    """Asynchronous SGD with gradients sent as indices and values.

        Server, on each gradient: x_{k+1} = x_k - lr * g_i(x_{k-tau})

    This reduces traffic when most gradient entries are zero, as with embeddings or linear models on
    sparse data. Each entry adds a 4-byte index. The inner optimizer receives the same dense
    gradient as in `AsyncSGD`.

    Roles: worker, server. Messages: SparsePush, Pull.
    Reference: Li et al., "Scaling Distributed Machine Learning with the Parameter Server",
    OSDI 2014.
    Differences: the server returns dense parameters.
    """

    messages: ClassVar[tuple[type, ...]] = (SparsePush, Pull)

    async def serve(self, node: Node) -> None:
        worker, push = await node.recv(SparsePush)
        gradient = dense(push.indices, push.values, node.parameters)
        if node.skips_missing:  # An omitted entry is then a zero; see `_with_marks`.
            marked = set(push.indices[is_marked(push.values)].tolist())
            unused = [i for i, span in enumerate(node.layout.spans) if span.start in marked]
            mark_unused(node, gradient.add_(0.0), unused)
        node.apply(gradient, taken_at=push.taken_at)
        node.send(worker, Pull(node.parameters, node.version))

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        indices, values = gradient.sparse()
        if node.skips_missing:
            unused = [node.layout.spans[i].start for i in unused_in(node, gradient.vector)]
            indices, values = _with_marks(indices, values, unused)
        for shard in node.shards:
            taken_at = gradient.versions[shard.index]
            shard_indices, shard_values = part_of(indices, values, shard.span)
            if model := timed_model(node):
                # The simulator times a larger model. Declare that model's push, at this density.
                shard_size = shard.span.stop - shard.span.start
                timed_size = model.elements(shard_size)
                entries = len(shard_indices) * timed_size // shard_size
                model.declare(shard_indices, entries * index_bytes(timed_size))
                model.declare(shard_values, entries * model.itemsize)
            node.send(shard.server, SparsePush(shard_indices, shard_values, taken_at))
        await pull_parameters(node)
