"""Checks of methods with `min_workers` under crashes, joins, partitions and non-finite values.

With `min_workers`, a coordinator's `Quorum` tracks the current *members*. A reduction *commits*
once every member has its result, and is retried if the members change before that. `check_elastic`
simulates random faults, while `ElasticAudit` asserts that the workers stay consistent.
"""

from __future__ import annotations

import math
import random
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..cluster import Cluster, Fault, Outage
from ..collectives.algorithm import Tag
from ..core.node import Collective, Node
from ..core.suspensions import Group, PeerLost
from ..engine.clock import nanoseconds
from ..engine.tasks import Task
from ..experiments.experiment import Experiment
from ..methods.elastic import ElasticMethod
from ..simulator.simulation import Simulation
from ..tensors.parameters import Dense, as_flat_tensor
from .audit import random_cluster
from .experiments import small_experiment

STEPS = 10
"""Gradients per worker."""
MAX_EVENTS = 100_000


class Poison(NamedTuple):
    """One parameter of `rank` becomes `value` before its first round after `at` seconds."""

    rank: int
    at: float
    value: float = math.nan


class Cut(NamedTuple):
    """At `at` seconds, `rank` loses its connections to `peers`, but not to the coordinator."""

    rank: int
    peers: tuple[int, ...]
    at: float


class ElasticAudit(Simulation):
    """A simulation that checks every committed reduction and completed round.

    Those checks observe only the workers, and do not depend on the coordinator's bookkeeping. The
    scheduler calls `watched` for each new task and `next_round` before each round of a worker.

    Args:
        cut: Connections to break. They heal when a worker at either end leaves the job.
        slice_bytes: Send a joining worker its state in slices of this size, as real processes do.
    """

    def __init__(
        self,
        experiment: Experiment,
        poisons: Sequence[Poison] = (),
        cut: Cut | None = None,
        slice_bytes: int | None = None,
    ) -> None:
        super().__init__(experiment)
        assert self.fault_schedule.coordinator is not None
        self.quorum = self.fault_schedule.coordinator.quorum
        """Its `members` take part in reductions, and those in `loading` still await their state.

        `ranks` adds the workers that wait to join. `expelled` lists those that were removed
        because of a broken connection.
        """
        self._poisons, self._cut, self._slice_bytes = list(poisons), cut, slice_bytes
        self._severed: list[tuple[Node, Node]] = []
        """Both directions of each cut connection. The first pair starts at the `Cut`'s rank."""
        self.commits: dict[Tag, Group] = {}
        """The members of each committed reduction, in order."""
        self.retries = 0
        self._events = 0
        self._inputs: dict[Tag, dict[int, Tensor]] = {}
        """Each worker's contribution to each attempt at a reduction."""
        self._applied: set[tuple[int, Tag]] = set()
        self._first_reported: dict[Hashable, Tensor] = {}
        """The first value reported for each key, which all other workers must match."""

    def step(self) -> bool:
        """Process one event. Apply the cut when it is due, and heal it when either end leaves."""
        self._events += 1
        assert self._events < MAX_EVENTS, "the run does not terminate"
        quorum = self.quorum
        if self._cut is not None and self.clock.now >= nanoseconds(self._cut.at):
            self._sever(self._cut)
        if not self._severed:
            return super().step()
        # The event may expel a worker, so note the state of the quorum before it.
        state_holders = {*quorum.members} - quorum.loading.keys()
        expelled_before = len(quorum.expelled)
        has_events = super().step()
        ends = {node for node, _ in self._severed}
        if all(self.scheduler.nodes.get(node.rank) is node for node in ends):  # All still run.
            gone = {node.rank for node in ends} - quorum.ranks
            if not gone:
                return has_events
            if gone <= set(quorum.expelled[expelled_before:]):
                self._check_expulsion(gone, ends, state_holders)
        self._heal_cut()
        return has_events

    def _check_expulsion(self, gone: set[int], ends: set[Node], state_holders: set[int]) -> None:
        """Assert that the worker that lost several connections was expelled, and not its peers.

        Any end may be expelled if only one connection broke, or if that worker alone holds the
        training state.
        """
        victim = self._severed[0][0].rank
        lost_several = len(ends) > 2
        if lost_several and state_holders != {victim}:
            assert gone == {victim}, f"a badly connected worker evicted the healthy {gone}"

    def _heal_cut(self) -> None:
        """Undo `_sever`, so that each end no longer counts a running peer as departed."""
        for node, peer in self._severed:
            if peer.rank in self.scheduler.nodes:
                node.departed.discard(peer.rank)
        self._severed = []

    def _sever(self, cut: Cut) -> None:
        """Make both ends of each cut connection believe that the other has departed."""
        self._cut = None
        nodes = {r: node for r, node in self.scheduler.nodes.items() if r in self.quorum.ranks}
        for rank in cut.peers:
            if rank in nodes and cut.rank in nodes:
                self._severed += [(nodes[cut.rank], nodes[rank]), (nodes[rank], nodes[cut.rank])]
        for node, peer in self._severed:
            self.scheduler.lose(node.rank, peer.rank)
        self.scheduler.drain()

    def watched(self, node: Node, coroutine: Coroutine[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
        """Wrap a worker's `reduce` in `_reduce_and_check` when its first task starts."""
        worker: Any = node.elastic
        if not self.scheduler.tasks[node.rank]:
            worker.reduce = partial(self._reduce_and_check, node, worker.reduce)
            worker.slice_bytes = self._slice_bytes
        return coroutine

    def all_reduce(self, node: Node, values: Dense, group: Group, tag: Tag) -> Awaitable[Tensor]:
        """Record the contribution that `Node.all_reduce` passes in, for `_reduce_and_check`."""
        self._inputs.setdefault(tag, {})[node.rank] = as_flat_tensor(values).clone()
        return super().all_reduce(node, values, group, tag)

    def next_round(self, task: Task) -> bool:
        """Check a worker's state between two rounds, and inject any poison that is due."""
        node = task.node
        if self.method.agreed(node.round - 1):
            self._require_agreement(("parameters", node.round), node.parameters)
        for name, outer in node._outer.items():
            self._require_agreement((name, node.round), outer.parameters)
        assert node.version == node.round, "a step was skipped or applied twice"
        for poison in list(self._poisons):
            if poison.rank == node.rank and self.clock.now >= nanoseconds(poison.at):
                self._poisons.remove(poison)
                node.parameters[node.round % len(node.parameters)] = poison.value
        return super().next_round(task)

    async def _reduce_and_check(
        self,
        node: Node,
        reduce: Callable[[Collective, Tag], Awaitable[Tensor]],
        collective: Collective,
        tag: Tag,
    ) -> Tensor:
        """Run a reduction, failing attempts that cross a cut, and check the committed mean."""
        attempts: list[tuple[Group, Tag, int]] = []

        def record_attempt(members: Group, attempt: Tag) -> Awaitable[Tensor]:
            attempts.append((members, attempt, self.clock.now))
            for endpoint, peer in self._severed:
                if endpoint is node and peer.rank in members:
                    raise PeerLost(peer.rank)
            return collective(members, attempt)

        mean = await reduce(record_attempt, tag)
        members, attempt, started = attempts[-1]
        self.retries += len(attempts) - 1
        assert mean.isfinite().all(), "a non-finite mean was committed"
        assert self.commits.setdefault(tag, members) == members, "workers disagree on the members"
        self._require_agreement(("mean", tag), mean)
        assert (node.rank, tag) not in self._applied, "a reduction was committed twice"
        self._applied.add((node.rank, tag))
        if inputs := self._inputs.pop(attempt, None):
            assert sorted(inputs) == list(members), "a contribution is missing"
            expected = torch.stack(list(inputs.values())).mean(dim=0)
            assert torch.allclose(mean, expected), "the mean does not count each member once"
        # A reduction that ran entirely during a partition needs half of the workers on its side.
        for outage in self.experiment.cluster.outages:
            if nanoseconds(outage.at) < started <= self.clock.now < nanoseconds(outage.until):
                side = set(outage.isolated)
                side = side if node.rank in side else set(node.workers) - side
                assert 2 * len(side) >= len(node.workers), "a partitioned minority committed"
        return mean

    def _require_agreement(self, key: Hashable, value: Tensor) -> None:
        first = self._first_reported.setdefault(key, value.clone())
        assert torch.equal(first, value), f"workers disagree on {key}"


def unreliable_cluster(seed: int) -> tuple[Cluster, int | None]:
    """Return a random cluster, and a rank that is never lost or partitioned, if there is one."""
    rng = random.Random(f"{seed}/elastic")
    workers = rng.randint(2, 5)
    cluster = random_cluster(seed, workers, faults=False)
    founder = rng.randrange(workers)  # This worker is always present at the start.
    reliable = founder if rng.random() < 0.75 else None
    others = [rank for rank in range(workers) if rank != reliable]
    duration = _estimate_seconds(cluster)
    faults: list[Fault] = []
    for rank in others:
        at, present = 0.0, rank == founder or rng.random() < 0.8
        for _ in range(rng.randint(0, 6)):
            at += duration * rng.choice([0.003, 0.1, 0.3, 0.6]) * rng.uniform(0.01, 1)
            kind = ("crash" if rng.random() < 0.75 else "leave") if present else "join"
            faults.append(Fault(kind=kind, rank=rank, at=at))
            present = not present
    outages: list[Outage] = []
    for _ in range(rng.choice([0, 0, 1, 2])):
        at, length = rng.uniform(0, duration), rng.uniform(0.01, 0.5) * duration
        isolated = tuple(rng.sample(others, rng.randint(1, workers // 2)))
        outages.append(Outage(isolated=isolated, at=at, until=at + length))
    algorithm = rng.choice(["ring", "ring", "whole-ring", "direct", "tree", "server", "shared"])
    cluster = replace(cluster, faults=tuple(faults), outages=tuple(outages), all_reduce=algorithm)
    return cluster, reliable


def _estimate_seconds(cluster: Cluster) -> float:
    """Estimate the length of a fault-free run in seconds, so that faults fall within it."""
    return STEPS * (0.015 + cluster.workers * (cluster.latency + 100 / cluster.bandwidth))


def _poisons_and_cut(seed: int, cluster: Cluster, reliable: int | None) -> tuple[list[Poison], Cut]:
    rng, ranks = random.Random(f"{seed}/further"), range(cluster.workers)
    others, duration = [rank for rank in ranks if rank != reliable], _estimate_seconds(cluster)
    poisons = [
        Poison(rng.choice(others), rng.uniform(0, duration), rng.choice([math.nan, math.inf]))
        for _ in range(rng.choice([0, 1, 3]))
    ]
    victim = rng.choice(others)
    peers = tuple(rank for rank in ranks if rank != victim and rng.random() < 0.8)
    return poisons, Cut(victim, peers, rng.uniform(0, duration))


def check_elastic(method: ElasticMethod, seed: int) -> ElasticAudit:
    """Simulate one random fault schedule with a random `min_workers`, and return the simulation.

    Raises:
        AssertionError: If workers disagree, a contribution is not counted exactly once or is
            not finite, a badly connected worker evicts a healthy one, or the run stops although
            enough workers remain.
    """
    cluster, reliable = unreliable_cluster(seed)
    minimum = random.Random(f"{seed}/minimum").randint(1, cluster.workers // 2 + 1)
    experiment = small_experiment(
        replace(method, min_workers=minimum),
        workers=cluster.workers,
        steps=STEPS,
        momentum=0.5,
        seed=seed,
        cluster=cluster,
    )
    audit = ElasticAudit(
        experiment,
        *_poisons_and_cut(seed, cluster, reliable),
        slice_bytes=random.Random(f"{seed}/slices").choice([None, 24, 100]),
    )
    error = audit.run().error
    if error is None:
        is_acceptable = all(node.round == STEPS for node in audit.nodes)
    elif error.startswith("min_workers is"):
        is_acceptable = len(audit.scheduler.nodes) < minimum
    else:
        # The training state may be lost only if no worker is reliable, or if the reliable one was
        # expelled, as either end of a single broken connection may be.
        is_unprotected = reliable is None or reliable in audit.quorum.expelled
        is_acceptable = error.startswith(("all workers that held", "diverged")) and is_unprotected
    assert is_acceptable, f"schedule {seed}: {error or 'a worker did not finish'}"
    return audit
