"""FedBuff: buffered asynchronous aggregation."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any, ClassVar

from torch import Tensor

from ..core.method import ServerMethod
from ..core.node import Node
from ..core.suspensions import PeerLost
from ..util.fields import FRACTIONAL, OMIT_DEFAULT
from .async_sgd import Pull, Push, pull_parameters, require_one_server
from .diloco import check_outer_settings
from .fed_avg import absent_workers, live_workers


@dataclass
class Buffer:
    """The workers' changes that the server has received since its last step."""

    total: Tensor | None = None
    """The weighted sum (d,) of the buffered changes."""
    count: int = 0
    oldest: int = 0
    """The version at which the stalest of them began."""


@dataclass
class Sampled:
    workers: dict[int, None] = field(default_factory=dict[int, None])
    """The workers that are training under a concurrency limit, as an ordered set."""


@dataclass
class Training:
    """A worker's local steps since it last received the model."""

    start: Tensor | None = None
    """The parameters (d,) before these steps, or None if the next step is the first."""
    versions: tuple[int, ...] = ()
    steps: int = 0


@dataclass(frozen=True, kw_only=True)
class FedBuff(ServerMethod):
    """FedBuff: asynchronous federated learning whose server buffers K changes per step.

        Server, after K changes: theta <- theta - (eta / K) sum_i (1 + tau_i)^{-a} Delta_i

    Delta_i is the start minus the end of a worker's H local steps. tau_i is the number of server
    steps since that start. A worker continues at once from the current theta, so fast workers
    contribute more often. The trace records the largest tau_i of each step.

    Args:
        local_steps: H, the number of local steps per change. A fraction is rounded up.
        buffer_size: K, the number of changes per server step. Defaults to the number of workers
            that train at a time.
        outer_lr: eta, the server's learning rate.
        staleness_exponent: a. 0 weights all changes equally.
        concurrency: The most workers that train at a time. When one finishes, the server samples
            the next uniformly from the idle ones. By default, all train. A fraction is rounded up.

    Roles: worker, server. Messages: Push, Pull.
    Reference: Nguyen et al., "Federated Learning with Buffered Asynchronous Aggregation", AISTATS
    2022.
    Differences: the inner optimizer state is reset after each change. FLSim sums the buffer and
    divides weights by 2^-a; outer_lr = K 2^a times its learning rate gives the same steps.
    """

    local_steps: int = field(default=8, metadata=FRACTIONAL)
    buffer_size: int | None = None
    outer_lr: float = 1.0
    staleness_exponent: float = 0.5
    concurrency: int | None = field(default=None, metadata=OMIT_DEFAULT | FRACTIONAL)

    family: ClassVar[str] = "local updates"
    synchronous: ClassVar[bool] = False
    messages: ClassVar[tuple[type, ...]] = (Push, Pull)
    serial: ClassVar[dict[str, Any] | None] = None
    supports_replicas: ClassVar[bool] = True
    keeps_small_shards: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.concurrency is not None:  # Override the class variable: only sampled workers train.
            object.__setattr__(self, "unequal_rounds", True)

    def active_workers(self, workers: int) -> int:
        return math.ceil(min(workers, self.concurrency or workers))

    def validate(self, workers: int) -> None:
        super().validate(workers)
        check_outer_settings(self.outer_lr, 0.0)
        if self.concurrency is not None:
            name = "FedBuff with a concurrency limit"
            require_one_server(self.servers, name, "sample different workers")
        for name in ("local_steps", "buffer_size", "concurrency"):
            if (count := getattr(self, name)) is not None and count < 1:
                raise ValueError(f"{name} is {count}; it must be at least 1")
        if not 0 <= self.staleness_exponent < math.inf:
            raise ValueError(
                f"staleness_exponent is {self.staleness_exponent:g}; it must be at least 0 and "
                "finite"
            )

    async def serve(self, node: Node) -> None:
        if self.concurrency is None:
            worker, push = await node.recv(Push)
            self._buffer_change(node, push)
            node.send(worker, Pull(node.parameters, node.version))
            return
        # With a concurrency limit, a push gets no reply. The worker idles until it is sampled.
        training = node.state(Sampled).workers
        if self._start_idle_workers(node, training):
            return
        try:
            worker, push = await node.recv(Push, departures=True)
            self._buffer_change(node, push)
        except PeerLost as lost:
            worker = lost.peer
        training.pop(worker, None)

    def _start_idle_workers(self, node: Node, training: dict[int, None]) -> bool:
        """Send the model to random idle workers up to the limit. Return whether any got it."""
        for worker in absent_workers(node):
            training.pop(worker, None)
        live, count_before = live_workers(node), len(training)
        while len(training) < self.active_workers(len(live)):
            if (worker := node.rng.choice(live)) not in training:
                training[worker] = None
                node.send(worker, Pull(node.parameters, node.version))
        return len(training) > count_before

    def _buffer_change(self, node: Node, push: Push) -> None:
        """Add a change, weighted by its staleness, and take a server step if the buffer is full."""
        buffer = node.state(Buffer)
        weight: float = (1 + node.version - push.taken_at) ** -self.staleness_exponent
        change = push.gradient * weight
        buffer.oldest = min(buffer.oldest, push.taken_at) if buffer.count else push.taken_at
        buffer.total = total = change if buffer.total is None else buffer.total + change
        buffer.count += 1
        if buffer.count == (self.buffer_size or self.active_workers(len(node.workers))):
            theta = node.parameters - total * (self.outer_lr / buffer.count)
            node.load(theta, node.version + 1, taken_at=buffer.oldest)
            buffer.total, buffer.count = None, 0

    async def step(self, node: Node) -> None:
        run = node.state(Training)
        if run.start is None:
            if self.concurrency is not None:
                await pull_parameters(node)  # Idle until the server samples this worker.
            run.start, run.versions, run.steps = node.parameters.clone(), tuple(node.versions), 0
        node.apply(await node.gradient())
        run.steps += 1
        if run.steps < self.local_steps:
            return
        change = run.start - node.parameters
        for shard in node.shards:
            node.send(shard.server, Push(change[shard.span], run.versions[shard.index]))
        if self.concurrency is None:
            await pull_parameters(node)
        node.optimizer.reset()
        run.start = None
