"""Workers that span several ranks. The ranks that hold matching shards run the method."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from torch._C._distributed_c10d import PrefixStore
from torch.optim import Optimizer

from ....core.method import Method
from ....tensors.flat_optimizer import ELEMENTWISE
from ...launch.rendezvous import Rendezvous
from .inner_optimizer import members

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


def require_shardable(method: Method, optimizer: Optimizer) -> None:
    """Raise ValueError if running on each shard separately would change the result."""
    if method.needs_whole_vector:
        raise ValueError(
            f"{type(method).__name__} needs the whole parameter vector, but the model is sharded; "
            "use a method without compression, such as AllReduceSGD or DiLoCo"
        )
    for member in members(optimizer):
        if not getattr(member, "elementwise", isinstance(member, ELEMENTWISE)):
            raise ValueError(
                f"optimizer {type(member).__name__} may need whole tensors, but the model is "
                "sharded; use one such as AdamW, or set optimizer.elementwise = True if it updates "
                "each element independently"
            )


def shard_group(
    job: Rendezvous, across: DeviceMesh | None, within: DeviceMesh | None
) -> tuple[Rendezvous, int]:
    """Return the job of the ranks that hold this rank's shard, and the shard's index.

    Args:
        across: The one-dimensional mesh of those ranks. Inferred from `within` if None.
        within: The mesh over which this worker's model is distributed.
    """
    worker = [job.rank] if within is None else _ranks(within)
    if across is None:
        workers = _distinct(job, "worker mesh", worker)
        if len({len(ranks) for ranks in workers}) > 1:
            raise ValueError(f"all workers must have equally many ranks, got {workers}")
        peers = [ranks[worker.index(job.rank)] for ranks in workers]
    else:
        from torch.distributed.device_mesh import DeviceMesh

        if not isinstance(across, DeviceMesh) or across.ndim != 1:  # pyright: ignore[reportUnnecessaryIsInstance]
            raise ValueError(
                f"mesh is {across!r}; pass the one-dimensional DeviceMesh across workers, such as "
                'mesh["worker"]'
            )
        peers = _ranks(across)
        if set(peers) & set(worker) != {job.rank}:
            raise ValueError(
                f"mesh has ranks {peers}, but must have exactly one of this worker's ranks "
                f"{worker}; pass the mesh dimension that the model is not sharded over"
            )
    shard = _distinct(job, "shard group", peers).index(tuple(peers))
    store = PrefixStore(f"shard-{shard}", job.store)
    return Rendezvous(rank=peers.index(job.rank), size=len(peers), store=store), shard


def _ranks(mesh: DeviceMesh) -> list[int]:
    return mesh.mesh.flatten().tolist()


def _distinct(job: Rendezvous, key: str, own: list[int]) -> list[tuple[int, ...]]:
    return sorted({tuple(json.loads(text)) for text in job.exchange(key, json.dumps(own)).values()})
