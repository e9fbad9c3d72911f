"""Federated averaging. Its clients are offbeat's workers."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from ..compression.compressor import require_fraction
from ..core.messages import message
from ..core.method import ServerMethod
from ..core.node import LocalData, Node
from ..core.suspensions import Gradient, PeerLost
from ..schedule import Constant
from ..util.arguments import require_above_zero, require_at_least
from ..util.fields import FRACTIONAL, OMIT_DEFAULT
from .async_sgd import Pull, require_one_server
from .diloco import check_outer_settings


@message
class ClientModel:  # worker -> server
    parameters: Tensor  # (d,)
    samples: int  # in the client's data shard


@message
class RoundSpan:  # server -> worker, before the invitation
    start: int  # the schedule's position at the start of the round, in samples
    samples: int  # that all sampled workers train on in the round


@dataclass
class Cohort:
    """The server's current round."""

    awaited: list[int] = field(default_factory=list[int])
    """The sampled workers that have not replied yet, in ascending order."""
    models: dict[int, Any] = field(default_factory=dict[int, Any])
    """The replies so far, by worker."""

    def position(self, worker: int) -> int | None:
        """Return the worker's index in `awaited`, or None, by binary search."""
        index = bisect_left(self.awaited, worker)
        return index if self.awaited[index : index + 1] == [worker] else None


@dataclass
class Client:
    remaining: int = 0
    """The number of local steps left in this round."""


@dataclass
class Positions:
    samples: list[int] = field(default_factory=list[int])
    """The schedule's position at each local step that is left in this round."""


def live_workers(node: Node) -> Sequence[int]:
    return node.workers if node.has_all else [*filter(node.is_live, node.workers)]


def absent_workers(node: Node) -> list[int]:
    """Return the workers that have left or not joined yet, in order, without scanning all."""
    return sorted(rank for rank in {*node.departed, *node.first_round} if not node.is_live(rank))


@dataclass(frozen=True, kw_only=True)
class FedAvg(ServerMethod):
    """FedAvg: sampled clients train from the server's model, which becomes their weighted mean.

        Client i, each step from x_i = theta: x_i <- x_i - lr * g_i(x_i)
        Server: theta <- (sum_i n_i x_i) / (sum_i n_i)

    Each round samples max(1, round(C n)) of the n live workers without replacement, and the sums
    run over those. n_i is the size of worker i's data shard. The other workers are idle. A sampled
    worker that fails or leaves is left out of the average. A server optimizer takes theta minus the
    average as its gradient, which gives FedAvgM with momentum and FedAdam with Adam. A learning
    rate schedule advances by each round's samples, evenly over each worker's local steps.

    Args:
        fraction: C, the fraction of workers per round. The paper mostly uses 0.1.
        local_steps: The number of local steps per round.
        local_epochs: E, the number of passes over the worker's shard per round. If set, it replaces
            `local_steps`. With a fraction, such as 1.5, the steps are rounded to a whole number.
        outer_optimizer: The server's optimizer, `torch.optim.SGD` or `torch.optim.Adam`.
        outer_lr: Its learning rate. Defaults to 1 for SGD and 0.01 for Adam.
        outer_momentum: SGD's momentum (default 0) or Adam's beta1 (default 0.9). beta2 is 0.99.
        outer_eps: Adam's epsilon.

    Roles: worker, server. Messages: Pull, ClientModel, RoundSpan.
    Reference: McMahan et al., "Communication-Efficient Learning of Deep Networks from
    Decentralized Data", AISTATS 2017, algorithm 1.
    Differences: an epoch omits its last incomplete minibatch, unless it is the only one. Any inner
    optimizer can be used, and its state is reset in each round.
    """

    fraction: float = 1.0
    local_steps: int | None = 8
    local_epochs: int | None = field(default=None, metadata=FRACTIONAL)
    outer_optimizer: Literal["sgd", "adam"] = field(default="sgd", metadata=OMIT_DEFAULT)
    outer_lr: float | None = field(default=None, metadata=OMIT_DEFAULT)
    outer_momentum: float | None = field(default=None, metadata=OMIT_DEFAULT)
    outer_eps: float = field(default=1e-3, metadata=OMIT_DEFAULT)

    family: ClassVar[str] = "local updates"
    synchronous: ClassVar[bool] = False
    messages: ClassVar[tuple[type, ...]] = (Pull, ClientModel, RoundSpan)
    serial: ClassVar[dict[str, Any] | None] = None
    keeps_pace: ClassVar[bool] = True
    unequal_rounds: ClassVar[bool] = True
    weights_by_samples: ClassVar[bool] = True
    keeps_small_shards: ClassVar[bool] = True
    reply: ClassVar[type] = ClientModel
    """The type of message that `finish` returns."""

    def validate(self, workers: int) -> None:
        super().validate(workers)
        require_fraction(self.fraction)
        if self.local_steps is None and self.local_epochs is None:
            raise ValueError("local_steps is None; pass an integer, or set local_epochs")
        require_at_least(1, local_steps=self.local_steps, local_epochs=self.local_epochs)
        if self.outer_optimizer not in ("sgd", "adam"):
            raise ValueError(
                f"outer_optimizer is {self.outer_optimizer!r:.200}; choose sgd or adam"
            )
        check_outer_settings(
            1.0 if self.outer_lr is None else self.outer_lr, self.outer_momentum or 0.0
        )
        require_above_zero("outer_eps", self.outer_eps)
        require_one_server(self.servers, type(self).__name__, "sample different workers")

    def active_workers(self, workers: int) -> int:
        # A subclass that overrides `step` or `model` may also use the workers that are not sampled.
        is_standard = type(self).step is FedAvg.step and type(self).model is FedAvg.model
        return max(1, round(self.fraction * workers)) if is_standard else workers

    def staleness_bound(self, workers: int) -> int | None:
        return 0

    async def serve(self, node: Node) -> None:
        # Each call either starts a round, or handles one sampled worker's reply or departure.
        cohort = node.state(Cohort)
        if not cohort.awaited and (live := live_workers(node)):
            count = max(1, round(self.fraction * len(live)))
            cohort.awaited = sorted(node.rng.sample(live, count))
            if node.schedule != Constant():
                self._send_span(node, cohort.awaited)
            for worker in cohort.awaited:
                node.send(worker, self.invitation(node, worker))
            return
        # Handle a sampled worker that is already gone, or else wait for a reply or a departure.
        absent = (rank for rank in absent_workers(node) if cohort.position(rank) is not None)
        worker, model = next(absent, None), None
        if worker is None:
            try:
                worker, model = await node.recv(self.reply, departures=True)
            except PeerLost as lost:
                worker = lost.peer
        if (position := cohort.position(worker)) is None:
            return  # This round does not wait for that worker.
        del cohort.awaited[position]
        if model is not None:
            cohort.models[worker] = model
        if cohort.models and not cohort.awaited:
            models = {rank: cohort.models.pop(rank) for rank in sorted(cohort.models)}
            theta = self._outer_step(node, self.aggregate(node, models))
            node.load(theta, node.version + 1, taken_at=node.version)

    def _send_span(self, node: Node, workers: list[int]) -> None:
        """Tell the sampled workers which part of the learning rate schedule the round covers."""
        steps = sum(self._steps_per_round(node.local_data_of(worker)) for worker in workers)
        samples = steps * node.batch_size
        # If a restored state has no position, count its rounds.
        span = RoundSpan(node.samples or node.version * samples, samples)
        node.samples = span.start + samples
        for worker in workers:
            node.send(worker, span)

    def _steps_per_round(self, data: LocalData) -> int:
        if self.local_epochs is not None:
            steps = self.local_epochs * data.batches
            return steps if steps == math.inf else round(steps)
        return self.local_steps or 0

    def _outer_step(self, node: Node, mean: Tensor) -> Tensor:
        """Return the new theta, after a server step with theta - mean as the gradient."""
        lr, momentum, theta = self.outer_lr, self.outer_momentum, node.parameters
        if self.outer_optimizer == "adam":
            betas = (0.9 if momentum is None else float(momentum), 0.99)
            settings = {"lr": lr or 0.01, "betas": betas, "eps": self.outer_eps}
            return node.outer("theta", theta, torch.optim.Adam, **settings).step(theta - mean)
        if lr in (None, 1) and not momentum:
            return mean  # Plain SGD with a learning rate of 1 steps exactly to the mean.
        settings = {"lr": lr or 1.0, "momentum": momentum or 0.0}
        return node.outer("theta", theta, torch.optim.SGD, **settings).step(theta - mean)

    async def step(self, node: Node) -> None:
        client = node.state(Client)
        # Each call either waits to be sampled, or takes one local step. The last step replies.
        if not client.remaining:
            await self.begin(node)
            node.optimizer.reset()
            client.remaining = steps = self._steps_per_round(node.local_data)
            if node.schedule != Constant() and (received := node.poll(RoundSpan)):
                _, span = received
                positions = [span.start + span.samples * k // steps for k in range(steps)]
                node.state(Positions).samples = positions
            return
        gradient = await node.gradient()
        if Positions in node.states:
            # Replace the runtime's count of all workers' samples, which depends on their speeds.
            node.samples = node.state(Positions).samples.pop(0)
            node.catch_up()
        self.local_step(node, gradient)
        client.remaining -= 1
        if not client.remaining:
            node.send(node.server, self.finish(node))

    # The parts of a round that variants override

    def invitation(self, node: Node, worker: int) -> Any:
        """Return the server's message to a sampled worker."""
        return Pull(node.parameters, node.version)

    async def begin(self, node: Node) -> None:
        """Wait for the invitation and load its model."""
        _, pull = await node.recv(Pull, source=node.server)
        node.load(pull.parameters)

    def local_step(self, node: Node, gradient: Gradient) -> None:
        node.apply(gradient)

    def finish(self, node: Node) -> Any:
        """Return the worker's reply."""
        return ClientModel(node.parameters, node.local_data.samples)

    def aggregate(self, node: Node, models: dict[int, Any]) -> Tensor:
        """Return the average model (d,), given the replies by rank."""
        mean, samples = torch.zeros_like(node.parameters), sum(m.samples for m in models.values())
        for model in models.values():
            mean.add_(model.parameters, alpha=model.samples / samples)
        return mean
