"""The description of a cluster's machines and network.

The simulator derives all timing from a `Cluster`. By default, it times messages at the size of the
model that it trains. With `parameters` or `shapes`, it trains the same model but times the messages
as those of another, usually larger one: the *timed model*.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from numbers import Real
from typing import Literal, get_args

import numpy as np

from ..util.arguments import check_choices, quoted
from ..util.fields import OMIT_DEFAULT
from ..util.numeric import convert_numbers, without_tensor
from .checks import (
    require_bandwidth,
    require_fields,
    require_items,
    require_positive,
    require_seconds,
)
from .compute import TIME_PER_WORKER, ComputeTime, Lognormal, require_distribution
from .faults import Fault, check_fault_order, membership_faults
from .links import Access, Backbone, Outage, Site, check_sites_disjoint
from .units import (
    Count,
    Quantity,
    convert_fields,
    parse_bandwidth,
    parse_bytes,
    parse_count,
    parse_seconds,
)

AllReduce = Literal["ring", "whole-ring", "direct", "tree", "server", "shared", "gloo", "nccl"]
"""Algorithms available for `node.all_reduce`."""
ALL_REDUCES: tuple[AllReduce, ...] = get_args(AllReduce)
"""The names of the all-reduce algorithms."""
MAX_WORKERS = 1_000_000
"""Maximum number of workers; a cluster stores data per worker."""
DType = Literal["float64", "float32", "bfloat16", "float16"]
NetworkKind = Literal["tcp", "rdma", "measured"]
DDP_BUCKET_BYTES = 25 << 20
"""The default bucket size of `DistributedDataParallel`, in bytes."""
BACKWARD_SHARE = 2 / 3
"""The share of a gradient's time that backward takes, which is about twice that of forward."""
MAX_PARAMETERS = 10**13
WORK_FIELDS = (
    "optimizer_seconds",
    "average_seconds",
    "compress_seconds",
    "decompress_seconds",
    "transfer_seconds",
)
"""The fields of `Cluster` for the time that a worker spends on work other than gradients."""
_SECONDS_PER_MONTH = 30 * 24 * 3600
_COMPUTE_TIME_STREAM = 0x7157
"""An arbitrary part of the seed, which keeps compute times independent of other random draws."""


@dataclass(frozen=True, kw_only=True)
class Cluster:
    """A description of machines and their network. Workers are numbered first, then servers.

    Times, bandwidths and sizes also accept units, as in "50ms", "10Gbit/s", "25MiB" and "1.3B".

    Example:
        import offbeat
        # Worker 0 takes four times as long for a gradient as the others.
        cluster = offbeat.Cluster(workers=8, slow={0: 4.0}, latency="1ms", bandwidth="10Gbit/s")
        for method in (offbeat.methods.AllReduceSGD(), offbeat.methods.AsyncSGD()):
            run = offbeat.simulate(method, cluster=cluster, budget=offbeat.Budget(epochs=1))
            print(run.seconds, run.metrics[-1].accuracy)

    Args:
        workers: number of workers, including those that join late. Servers are additional nodes
            unless colocated.
        compute: distribution of the seconds per gradient on a worker of normal speed.
        computes: per-worker overrides of `compute`, by rank.
        slow: per-worker slowdown factors, by rank.
        latency: latency of every link, in seconds.
        bandwidth: egress and ingress bandwidth of every host, in bytes per second.
        access: per-node overrides of bandwidth and latency, by rank.
        sites: groups of nodes at one location. Unlisted nodes form one additional site.
        backbone: the link between sites; required with two or more sites.
        collectives: "priced" models a collective's timing analytically once all members have
            joined; "messages" simulates every message (same timing, slower to simulate).
        all_reduce: the all-reduce algorithm.
        server_work: server processing time, in seconds per byte received.
        faults: scheduled crashes, departures, joins and slowdowns.
        outages: scheduled network partitions.
        parameters: time messages as those of a model with this many parameters, such as 1.3B.
            Defaults to the size of `shapes`, or else of the trained model.
        dtype: time messages in this dtype. Defaults to that of the trained model.
        shapes: parameter shapes of the timed model. If `parameters` is also set, it takes
            precedence, and the five `*_seconds` costs scale from this size to that one.
        backward: fraction of a gradient's time spent in the backward pass. Gradient all-reduce
            overlaps with it in buckets, as in DDP; 0 disables overlap. Default: 2/3 for a timed
            model above 1 MiB, with priced collectives and equal links, and 0 otherwise. With
            "direct", "shared", "gloo" or "nccl", the default also needs `parameters` or `shapes`.
        bucket_size: bytes per gradient bucket, or "auto" for the fastest size of at least 25MiB,
            and one bucket in any step that it would slow. Default: 25MiB if `backward` is set, and
            "auto" otherwise.
        optimizer_seconds: time for an optimizer step on the whole model.
        average_seconds: time to add or copy one received model.
        compress_seconds: time to compress the whole model.
        decompress_seconds: time to decompress the whole model.
        transfer_seconds: time that a running gradient loses while its node sends one model and
            receives another.
        network: what `plan` assumes about the links, which simulations take as given. "tcp" and
            "rdma" mean nominal bandwidths, and "measured" achieved ones. Default: inferred.
        balance_batches: time each step as if its samples were divided in proportion to the
            workers' mean speeds, as by `offbeat launch --balance-batches`. Asynchronous methods
            keep equal batches.
        timed_batch_size: the samples per worker that `balance_batches` divides. Defaults to the
            problem's batch size.
    """

    workers: int = 16
    compute: ComputeTime = Lognormal()
    computes: dict[int, ComputeTime] = field(default_factory=dict[int, ComputeTime])
    slow: dict[int, float] = field(default_factory=dict[int, float])
    latency: Quantity = 1e-4
    bandwidth: Quantity = 125e6
    access: dict[int, Access] = field(default_factory=dict[int, Access])
    sites: tuple[Site, ...] = ()
    backbone: Backbone | None = None
    collectives: Literal["priced", "messages"] = "priced"
    all_reduce: AllReduce = "ring"
    server_work: Quantity = 0.0
    faults: tuple[Fault, ...] = ()
    outages: tuple[Outage, ...] = ()
    parameters: Count | None = field(default=None, metadata=OMIT_DEFAULT)
    dtype: DType | None = field(default=None, metadata=OMIT_DEFAULT)
    shapes: tuple[tuple[int, ...], ...] = field(default=(), metadata=OMIT_DEFAULT)
    backward: float | None = field(default=None, metadata=OMIT_DEFAULT)
    bucket_size: Count | None = field(default=None, metadata=OMIT_DEFAULT)
    optimizer_seconds: Quantity = field(default=0.0, metadata=OMIT_DEFAULT)
    average_seconds: Quantity = field(default=0.0, metadata=OMIT_DEFAULT)
    compress_seconds: Quantity = field(default=0.0, metadata=OMIT_DEFAULT)
    decompress_seconds: Quantity = field(default=0.0, metadata=OMIT_DEFAULT)
    transfer_seconds: Quantity = field(default=0.0, metadata=OMIT_DEFAULT)
    network: NetworkKind | None = field(default=None, metadata=OMIT_DEFAULT)
    balance_batches: bool = field(default=False, metadata=OMIT_DEFAULT)
    timed_batch_size: int | None = field(default=None, metadata=OMIT_DEFAULT)

    def __post_init__(self) -> None:
        convert_numbers(self, "cluster.")
        check_choices(self, "cluster.")
        convert_fields(self, "cluster.", parse_seconds, "latency", "server_work", *WORK_FIELDS)
        convert_fields(self, "cluster.", parse_bandwidth, "bandwidth")
        convert_fields(self, "cluster.", parse_count, "parameters")
        if self.bucket_size != "auto":
            convert_fields(self, "cluster.", parse_bytes, "bucket_size")
        object.__setattr__(self, "shapes", tuple(map(tuple, self.shapes)))
        self._check_nested_types()
        self._check_timing()
        if self.workers < 1:
            raise ValueError(f"cluster.workers is {self.workers}; it must be at least 1")
        if self.workers > MAX_WORKERS:
            raise ValueError(
                f"cluster.workers is {self.workers}; it must be at most {MAX_WORKERS:,}"
            )
        require_seconds("cluster.latency", self.latency)
        require_bandwidth("cluster.bandwidth", self.bandwidth)
        if not self.server_work >= 0 or not np.isfinite(self.server_work):
            raise ValueError(
                f"cluster.server_work is {self.server_work:g} s/byte; it must be finite and at "
                "least 0"
            )
        for rank, factor in self.slow.items():
            self._require_worker("slow", rank)
            require_positive(f"cluster.slow of worker {rank}", factor)
            if (number := without_tensor(factor)) is not factor:
                object.__setattr__(self, "slow", {**self.slow, rank: number})
        for rank in self.computes:
            self._require_worker("computes", rank)
        self._check_transfer_time()
        check_sites_disjoint(self.sites)
        self._require_backbone(self.workers)
        check_fault_order(self.faults)
        if all(self.begins_absent(rank) for rank in range(self.workers)):
            raise ValueError(
                "cluster.faults makes every worker join late; at least one must be present at "
                "the start"
            )

    def _check_nested_types(self) -> None:
        if not hasattr(self.slow, "items"):
            raise ValueError(
                f"cluster.slow is {quoted(self.slow)}; map each slow worker's rank to its factor, "
                "as in slow={0: 4.0}"
            )
        if not hasattr(self.access, "items"):
            raise ValueError(
                f"cluster.access is {quoted(self.access)}; map each rank to an Access, as in "
                "access={1: offbeat.cluster.Access(up='10Mbit/s')}"
            )
        for name in ("access", "computes", "slow"):
            if wrong := [key for key in getattr(self, name) if not isinstance(key, Real)]:
                raise ValueError(
                    f"cluster.{name} has {quoted(wrong[0])} in place of a rank; pass a dict with "
                    "integers as keys"
                )
        for rank, link in self.access.items():
            require_fields(f"cluster.access[{rank!r}]", link, Access)
        if self.backbone is not None:
            require_fields("cluster.backbone", self.backbone, Backbone)
        for name, cls in (("sites", Site), ("faults", Fault), ("outages", Outage)):
            require_items(f"cluster.{name}", getattr(self, name), cls)

    def _check_timing(self) -> None:
        """Validate the settings of the timed model, of gradient buckets and in `WORK_FIELDS`."""
        for name in WORK_FIELDS:
            require_seconds(f"cluster.{name}", getattr(self, name))
        if self.parameters is not None and not 1 <= self.parameters <= MAX_PARAMETERS:
            raise ValueError(f"cluster.parameters is {self.parameters}; it must be from 1 to 10T")
        for shape in self.shapes:
            if min(shape, default=0) < 0:
                raise ValueError(f"cluster.shapes contains {shape}; sizes must not be negative")
        size = sum(map(math.prod, self.shapes))
        if self.shapes and not 1 <= size <= MAX_PARAMETERS:
            raise ValueError(f"cluster.shapes has {size} parameters; it must have from 1 to 10T")
        if (batch_size := self.timed_batch_size) is not None and batch_size < 1:
            raise ValueError(f"cluster.timed_batch_size is {batch_size}; it must be at least 1")
        if self.backward is not None and not 0 <= self.backward <= 1:
            raise ValueError(
                f"cluster.backward is {self.backward:g}; it must be a fraction from 0 to 1, "
                "such as 0.67"
            )
        if self.bucket_size not in (None, "auto") and self.bucket_size < 1024:
            raise ValueError(
                f"cluster.bucket_size is {self.bucket_size} bytes; it must be at least 1KiB "
                "(DDP uses 25MiB)"
            )
        if self.timed and self.collectives == "messages":
            raise ValueError(
                "cluster.collectives is 'messages', which does not support "
                f"cluster.{self._timing_fields_in_use()[0]}; use 'priced'"
            )

    def _check_transfer_time(self) -> None:
        """Catch a bandwidth without its unit, which would overflow the simulator's clock."""
        size = self.parameters or sum(map(math.prod, self.shapes))
        rates = [rate for link in self.access.values() for rate in (link.up, link.down) if rate]
        slowest = min(
            self.bandwidth, self.backbone.bandwidth if self.backbone else math.inf, *rates
        )
        if size / slowest > _SECONDS_PER_MONTH:
            raise ValueError(
                f"sending {size:,} parameters at a bandwidth of {slowest:g} bytes/s takes months; "
                "give the bandwidth with a unit, such as 10Gbit/s"
            )

    def _timing_fields_in_use(self) -> list[str]:
        names = ("parameters", "dtype", "shapes", "backward", *WORK_FIELDS)
        return [name for name in names if getattr(self, name)]

    @property
    def timed(self) -> bool:
        """Whether a timed model, `backward` or one of the `*_seconds` costs is set."""
        return bool(self._timing_fields_in_use())

    def _require_worker(self, field_name: str, rank: int) -> None:
        if not 0 <= rank < self.workers:
            raise ValueError(
                f"cluster.{field_name} refers to worker {rank}, but cluster.workers is "
                f"{self.workers} and ranks start at 0"
            )

    def _require_backbone(self, nodes: int) -> None:
        """Check that a backbone has sites, and that nodes in several sites have a backbone."""
        if self.backbone is not None and not self.sites:
            raise ValueError("cluster.backbone requires cluster.sites")
        if self.backbone is not None or not self.sites:
            return
        used_sites = {self.site_of(node) for node in range(nodes)}
        used_sites |= {self.site_of(node) for site in self.sites for node in site.nodes}
        if len(used_sites) > 1:
            raise ValueError(
                f"cluster.sites defines {len(used_sites)} unconnected sites; set the latency and "
                "bandwidth of cluster.backbone"
            )

    def require_nodes(self, nodes: int) -> None:
        """Check that every referenced rank is below `nodes`, the number of workers and servers.

        Raises:
            ValueError: if a setting refers to a node that does not exist.
        """
        references = [("access", node) for node in self.access]
        references += [(f"sites: {site.name}", node) for site in self.sites for node in site.nodes]
        references += [("outages", node) for outage in self.outages for node in outage.isolated]
        for what, node in references:
            if not 0 <= node < nodes:
                raise ValueError(
                    f"cluster.{what} refers to node {node}; valid ranks are 0 to {nodes - 1} "
                    f"({self.workers} workers and {nodes - self.workers} servers)"
                )
        for outage in self.outages:
            if len(outage.isolated) == nodes:
                raise ValueError(
                    f"cluster.outages at {outage.at:g} s isolates all {nodes} nodes; list only "
                    "the nodes on one side of the partition"
                )
        self._require_backbone(nodes)

    @property
    def uniform(self) -> bool:
        """Whether all links are identical at all times."""
        return not (self.access or self.sites or self.backbone or self.outages)

    def site_of(self, node: int) -> int:
        """Return the index of a node's site, or `len(sites)` for an unlisted node."""
        for number, site in enumerate(self.sites):
            if node in site.nodes:
                return number
        return len(self.sites)

    def begins_absent(self, rank: int) -> bool:
        """Return whether a node is absent at the start of the run."""
        events = membership_faults(self.faults, rank)
        return bool(events) and events[0].kind == "join"

    def compute_times(self, rank: int, seed: int, share: float = 1.0) -> Iterator[float]:
        """Yield a worker's seconds for `share` of a batch, excluding slowdowns caused by faults."""
        rng = np.random.default_rng([seed, rank, _COMPUTE_TIME_STREAM])
        factor = self.slow.get(rank, 1.0) * share
        if not hasattr(self.computes, "get"):
            raise ValueError(
                f"cluster.computes is a {type(self.computes).__name__}; {TIME_PER_WORKER}"
            )
        require_distribution(compute := self.computes.get(rank, self.compute))
        times = compute.stream(rng)
        return (seconds * factor for seconds in times)


def overlaps_by_default(setting: Callable[[str], object]) -> bool:
    """Return whether a large model overlaps by default, given a cluster's settings by name."""
    if any(map(setting, ("access", "sites", "outages"))) or setting("collectives") == "messages":
        return False
    # These send real messages if their members start at different times. A timed model replaces
    # that by an approximation, so overlap alone would change the time of every collective.
    needs_messages = setting("all_reduce") in ("direct", "shared", "gloo", "nccl")
    return not needs_messages or any(map(setting, ("parameters", "shapes")))
