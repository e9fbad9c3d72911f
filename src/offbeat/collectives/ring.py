"""Ring all-reduce: 2(n-1) steps, each of which passes a chunk of 1/n to the next member."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ..core.node import Node
from ..core.suspensions import Group
from ..tensors.vectors import new_vector
from .algorithm import Algorithm, Chunk, CollectiveCost, LinkModel, Tag, message_size


def chunk_bounds(size: int, parts: int) -> list[int]:
    """Return the chunk boundaries. The first `size % parts` chunks have one extra element."""
    base, rest = divmod(size, parts)
    return [part * base + min(part, rest) for part in range(parts + 1)]


async def ring_all_reduce(node: Node, x: Tensor, group: Group, tag: Tag = (0, 0)) -> Tensor:
    """Return the group mean of `x` (any shape): n-1 reduce-scatter, then n-1 all-gather steps.

    Each step passes d/n elements to the next member, so each member sends 2(n-1)/n times d
    (Patarasuk and Yuan 2009, "Bandwidth optimal all-reduce algorithms"). Chunk i is summed in ring
    order starting at member i, so the result is bitwise identical across members and runtimes.
    """
    n = len(group)
    values = x.detach().reshape(-1)
    if n == 1:
        return values.clone().view(x.shape)
    index = group.index(node.rank)
    following, preceding = group[(index + 1) % n], group[index - 1]
    chunks = [values[start:end] for start, end in pairwise(chunk_bounds(values.numel(), n))]
    outgoing = chunks[index]
    for step in range(n - 1):  # Reduce-scatter: add to each partial sum and pass it on.
        node.send(following, Chunk(outgoing, *tag))
        _, received = await node.recv(Chunk, source=preceding, tag=tag)
        local_chunk = chunks[(index - step - 1) % n]
        outgoing = torch.add(received.values, local_chunk, out=node.runtime.buffer(local_chunk))
    outgoing.div_(n)
    chunks[(index + 1) % n] = outgoing
    for step in range(n - 1):  # All-gather: pass the averaged chunks on.
        node.send(following, Chunk(outgoing, *tag))
        _, received = await node.recv(Chunk, source=preceding, tag=tag)
        chunks[(index - step) % n] = outgoing = received.values
    return torch.cat(chunks).view(x.shape)


def ring_mean(values: Sequence[Tensor]) -> Tensor:
    """Compute a result bitwise identical to `ring_all_reduce` from the inputs in group order."""
    n = len(values)
    d = values[0].numel()
    result = new_vector(values[0], d)
    # NumPy adds identically, at a fraction of the cost per call.
    uses_numpy = result.is_cpu and result.dtype in (torch.float32, torch.float64)
    terms: list[Any] = [
        (value.numpy(force=True) if uses_numpy else value.detach()).reshape(-1) for value in values
    ]
    total: Any = result.numpy() if uses_numpy else result
    chunks = list(pairwise(chunk_bounds(d, n)))
    with np.errstate(all="ignore"):
        # The sum of chunk i starts at member i. The first loop adds the members after i, and the
        # second wraps around to those before i.
        for term, (start, end) in zip(terms, chunks, strict=True):
            total[:start] += term[:start]
            total[start:end] = term[start:end]
        for term, (_, end) in zip(terms, chunks, strict=True):
            total[end:] += term[end:]
    if n > 1:
        result.div_(n)
    return result.view(values[0].shape)


def ring_price(
    links: LinkModel, hosts: Sequence[int], start_times: Sequence[int], values: Tensor
) -> CollectiveCost:
    """Model the timing of `ring_all_reduce`, as described at `Algorithm.price`."""
    n = len(hosts)
    bounds = chunk_bounds(values.numel(), n)
    header, itemsize = message_size(values, 0), values.element_size()
    sizes = [header + itemsize * (end - start) for start, end in pairwise(bounds)]
    finished = links.ring(hosts, start_times, sizes, rounds=2 * (n - 1))
    # Member i sends all chunks except i + 1 in the reduce-scatter, and except i + 2 in the
    # all-gather.
    total = sum(sizes)
    sent = [2 * total - sizes[(i + 1) % n] - sizes[(i + 2) % n] for i in range(n)]
    following = [(i + 1) % n for i in range(n)]
    return CollectiveCost(finished=finished.tolist(), sent=sent, first_to=following)


def ring_seconds(n: int, size: float, latency: float, bandwidth: float) -> float:
    return 2 * (n - 1) * (size / n / bandwidth + latency)


RING = Algorithm(
    run=ring_all_reduce,
    mean=ring_mean,
    price=ring_price,
    seconds=ring_seconds,
)
