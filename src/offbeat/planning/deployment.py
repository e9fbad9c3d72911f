"""How `distribute` runs a method: the settings to simulate, and the code that selects them.

The planner simulates `Deployment.timed()`, and prints `Deployment.code` and `Deployment.command`.
All three come from one object, so that the printed job is the one that was predicted.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any, Literal

import torch

from ..cluster import Cluster
from ..cluster.description import DDP_BUCKET_BYTES
from ..cluster.speeds import mean_seconds
from ..collectives import BACKENDS
from ..collectives.bucketed import BUCKETS_IN_FLIGHT, LARGE_MODEL_BYTES, bucket_count
from ..compression import Compressor, Identity
from ..core.method import Method, ServerMethod
from ..methods import AllReduceSGD, DeMo, LocalSGD, PowerSGD, SparseLoCo, StreamingDiLoCo
from ..methods.capabilities import allows_backend, backend_operation, is_built_in, runs_in_script
from ..methods.elastic import min_workers_of, supports_min_workers
from ..system.shell import quote
from ..util.labels import label
from . import links
from .clusters import has_jitter, parameter_count, scale_bandwidth, scale_latency
from .dry_run import settings_of
from .source import arguments_of, source_of

SYNC_OVERHEAD = 0.06
"""The share of a step that all-reduce SGD loses to bucket copies and to waiting for other GPUs."""
CODING_SECONDS = 1e-10
"""The time to compress or decompress one element: 100 bytes of GPU memory traffic at 1 TB/s."""


@dataclass(frozen=True)
class Deployment:
    """A method on a cluster of machines, as `distribute` runs it.

    Args:
        cluster: The cluster with its nominal links; `timed()` returns what is simulated.
        gpus: The number of GPUs per machine. Together they form one worker.
        sharding: Whether FSDP shards the model within each "machine", or over "all" GPUs.
        offload_outer: Whether the outer state stays in host memory.
        shares_batches: Whether the prediction assumes that fast workers take more batches.
    """

    method: Method
    cluster: Cluster
    gpus: int = 1
    sharding: Literal["machine", "all"] | None = None
    offload_outer: bool = False
    shares_batches: bool = False

    @property
    def keeps(self) -> str | None:
        """The wrapper, "DDP" or "FSDP", that the user can keep instead of offbeat, or None."""
        if not _can_overlap(self.method):
            return None
        return "FSDP" if self.sharding else "DDP"

    @property
    def can_balance(self) -> bool:
        """Whether the job could divide each step's samples by the speeds of its ranks."""
        has_fixed_ranks = self.method.synchronous and min_workers_of(self.method) is None
        return has_fixed_ranks and runs_in_script(self.method) and self.sharding is None

    @property
    def _all_reduce(self) -> str | None:
        """The `all_reduce` argument of `distribute`, or None for its default.

        The cluster's own default, "ring", counts as no choice. It is passed on only for links with
        high latency, where it selects offbeat's transport, because NCCL cannot saturate them.
        """
        if self.cluster.all_reduce != "ring":
            return self.cluster.all_reduce
        has_high_latency = links.longest_latency(self.cluster) > links.WIDE_AREA_LATENCY
        is_ddp = self.keeps and not self.cluster.sites  # NCCL is not modelled across sites.
        has_backend = allows_backend(self.method, tolerate_failures=_has_failures(self.cluster))
        return "ring" if has_high_latency and has_backend and not is_ddp else None

    @property
    def on_backend(self) -> bool:
        """Whether NCCL or Gloo carries the method's traffic, instead of offbeat's transport."""
        if not backend_operation(self.method, tolerate_failures=_has_failures(self.cluster)):
            return False
        if self._all_reduce is not None:
            return self._all_reduce in BACKENDS
        return self.cluster.network != "measured"  # A measured cluster may have only CPUs.

    def timed(self, caution: float = 1) -> Cluster:
        """Return the cluster to simulate, with achieved bandwidths, overheads and buckets.

        Args:
            caution: 1 gives the expected cluster. 2 doubles the estimated overheads and halves the
                bandwidths. 0 adds no overheads and keeps the nominal bandwidths.
        """
        method, cluster = self.method, self.cluster
        size = parameter_count(cluster)
        if compresses(method) and not (cluster.compress_seconds or cluster.decompress_seconds):
            seconds = caution * CODING_SECONDS * size
            cluster = replace(cluster, compress_seconds=seconds, decompress_seconds=seconds)
        if caution and cluster.network != "measured":
            per_site = math.ceil(cluster.workers / max(2, len(cluster.sites)))
            # A ring has one pair of workers on a backbone. Other methods may have a whole site.
            crossing = 1 if _reduces_vectors(method) else per_site
            cluster = links.with_achieved_bandwidths(
                cluster, on_backend=self.on_backend, crossing=crossing
            )
            cluster = scale_bandwidth(cluster, 1 / caution)
            if is_baseline(method) and not (has_jitter(cluster) or cluster.average_seconds):
                seconds = caution * SYNC_OVERHEAD * mean_seconds(cluster.compute)
                cluster = replace(cluster, average_seconds=seconds)
        if self.sharding == "all":
            # FSDP's two all-gathers and one reduce-scatter send 1.5 times an all-reduce's bytes.
            cluster = replace(cluster, parameters=size * 3 // 2, shapes=())
        return scale_latency(cluster, self._latency_factor())

    def _latency_factor(self) -> float:
        """Return the factor on the latency that accounts for splitting an all-reduce into buckets.

        offbeat's transport pays the latency once per bucket, but the simulator pays it only once
        per all-reduce.
        """
        method, cluster = self.method, self.cluster
        if self.on_backend or not _reduces_vectors(method):
            return 1
        nbytes = parameter_count(cluster) * model_dtype(cluster).itemsize
        is_elastic = min_workers_of(method) is not None
        if is_elastic or not cluster.backward:  # Without overlap, buckets are reduced in turn.
            if nbytes < LARGE_MODEL_BYTES:  # A small model is not split.
                return 1
            fragment_bytes = nbytes // getattr(method, "fragments", 1)
            streams = links.connection_count(2 * links.longest_latency(cluster))
            buckets = bucket_count(fragment_bytes, cluster.workers, streams)
            # With `min_workers`, one more all-reduce agrees on the bucket size. The simulated
            # all-reduce also includes two hops to commit its result, which no bucket repeats.
            return 1 + buckets * (1 - 1 / cluster.workers) if is_elastic else buckets
        if cluster.bucket_size == "auto":
            return 1
        # During backward, several gradient buckets are in flight at once and share the wait.
        bucket_bytes = min(nbytes, cluster.bucket_size or DDP_BUCKET_BYTES)
        return bucket_count(bucket_bytes, cluster.workers) / min(
            BUCKETS_IN_FLIGHT, nbytes // bucket_bytes
        )

    @property
    def options(self) -> dict[str, Any]:
        """The keyword arguments of `distribute` that the prediction assumes."""
        options: dict[str, Any] = {"method": self.method}
        if self.keeps:
            options["sync_gradients"] = bool(self.cluster.backward)
        elif self.gpus > 1:
            options["ranks_per_worker"] = self.gpus
        if self._all_reduce is not None:
            options["all_reduce"] = self._all_reduce
        if self.offload_outer:
            options["offload_outer"] = True
        if self.on_backend and self.method.survives_loss:
            options["tolerate_failures"] = False
        return options

    @property
    def code(self) -> str:
        """Python source: any imports besides `offbeat`, then the lines that start training."""
        imports: set[str] = set()
        lines = self._sharding_code(imports)
        if not runs_in_script(self.method):
            cluster = Cluster(workers=self.cluster.workers, all_reduce=self.cluster.all_reduce)
            method = source_of(self.method, imports)
            lines.append(f"offbeat.run({method}, problem, cluster={source_of(cluster, imports)})")
        elif self.keeps != "FSDP":
            arguments = arguments_of(self.options, imports)
            lines.append(f"with offbeat.distribute(model, optimizer, {arguments}) as optimizer:")
            if self.shares_batches:
                lines.append("    for batch in optimizer.share(loader):")
            if self.cluster.balance_batches:
                lines.append("    for batch in optimizer.balance(loader):")
        return "\n".join([*sorted(imports), *lines])

    def _sharding_code(self, imports: set[str]) -> list[str]:
        if self.sharding is None:
            return []
        imports.add("from torch.distributed.fsdp import fully_shard")
        advice = "# Shard each layer likewise first, and create the optimizer afterwards."
        if self.sharding == "all":
            return [advice, "fully_shard(model)"]
        imports.add("from torch.distributed.device_mesh import init_device_mesh")
        shape = self.cluster.workers, self.gpus
        return [
            f'mesh = init_device_mesh("cuda", {shape}, mesh_dim_names=("worker", "shard"))',
            advice,
            "fully_shard(model, mesh=mesh)"
            if self.keeps
            else 'fully_shard(model, mesh=mesh["shard"])',
        ]

    @property
    def is_launchable(self) -> bool:
        """Whether `offbeat launch` can run this with an unchanged DDP or FSDP2 script."""
        return min_workers_of(self.method) is None and _has_command_line_name(self.method)

    @property
    def command(self) -> str | None:
        """The shell command for each machine, or None if no new command is needed.

        `offbeat launch` runs an unchanged script. If the command is torchrun, the script must
        contain `code`.
        """
        balances = self.cluster.balance_batches
        if (self.keeps and not balances) or not runs_in_script(self.method):
            return None
        machines, ranks = self.cluster.workers, f"--nproc-per-node {self.gpus}"
        if min_workers_of(self.method) is not None:
            job = f'OFFBEAT_STORE="$STORE" OFFBEAT_WORKER="$NODE_RANK" OFFBEAT_WORKERS={machines}'
            return f"{job} torchrun --standalone {ranks} --max-restarts 100 train.py"
        job = f'--nnodes {machines} {ranks} --node-rank "$NODE_RANK" --master-addr "$MASTER_ADDR"'
        if not self.is_launchable:
            return f"torchrun {job} train.py"
        words = ["offbeat launch", job]
        if balances:
            words.append("--balance-batches")
        if self.keeps:
            return " ".join([*words, "train.py"])
        options = self.options
        options.pop("tolerate_failures", None)  # `launch` always passes False.
        for name, value in options.items():
            words.append(f"--{name.replace('_', '-')}")
            if value is not True:
                words.append(quote(label(value)))
        if self.shares_batches:
            words.append("--share-batches")
        return " ".join([*words, "--save-consensus consensus.pt --out runs/train train.py"])

    @property
    def script_method(self) -> str | None:
        """The method as an argument of `offbeat compare --script`, or None if it is unsupported."""
        method = self.method
        if not (_has_command_line_name(method) and runs_in_script(method)):
            return None
        is_elastic = min_workers_of(method) is not None
        return quote(label(replace(method, min_workers=None) if is_elastic else method))


def deploy(method: Method, cluster: Cluster, gpus: int = 1) -> Deployment:
    """Adapt the method and the cluster to how `distribute` would run them."""
    if _has_failures(cluster) and supports_min_workers(method) and min_workers_of(method) is None:
        method = replace(method, min_workers=1)
    if isinstance(method, ServerMethod) and runs_in_script(method):
        if method.colocated or method.synchronous or method.keeps_pace or method.servers > 1:
            method = replace(method, colocated=True)
        else:
            # Give the server its own link. Otherwise worker 0 would reach the server for free, and
            # take so many steps that it inflates the throughput.
            cluster = _with_server_beside_worker(cluster)
    if not _can_overlap(method):
        cluster = replace(cluster, backward=0.0)
    sent_dtype = method.vector_dtype(model_dtype(cluster))
    return Deployment(method, replace(cluster, dtype=str(sent_dtype).removeprefix("torch.")), gpus)


def _with_server_beside_worker(cluster: Cluster) -> Cluster:
    """Place the single server at worker 0's site, with the same link settings as worker 0."""
    server = cluster.workers
    without_server = ((site, tuple(n for n in site.nodes if n != server)) for site in cluster.sites)
    sites = tuple(
        replace(site, nodes=(*nodes, server) if 0 in nodes else nodes)
        for site, nodes in without_server
        if nodes
    )
    access = {rank: link for rank, link in cluster.access.items() if rank != server}
    if 0 in access:
        access[server] = access[0]
    return replace(
        cluster, sites=sites, access=access, backbone=cluster.backbone if sites else None
    )


def model_dtype(cluster: Cluster) -> torch.dtype:
    return getattr(torch, cluster.dtype or "float32")


def is_baseline(method: Method) -> bool:
    """Return whether the method takes the same steps as `DistributedDataParallel`."""
    return type(method).step is AllReduceSGD.step


def _can_overlap(method: Method) -> bool:
    """Return whether the method's all-reduce can overlap with backward, as DDP's does."""
    return is_baseline(method) and min_workers_of(method) is None


def compresses(method: Method) -> bool:
    """Return whether the method, or a method or compressor in its settings, compresses messages."""
    parts = (method, *(value for _, value in settings_of(method)))
    kinds = Compressor | PowerSGD | DeMo | SparseLoCo
    return any(isinstance(p, kinds) and not isinstance(p, Identity) for p in parts)


def _reduces_vectors(method: Method) -> bool:
    """Return whether the method's traffic is all-reduces of the model or its fragments."""
    is_local = isinstance(method, LocalSGD | StreamingDiLoCo)
    return is_baseline(method) or (is_local and not compresses(method))


def _has_command_line_name(method: Method) -> bool:
    """Return whether the method and its settings, such as a topology, are all offbeat's own."""
    packages = {type(value).__module__.partition(".")[0] for _, value in settings_of(method)}
    return is_built_in(method) and packages <= {"offbeat", "builtins"}


def _has_failures(cluster: Cluster) -> bool:
    return any(fault.kind != "slow" for fault in cluster.faults)
