"""Collectives built on point-to-point messages, so that they work in every runtime.

Start with `ring.py`.
"""

from __future__ import annotations

import torch

from .algorithm import Algorithm as Algorithm
from .algorithm import Chunk as Chunk
from .compressed import CompressedVector as CompressedVector
from .compressed import compressed_mean as compressed_mean
from .compressed import scattered_mean as scattered_mean
from .compressed import sparse_mean as sparse_mean
from .direct import DIRECT
from .exchange import exchange as exchange
from .ring import RING
from .ring import chunk_bounds as chunk_bounds
from .ring import ring_all_reduce as ring_all_reduce
from .ring import ring_mean as ring_mean
from .server import SERVER
from .sharded import sharded_step as sharded_step
from .shared import SHARED as SHARED
from .shared import is_unchunked as is_unchunked
from .shared import shared_all_reduce as shared_all_reduce
from .tree import TREE
from .whole_ring import WHOLE_RING

ALGORITHMS: dict[str, Algorithm] = {
    "ring": RING,
    "whole-ring": WHOLE_RING,
    "direct": DIRECT,
    "tree": TREE,
    "server": SERVER,
    "shared": SHARED,
    "gloo": SHARED,
    "nccl": SHARED,
}
"""All-reduce algorithms, keyed by the value of `Cluster.all_reduce`.

For large vectors, Gloo and NCCL use the same message sizes and counts as `SHARED`.
"""
BACKENDS = {"gloo": "cpu", "nccl": "cuda"}
"""The `torch.distributed` backends and the device type that each supports."""


def algorithm_for(name: str, on_one_machine: bool) -> Algorithm:
    """Select the algorithm for a real run."""
    # On one machine, `SHARED` is faster than the ring and gives a bitwise identical result.
    return SHARED if name == "ring" and on_one_machine else ALGORITHMS[name]


def require_backend_supports_device(all_reduce: str, device: str | torch.device) -> None:
    """Raise ValueError if the backend does not support the device."""
    device_type = torch.device(device).type
    if all_reduce in BACKENDS and BACKENDS[all_reduce] != device_type:
        alternative = next((name for name in BACKENDS if BACKENDS[name] == device_type), "ring")
        raise ValueError(
            f"all_reduce {all_reduce} requires {BACKENDS[all_reduce]} tensors, but the parameters "
            f"are on {device}; use {alternative}"
        )


def cost(algorithm: str, nodes: int, size: float, latency: float, bandwidth: float) -> float:
    """Return the time in seconds to all-reduce `size` bytes when all `nodes` start together.

    `latency` is in seconds. `bandwidth` is in bytes per second, per link and direction. The result
    is a closed form; for `tree` it is exact for powers of two and an upper bound otherwise.

    Raises:
        ValueError: If the algorithm is unknown.
    """
    if algorithm not in ALGORITHMS:
        raise ValueError(
            f"unknown all-reduce algorithm {algorithm!r:.200}; choose from {', '.join(ALGORITHMS)}"
        )
    return ALGORITHMS[algorithm].seconds(nodes, size, latency, bandwidth)
