"""Write the notes of `offbeat plan`, which state what it assumes beyond the user's settings.

Each `Row` is one method's line of the plan's table. Its `deployment` has a copy of the cluster that
is adjusted for that method, for example with another dtype.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ..cluster import Cluster
from ..methods import DESLOC
from ..methods.capabilities import never_blocks, runs_in_script
from ..methods.elastic import min_workers_of
from ..methods.outer_compression import OuterCompression
from .clusters import has_jitter, last_fault_seconds, lowest_bandwidth
from .deployment import compresses, is_baseline, model_dtype
from .dry_run import assumed_states
from .links import BACKEND_CONNECTIONS, longest_latency, window_rate
from .results import Row
from .search import MAX_QUANTIZING_WORKERS


def assumptions(cluster: Cluster, rows: Sequence[Row]) -> Iterator[str]:
    """Yield the notes that apply to this cluster and these methods."""
    if cluster.network != "measured":
        kind, other = ("RDMA", "tcp") if cluster.network == "rdma" else ("TCP", "rdma")
        yield (
            f"Links use {kind} and reach less than their nominal bandwidth; otherwise set "
            f"cluster.network to {other} or measured."
        )
    if not has_jitter(cluster):
        yield "Step times have no jitter. `offbeat calibrate` measures yours."
    if len(cluster.sites) > 2:
        yield (
            "Each pair of sites has its own backbone. If the sites are machines with one link "
            "each, give the number of machines and of GPUs per machine instead."
        )
    if cluster.workers > MAX_QUANTIZING_WORKERS and any(row.is_tuned for row in rows):
        yield f"The search tries compression only on up to {MAX_QUANTIZING_WORKERS} machines."
    if balanced := [row.deployment.cluster for row in rows if row.prediction.is_balanced]:
        yield (
            "Balanced batches assume a loss that is a mean over samples, a time proportional to "
            f"the batch size, and {balanced[0].timed_batch_size} samples per GPU; set yours with "
            "cluster.timed_batch_size."
        )
    if any(row.is_tuned for row in rows):
        yield (
            "The tuned method's outer settings are a starting point: they come from another "
            "model, so tune outer_lr and outer_momentum for yours."
        )
    has_faults = bool(cluster.faults or cluster.outages)
    if has_faults:
        yield (
            f"The table averages over the fault schedule, which ends at "
            f"{last_fault_seconds(cluster):g} s; absent workers count as idle. Suggestions, the "
            "winner map and the rows with fewer machines assume no faults."
        )
    # State each method's note once, after the names of all the methods that it applies to.
    methods_by_note: dict[str, list[str]] = {}
    for row in rows:
        for note in _method_notes(row, cluster, has_faults):
            methods_by_note.setdefault(note, []).append(row.title)
    for note, names in methods_by_note.items():
        others = [row.title for row in rows if row.title not in names]
        if len(names) > max(2, len(others)):  # Name the exceptions if that is shorter.
            names = [f"All but {', '.join(others)}" if others else "All methods"]
        yield f"{', '.join(names)}: {note}."


def _method_notes(row: Row, cluster: Cluster, has_faults: bool) -> Iterator[str]:
    """Yield the notes that apply to one method."""
    method, deployed, prediction = row.deployment.method, row.deployment.cluster, row.prediction
    yield from prediction.notes
    if deployed.backward:
        yield f"communication overlaps with backward, which is {deployed.backward:.0%} of a step"
    elif is_baseline(method):
        yield "communication does not overlap with backward"
    if cluster.workers > 1 and not prediction.bytes_per_step:
        yield "workers sent nothing in the simulated steps"
    if has_faults and last_fault_seconds(cluster) < 16 * prediction.step_seconds:
        yield "the fault schedule spans fewer than 16 steps, so the average is rough"
    if (min_workers := min_workers_of(method)) is not None:
        yield f"planned with min_workers={min_workers}"
    if model_dtype(deployed) != model_dtype(cluster):
        yield f"parameters are averaged and sent in {deployed.dtype}, not {cluster.dtype}"
    if never_blocks(method):
        yield "workers average less often on slow links, which costs accuracy if the data is skewed"
    if isinstance(method, DESLOC):
        yield f"the optimizer is assumed to have the states {', '.join(assumed_states(method))}"
    if compresses(method) and not (cluster.compress_seconds or cluster.decompress_seconds):
        yield "compression is timed for a GPU; set cluster.compress_seconds for yours"
    if (
        isinstance(method, OuterCompression)
        and method.reduce_scatter is False
        and method.compressor.quantizes
        and cluster.workers > 2
    ):
        yield f"reduce_scatter=True would send {cluster.workers / 2:g} times less"
    if row.deployment.on_backend and cluster.network == "tcp":
        if window_rate(longest_latency(cluster), BACKEND_CONNECTIONS) < lowest_bandwidth(cluster):
            yield "NCCL is limited by Linux's default TCP window on links this long"
    elif cluster.network == "rdma" and not row.deployment.on_backend:
        yield "messages go over offbeat's TCP transport, which cannot use RDMA"
    if row.deployment.sharding:
        where = "within each machine" if row.deployment.sharding == "machine" else "over all GPUs"
        yield f"sharded with FSDP {where}, to fit in memory"
    if row.deployment.offload_outer:
        yield "the outer state stays in host memory, which is assumed to take no time"
    if not runs_in_script(method):
        yield "runs with offbeat.run, not with distribute()"
    elif method.colocate:
        yield "each server shares a worker's link and memory, as in distribute()"
    elif method.server_count:
        yield "distribute() runs the server in worker 0, which is timed as a remote worker here"
    if row.deployment.shares_batches and runs_in_script(method):
        yield (
            "faster workers take more steps, which needs --share-batches or optimizer.share(); "
            "with equal step counts, see slowest_step_seconds in plan.csv"
        )
