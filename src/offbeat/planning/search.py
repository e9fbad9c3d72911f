"""Find the mildest settings of Streaming DiLoCo that reach a target utilization.

Milder settings have fewer local steps and less compression. Each pair of the two is a stage. For
each stage, a formula chooses the fragments and overlap with the least stall, which is the time per
step that workers wait for transfers. A simulation then confirms the result.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator
from itertools import product

import torch

from ..cluster import Cluster
from ..cluster.speeds import batch_shares, worker_seconds
from ..collectives import ALGORITHMS
from ..compression import E3M0, Compressor, Half, Identity
from ..compression.timed import compressed_bytes
from ..core.method import Method
from ..engine.clock import SECOND
from ..methods import StreamingDiLoCo
from ..methods.elastic import min_workers_of
from ..simulator.network import network_of
from ..simulator.timing.sizes import transformer_shapes
from .clusters import parameter_count
from .deployment import deploy, model_dtype
from .links import longest_latency
from .prediction import Prediction
from .results import TIE_FRACTION

STAGES: tuple[tuple[int, Compressor], ...] = (
    (16, Identity()),
    *product((30, 60, 100), (Identity(), Half())),
    *product((30, 60, 100), (E3M0(),)),
    *product((200, 300, 500), (Identity(), Half(), E3M0())),
)
"""Local steps and compressor, mildest first. DiLoCo uses 500 steps, and Streaming DiLoCo 30 or 100
with 4 bits."""
MAX_OVERLAP = 5
MAX_FRAGMENTS = 36
"""Both limits follow Streaming DiLoCo (Douillard et al., 2025)."""
MAX_QUANTIZING_WORKERS = 64
"""The most workers for which quantization is tried. More exchange too many chunks to simulate."""
HEADROOM = 1.5
"""The overlap is chosen to hide transfers that take this many times as long as predicted."""


def search(
    cluster: Cluster,
    goal: float,
    min_workers: int | None,
    fits: Callable[[Method], bool],
    predict: Callable[[Method], Prediction],
) -> Method:
    """Return the first stage that reaches `goal`, or else the first that ties with the fastest.

    Args:
        goal: The target utilization.
        fits: Returns whether a method fits in GPU memory.
    """
    pairs = zip(worker_seconds(cluster), batch_shares(cluster), strict=True)
    compute_seconds = max(seconds * share for seconds, share in pairs) + cluster.optimizer_seconds
    tried: list[tuple[Method, float]] = []
    # Values of `local_steps` at which overlap hides the transfers, so compression gains nothing.
    sufficient_local_steps: set[int] = set()
    for method, stall, is_hidden in _stages(cluster, compute_seconds, min_workers):
        if method.local_steps in sufficient_local_steps or not fits(method):
            continue
        seconds = compute_seconds + stall
        if compute_seconds / seconds >= goal:  # Only promising stages are simulated.
            prediction = predict(method)
            if prediction.utilization >= goal:
                return method
            seconds = prediction.step_seconds
        tried.append((method, seconds))
        if is_hidden:
            sufficient_local_steps.add(method.local_steps)
    if not tried:
        raise ValueError("no setting fits in GPU memory")
    limit = (1 + TIE_FRACTION) * min(seconds for _, seconds in tried)
    return next(method for method, seconds in tried if seconds <= limit)


def _stages(
    cluster: Cluster, compute_seconds: float, min_workers: int | None
) -> Iterator[tuple[StreamingDiLoCo, float, bool]]:
    """Yield each stage's best method, its stall, and whether slower transfers stay hidden."""
    size = parameter_count(cluster)
    largest_tensor = max(map(math.prod, cluster.shapes or transformer_shapes(size)))
    max_fragments = min(MAX_FRAGMENTS, size // largest_tensor)  # Fragments hold whole tensors.

    @functools.cache
    def fragment_seconds(fragments: int, compressor: Compressor) -> float:
        method = StreamingDiLoCo(
            fragments=fragments, compressor=compressor, min_workers=min_workers
        )
        deployment = deploy(method, cluster)
        seconds = _transfer_seconds(deployment.timed(), size // fragments, compressor)
        # With `min_workers`, committing each all-reduce takes one more round trip.
        round_trips = 0 if min_workers_of(deployment.method) is None else 1
        return seconds + round_trips * 2 * longest_latency(cluster)

    def stall(method: StreamingDiLoCo, slowdown: float = 1) -> float:
        seconds = slowdown * fragment_seconds(method.fragments, method.compressor)
        wait_per_fragment = max(0, seconds - method.overlap * compute_seconds)
        return wait_per_fragment * method.fragments / method.local_steps

    for steps, compressor in STAGES:
        if compressor.quantizes and cluster.workers > MAX_QUANTIZING_WORKERS:
            continue
        candidates = (
            StreamingDiLoCo(
                local_steps=steps,
                fragments=fragments,
                overlap=overlap,
                compressor=compressor,
                reduce_scatter=compressor.quantizes,
                min_workers=min_workers,
            )
            for overlap in range(1, MAX_OVERLAP + 1)
            for fragments in range(max_fragments, 0, -1)  # Smaller fragments need less memory.
            if steps % fragments == 0 and overlap < steps // fragments
        )
        best = min(candidates, key=lambda method: (stall(method), stall(method, HEADROOM)))
        yield best, stall(best), not stall(best, slowdown=HEADROOM)


def _transfer_seconds(cluster: Cluster, size: int, compressor: Compressor) -> float:
    """Return the time to average one fragment of `size` elements on idle links."""
    nbytes = sum(compressed_bytes(compressor, size, 1, model_dtype(cluster).itemsize) or ())
    # A compressed reduce-scatter passes the same messages as the "shared" all-reduce.
    algorithm = ALGORITHMS["shared" if compressor.quantizes else "ring"]
    hosts = range(cluster.workers)
    example = torch.empty(1, dtype=torch.uint8).expand(nbytes)  # Has the size without the memory.
    start_times = [0] * len(hosts)
    price = algorithm.price(network_of(cluster, len(hosts)), hosts, start_times, example)
    return max(price.finished) / SECOND
