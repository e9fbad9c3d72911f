"""Divide the ranks of a job into workers, and check that this division is usable.

A worker is usually one rank. With `ranks_per_worker`, its ranks hold replicas of the model and only
the first runs the method (`split_into_workers`). If the model is sharded over a mesh, each rank
runs the method with the ranks that hold the same shard in the other workers (`shard_group`). With
`min_workers`, workers start separately, so the ranks of each one meet on their own
(`worker_rendezvous`). A `Rendezvous` is a group of ranks with a key-value store, through which they
find each other.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable
from typing import TYPE_CHECKING

from torch.distributed import PrefixStore, Store
from torch.optim import Optimizer

from ....core.method import Method
from ....tensors.flat_optimizer import ELEMENTWISE_OPTIMIZERS
from ....util.arguments import quoted
from ....util.notices import say
from ...rendezvous.rendezvous import Rendezvous
from ...rendezvous.torchrun import launched_rank_and_size, store_for_attempt, waiting_for
from ..model.inner_optimizer import unpack_combined
from ..options import Options

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


def with_worker_size(options: Options, mesh: DeviceMesh | None, launched: int | None) -> Options:
    """Check `ranks_per_worker`, and leave it set only if a worker's ranks hold replicas.

    Args:
        mesh: The mesh over which the model is sharded, if it is.
        launched: The number of ranks that this worker's own launcher has started, if it has one.
    """
    _, size = launched_rank_and_size()
    worker_size = options.ranks_per_worker or launched
    if launched is not None and worker_size != launched:
        raise ValueError(
            f"ranks_per_worker is {worker_size}, but with OFFBEAT_WORKER a worker consists of all "
            f"{launched} ranks of its launcher; pass {launched}"
        )
    if worker_size is not None and size > 1 and size % worker_size:
        raise ValueError(
            f"ranks_per_worker is {worker_size}; it must divide the world size, {size}"
        )
    if worker_size is not None and size > 1 and mesh is not None and mesh.size() != worker_size:
        raise ValueError(
            f"a worker has {worker_size} ranks, but the model is sharded over {mesh.size()}; pass "
            f"fully_shard a mesh of {worker_size} consecutive ranks"
        )
    is_replicated = mesh is None and options.mesh is None and size > 1
    return dataclasses.replace(options, ranks_per_worker=worker_size if is_replicated else None)


def report_single_worker(method: Method, *, is_sharded: bool) -> None:
    """Print a notice if the job has several ranks but only one worker."""
    rank, size = launched_rank_and_size()
    if rank == 0 and size > 1:
        advice = "shard within each machine only" if is_sharded else "lower ranks_per_worker"
        say(
            f"all {size} ranks form a single worker, so {type(method).__name__} has no peers and "
            f"saves no communication; for several workers, {advice}"
        )


def split_into_workers(job: Rendezvous, worker_size: int) -> tuple[Rendezvous, Rendezvous]:
    """Return the rendezvous of this worker's ranks, and that of all workers' first ranks."""
    values = set(job.exchange("ranks_per_worker", str(worker_size)).values())
    if len(values) > 1:
        raise ValueError(f"ranks_per_worker differs between ranks: {' and '.join(sorted(values))}")
    worker, rank = divmod(job.rank, worker_size)
    workers = job.size // worker_size
    return (
        Rendezvous(rank=rank, size=worker_size, store=PrefixStore(f"worker-{worker}", job.store)),
        Rendezvous(rank=worker, size=workers, store=PrefixStore("leaders", job.store)),
    )


@dataclasses.dataclass(frozen=True, kw_only=True)
class _KeepsStore(Rendezvous):
    connection: Store
    """The store that `store` wraps. A wrapper does not keep a store written in Python alive."""


def worker_rendezvous(
    connect: Callable[[str], Store], worker_size: int, timeout: float
) -> tuple[int, Rendezvous]:
    """Return this worker's index and the rendezvous of its ranks, in a store that outlives them."""
    job_rank, _ = launched_rank_and_size()
    worker, rank = divmod(job_rank, worker_size)
    with waiting_for(rank, f"the other ranks of worker {worker}"):
        connection = connect(f"offbeat/worker/{worker}")
        store = store_for_attempt(connection, rank, worker_size, timeout)
    return worker, _KeepsStore(rank=rank, size=worker_size, store=store, connection=connection)


def checked_mesh_size(mesh: DeviceMesh) -> int:
    """Return the mesh's size. Raise ValueError unless it is one of equal, consecutive groups."""
    ranks, (rank, size) = _mesh_ranks(mesh), launched_rank_and_size()
    first = mesh.get_rank() - rank % len(ranks)
    if size % len(ranks) or ranks != list(range(first, first + len(ranks))):
        raise ValueError(
            f"the model is sharded over ranks {ranks}, but min_workers needs workers of equally "
            "many consecutive ranks; shard over the last dimension of the mesh"
        )
    return len(ranks)


def require_shardable(method: Method, optimizer: Optimizer) -> None:
    """Raise ValueError if running on each shard separately would change the result."""
    if method.needs_whole_vector:
        raise ValueError(
            f"{type(method).__name__} needs the whole parameter vector, but the model is sharded; "
            "use a method without compression, such as AllReduceSGD or DiLoCo"
        )
    for member in unpack_combined(optimizer):
        if not getattr(member, "elementwise", isinstance(member, ELEMENTWISE_OPTIMIZERS)):
            raise ValueError(
                f"optimizer {type(member).__name__} may need whole tensors, but the model is "
                "sharded; use one such as AdamW, or set optimizer.elementwise = True if it updates "
                "each element independently"
            )


def shard_group(
    job: Rendezvous, across: DeviceMesh | None, within: DeviceMesh | None
) -> tuple[Rendezvous, int]:
    """Return the rendezvous of the ranks that hold this rank's shard, and the shard's index.

    Args:
        across: The one-dimensional mesh of those ranks. Inferred from `within` if None.
        within: The mesh over which this worker's model is distributed.
    """
    worker_ranks = [job.rank] if within is None else _mesh_ranks(within)
    if across is None:
        workers = _gather_distinct(job, "worker mesh", worker_ranks)
        if len({len(ranks) for ranks in workers}) > 1:
            raise ValueError(f"all workers must have equally many ranks, got {workers}")
        peers = [ranks[worker_ranks.index(job.rank)] for ranks in workers]
    else:
        from torch.distributed.device_mesh import DeviceMesh

        if not isinstance(across, DeviceMesh) or across.ndim != 1:  # pyright: ignore[reportUnnecessaryIsInstance]
            raise ValueError(
                f"mesh is {quoted(across)}; pass the one-dimensional DeviceMesh across workers, "
                'such as mesh["worker"]'
            )
        peers = _mesh_ranks(across)
        if set(peers) & set(worker_ranks) != {job.rank}:
            raise ValueError(
                f"mesh has ranks {peers}, but must have exactly one of this worker's ranks "
                f"{worker_ranks}; pass the mesh dimension that the model is not sharded over"
            )
    shard = _gather_distinct(job, "shard group", peers).index(tuple(peers))
    store = PrefixStore(f"shard-{shard}", job.store)
    return Rendezvous(rank=peers.index(job.rank), size=len(peers), store=store), shard


def _mesh_ranks(mesh: DeviceMesh) -> list[int]:
    return mesh.mesh.flatten().tolist()


def _gather_distinct(job: Rendezvous, key: str, ranks: list[int]) -> list[tuple[int, ...]]:
    """Gather every rank's list of ranks, and return the distinct lists in sorted order."""
    texts = job.exchange(key, json.dumps(ranks)).values()
    return sorted({tuple(json.loads(text)) for text in texts})
