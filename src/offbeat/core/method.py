"""Base classes for training methods, which are written once and run in every runtime.

A runtime calls `Method.roles` for each node. A *role* is a coroutine that calls `step`, `serve` or
a background method in an endless loop, and each call is one *round*. The class variables declare
the method's properties to the runtimes and to `offbeat.testing`.
"""

from __future__ import annotations

import dataclasses
from abc import ABC, abstractmethod
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Protocol

import torch
from torch import Tensor

from ..tensors.vectors import stacked_mean
from ..topology import Topology
from ..util.inherited_settings import InheritsSettings
from .invariants import Ledger
from .method_settings import check_settings
from .node import Node
from .suspensions import Suspension


class Holder(Protocol):
    """The view of a node that `Method.model` receives: a node, or a snapshot of one."""

    @property
    def rank(self) -> int: ...
    @property
    def is_server(self) -> bool: ...
    @property
    def parameters(self) -> Tensor: ...
    def state[S](self, state_type: type[S]) -> S: ...


class ModelLost(Exception):
    """Raised when the nodes that held the model's parameters have failed or left."""


class NextRound(Suspension[None]):
    """Awaited by a role before each round, so that the runtime can pause or stop a worker there.

    `beside` is True for the roles that run beside a worker's `step`: servers and background
    methods. The runtime never pauses or stops those at this point.
    """

    __slots__ = ("beside",)

    def __init__(self, *, beside: bool = False) -> None:
        self.beside = beside

    def __str__(self) -> str:
        return "the next round"


# This has no fields, but is a dataclass so that the command line resolves subclasses' field types.
@dataclass(frozen=True)
class Method(InheritsSettings, ABC):
    """Base class for distributed training methods.

    A subclass is a frozen dataclass whose fields are its hyperparameters. It implements `step`,
    which each worker calls once per round. `background` names additional coroutine methods that
    each worker calls repeatedly, concurrently with `step`. A "Reference:" paragraph in the
    subclass's docstring supplies the citation for `offbeat cite`.

    A subclass must set `synchronous`. It is True if all workers always compute equally many
    gradients, as in local SGD or synchronous gossip. Each worker then gets an equal share of the
    budget, and a run ends after a whole round. If it is False, the budget's last gradient ends it.

    Example:
        import dataclasses, offbeat
        @dataclasses.dataclass(frozen=True, kw_only=True)
        class AverageEveryStep(offbeat.Method):
            synchronous = True
            async def step(self, node):
                node.apply(await node.gradient())
                node.load(await node.all_reduce(node.parameters))
        print(offbeat.simulate(AverageEveryStep(), budget=offbeat.Budget(samples=2560)))
    """

    family: ClassVar[str] = "user"
    """The group of related methods, such as "all-reduce" or "parameter server"."""
    background: ClassVar[tuple[str, ...]] = ()
    messages: ClassVar[tuple[type, ...]] = ()
    """The message types that the method sends."""
    synchronous: ClassVar[bool] = False
    """Whether all workers take the same number of steps. If not, faster workers take more."""
    keeps_pace: ClassVar[bool] = False
    """Whether workers of an asynchronous method sometimes wait for slower workers."""
    survives_loss: ClassVar[bool] = False
    """Whether training continues when a worker fails or leaves, and workers can join late."""
    chooses_samples: ClassVar[bool] = False
    """Whether the method selects the samples of each gradient. `distribute` rejects it if so."""
    unequal_rounds: ClassVar[bool] = False
    """Whether a worker may depend on peers that have run more rounds than it has.

    `distribute` rejects such methods, because its ranks run equally many rounds and then
    synchronize.
    """
    weights_by_samples: ClassVar[bool] = False
    """Whether workers are weighted by the size of their data instead of equally."""
    keeps_small_shards: ClassVar[bool] = False
    """Whether a worker with too few samples shrinks its minibatch instead of using others' data."""
    shares_parameters: ClassVar[bool] = False
    """Whether all workers update one vector in shared memory without locks.

    Such methods require a single machine, support neither `distribute` nor replay, and have no
    conservation invariant.
    """
    replicated: ClassVar[bool] = False
    """Whether all workers hold the same parameters and change them only with `node.apply_mean`.

    Workers on one machine may then share one copy. A subclass that overrides `step` must set this
    again.
    """
    averages_gradients: ClassVar[bool] = False
    """Whether each optimizer step applies the workers' mean gradient, which `clip_mean` clips.

    `replicated` implies it.
    """
    outer_steps: ClassVar[bool] = False
    """Whether the method takes outer steps on its own copy of the model between local steps.

    Two such methods cannot be nested.
    """
    supports_replicas: ClassVar[bool] = False
    """Whether runs with different optimizer settings can share one simulation.

    Their parameters are then stacked in one vector. The method must treat vectors elementwise and
    never branch on their values or on the loss, and every floating-point tensor that it sends must
    have one value per parameter. An inner method or compressor must declare this too. Subclasses
    do not inherit it.
    """
    serial: ClassVar[dict[str, Any] | None] = {}
    """Field values that make one worker with zero latency match serial SGD, or None if none do."""
    ledger: ClassVar[Ledger | None] = None
    """The method's conservation invariant, `offbeat.testing.Ledger(held, carried)`, if any."""
    _sends_after_updates: ClassVar[bool] = False
    """Whether servers update the model without optimizer steps, and then send a message."""
    _averages_in_groups: ClassVar[bool] = False
    """Whether all workers average only after `local_steps * block_steps` steps."""
    _wraps_inner: ClassVar[bool] = False
    """Whether the method averages every `period` steps, in addition to its `inner` method."""

    def __init_subclass__(cls, **arguments: Any) -> None:
        super().__init_subclass__(**arguments)
        # A new `step` may break the inherited promise of `replicated`. So reset the flag if the
        # nearest class that defines either of them defines only `step`.
        nearest = next(base for base in cls.__mro__ if vars(base).keys() & {"step", "replicated"})
        if "replicated" not in vars(nearest):
            cls.replicated = False
        cls.supports_replicas = vars(cls).get("supports_replicas", False)

    def __post_init__(self) -> None:
        """Reject a setting of the wrong type, such as `topology=Ring` for `Ring()`."""
        check_settings(self)

    @abstractmethod
    async def step(self, node: Node) -> None:
        """Run one round on a worker."""

    def model(self, nodes: Sequence[Holder]) -> Tensor:
        """Return the parameters to evaluate, of shape (d,). Defaults to the live workers' mean.

        Raises:
            ModelLost: if the nodes that held the parameters have failed or left.
        """
        if not nodes:
            raise ModelLost("no workers remain")
        return stacked_mean([node.parameters for node in nodes])

    def worker_model(self, worker: Holder) -> Tensor:
        """Return the model (d,) that one worker holds, for the consensus distance."""
        return worker.parameters

    def validate(self, workers: int) -> None:
        """Raise a one-line `ValueError` if the method cannot run with this many workers.

        By default, checks that every `Topology` field connects the workers.
        """
        for field in dataclasses.fields(self):
            value = getattr(self, field.name)
            if isinstance(value, Topology):
                value.validate(workers)

    def vector_dtype(self, dtype: torch.dtype) -> torch.dtype:
        """Return the dtype of `node.parameters` for a model of the given dtype.

        Rounding errors accumulate when parameters are averaged in 16 bits, so this is at least
        float32 unless the method only applies gradients.
        """
        only_applies = self.family in ("serial", "all-reduce", "parameter server")
        if only_applies or self.replicated or self.shares_parameters:
            return dtype
        return torch.promote_types(dtype, torch.float32)

    @property
    def server_count(self) -> int:
        return 0

    @property
    def colocate(self) -> bool:
        """Whether servers run in the workers' processes instead of separate ones."""
        return False

    @property
    def restarts_gradients(self) -> bool:
        """Whether workers repeat cancelled gradients, so that the budget counts only the others."""
        return False

    @property
    def can_share_batches(self) -> bool:
        """Whether a fast worker can take many more steps than a slow one."""
        return not (self.synchronous or self.keeps_pace)

    @property
    def needs_whole_vector(self) -> bool:
        """Whether running on each shard of the parameters separately would change the result.

        `distribute` rejects such a method for a sharded model. Defaults to True if any field, such
        as a compressor or an inner method, needs the whole vector.
        """
        values = (getattr(self, field.name) for field in dataclasses.fields(self))
        return any(getattr(value, "needs_whole_vector", False) for value in values)

    @property
    def _never_communicates(self) -> bool:
        """Whether the workers train independent models."""
        return False

    @property
    def _waits_for_messages(self) -> bool:
        """Whether a simulation lasts until the messages after the last gradient have arrived."""
        return True

    @property
    def _all_reduces_steps(self) -> bool:
        """Whether workers differ only until each has applied the latest all-reduced step."""
        return self.family == "all-reduce"

    def active_workers(self, workers: int) -> int:
        """Return how many workers train at a time.

        If fewer than all, `step` must begin by waiting for a message, and `model` must not read
        the workers. A large simulation then builds each worker when its first message arrives.
        """
        return workers

    def budget_shares(self, workers: int, gradients: float) -> dict[int, int]:
        """Return how many of the budget's gradients each worker computes, if that is fixed.

        The simulator enforces the shares unless the cluster has faults or outages.
        """
        return {}

    def staleness_bound(self, workers: int) -> int | None:
        """Return the maximum staleness of an applied gradient in steps, or None if unbounded."""
        return 0 if self.synchronous else None

    def agreed(self, round: int) -> bool:
        """Return whether all workers hold equal parameters at the end of `round`."""
        return False

    async def settle(self, node: Node) -> None:
        """Receive the messages of completed rounds that are still in flight.

        A method that wraps this one, such as `SlowMo`, calls it before averaging all parameters.
        Does nothing by default.
        """

    @property
    def absorbs(self) -> tuple[type, ...]:
        """Message types that carry part of the model and may be unread when training ends."""
        return ()

    def absorb(self, snapshot: Holder, message: Any) -> None:
        """Add an unread message of a type in `absorbs` to a copy of its receiver, in place.

        Called before `model` computes the final model or that of `consensus()`. Unlike `settle`,
        it leaves the node unchanged, so training can continue or resume. Do not modify the
        message. Its tensors may be on a different device than the snapshot.
        """
        raise NotImplementedError(f"{type(self).__name__} defines absorbs but not absorb()")

    def restart(self, node: Node, x: Tensor) -> None:
        """Continue from parameters `x`, which are the same on all workers.

        Called by a wrapping method, and never on a method with `outer_steps`.
        """
        node.load(x)

    def roles(self, node: Node) -> dict[str, Coroutine[Any, Any, None]]:
        """Return the coroutines to run on `node`, by name."""
        return {"worker": self._work(node)} | self.beside(node)

    def beside(self, node: Node) -> dict[str, Coroutine[Any, Any, None]]:
        """Return a worker's background coroutines, by name."""
        return {name: self._repeat(node, name) for name in self.background}

    async def _work(self, node: Node) -> None:
        next_round = NextRound()
        while True:
            await next_round
            await self.step(node)
            node.round += 1

    async def _repeat(self, node: Node, name: str) -> None:
        coroutine_method = getattr(self, name)
        next_round = NextRound(beside=True)
        while True:
            await next_round
            await coroutine_method(node)


@dataclass(frozen=True, kw_only=True)
class ServerMethod(Method):
    """Base class for parameter server methods. Subclasses implement `step` and `serve`.

    Args:
        servers: number of servers. Parameters are sharded across them at tensor boundaries.
        colocated: run each server in a different worker's process instead of a separate process.
    """

    servers: int = 1
    colocated: bool = False

    family: ClassVar[str] = "parameter server"
    survives_loss: ClassVar[bool] = True

    @abstractmethod
    async def serve(self, node: Node) -> None:
        """Run one round on a server."""

    def model(self, nodes: Sequence[Holder]) -> Tensor:
        """Concatenate the servers' shards in rank order."""
        live = sorted((n for n in nodes if n.is_server), key=lambda n: n.rank)
        if len(live) < self.servers:
            raise ModelLost(f"{self.servers - len(live)} of {self.servers} servers were lost")
        return torch.cat([self.part_of_model(node) for node in live])

    def part_of_model(self, server: Holder) -> Tensor:
        """Return a server's shard of the model to evaluate. Defaults to its parameters."""
        return server.parameters

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if self.servers < 1:
            raise ValueError(f"servers must be at least 1, got {self.servers}")
        if self.colocated and self.servers > workers:
            raise ValueError(
                f"{self.servers} servers cannot be colocated with {workers} workers (one each); "
                "reduce servers or increase cluster.workers"
            )

    @property
    def server_count(self) -> int:
        return self.servers

    @property
    def colocate(self) -> bool:
        return self.colocated

    def roles(self, node: Node) -> dict[str, Coroutine[Any, Any, None]]:
        if node.is_server:
            return {"server": self._serve(node)}
        return super().roles(node)

    async def _serve(self, node: Node) -> None:
        next_round = NextRound(beside=True)
        while True:
            await next_round
            await self.serve(node)
            node.round += 1


def require_synchronous_set(method: Method) -> None:
    """Raise ValueError if the method only inherits `synchronous` from `Method`."""
    owners = [method, *(base for base in type(method).__mro__ if base is not Method)]
    if not any("synchronous" in vars(owner) for owner in owners):
        raise ValueError(
            f"{type(method).__name__} does not say whether it is synchronous; in its class, set "
            "`synchronous = True` if all workers always compute equally many gradients, as in "
            "local SGD, or `synchronous = False` if faster workers may compute more"
        )
