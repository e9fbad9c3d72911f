"""Check a method's conservation invariant (its `Ledger`) after every simulated event."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from ..cluster import Cluster, ComputeTime, Constant, Exponential, Fault, Lognormal
from ..core.invariants import Ledger
from ..core.method import Method
from ..core.node import Node
from ..experiments.experiment import Experiment
from ..simulator.simulation import Simulation
from .experiments import Quadratic, small_experiment


class AuditedSimulation(Simulation):
    """A simulation that checks a conservation invariant after every event.

    The invariant is `live() + in_flight_total() + lost() == entered + applied`. On the left are the
    amounts (k,) on nodes, in messages, and lost with either. On the right are the amounts that
    nodes started or joined with, and the changes from optimizer steps.

    Args:
        tolerance: Relative tolerance for rounding error.

    Raises:
        AssertionError: If the invariant is violated. The message lists all terms.
    """

    def __init__(
        self,
        experiment: Experiment,
        ledger: Ledger,
        initial: Callable[[int], Tensor] | None = None,
        tolerance: float = 1e-12,
    ) -> None:
        super().__init__(experiment, initial=initial)
        self.ledger = ledger
        self.tolerance = tolerance
        self.entered: Tensor | float = 0.0
        self.applied: Tensor | float = 0.0
        self.departed_with: Tensor | float = 0.0
        """The amount that nodes held when they crashed or left."""
        self.on_departure = self._count_departure
        self.checks = 0

    def step(self) -> bool:
        has_events = super().step()
        self.balance()
        return has_events

    def balance(self) -> None:
        """Assert that live + in flight + lost equals entered + applied, up to rounding."""
        live, carried, lost = self.live(), self.in_flight_total(), self.lost()
        terms = (live, carried, lost, self.entered, self.applied)
        difference = torch.as_tensor(live + carried + lost - self.entered - self.applied)
        rounding = self.tolerance * (1 + sum(abs(term) for term in terms))
        self.checks += 1
        assert (difference.abs() < rounding).all(), (
            f"the conservation invariant of {type(self.method).__name__} is violated by "
            f"{difference.tolist()} after {self.clock.now} ns: live {live}, in flight {carried}, "
            f"lost {lost}, entered {self.entered}, applied {self.applied}"
        )

    def live(self) -> Tensor | float:
        return sum((self.ledger.held(node) for node in self.nodes), start=0.0)

    def in_flight_total(self) -> Tensor | float:
        return self._carried(self.in_flight)

    def lost(self) -> Tensor | float:
        return self.departed_with + self._carried(self.lost_messages)

    def _carried(self, messages: list[tuple[int, int, Any]]) -> Tensor | float:
        amounts = (self.ledger.carried(message) for _, _, message in messages)
        return sum((amount for amount in amounts if amount is not None), start=0.0)

    def _place(self, rank: int, start: Tensor) -> Node:
        """Create a node, count its initial amount, and wrap its `apply` to count each change."""
        node = super()._place(rank, start)
        self.entered = self.entered + self.ledger.held(node)
        apply = node.apply

        def apply_and_count(*arguments: Any, **settings: Any) -> None:
            before = self.ledger.held(node).clone()
            apply(*arguments, **settings)
            self.applied = self.applied + (self.ledger.held(node) - before)

        node.apply = apply_and_count
        return node

    def _count_departure(self, node: Node) -> None:
        self.departed_with = self.departed_with + self.ledger.held(node).clone()


def check_ledger(
    method: Method, ledger: Ledger, *, workers: int = 4, schedules: int = 10, first: int = 0
) -> None:
    """Check an invariant on random clusters, seeded from `first`, with faults if tolerated."""
    for seed in range(first, first + schedules):
        cluster = random_cluster(seed, workers, faults=method.survives_loss)
        simulation = audited(method, ledger, cluster, seed=seed)
        run = simulation.run()
        assert run.error is None, f"schedule {seed}: {run.error}"


def audited(
    method: Method, ledger: Ledger, cluster: Cluster, *, seed: int = 0, steps: int = 12
) -> AuditedSimulation:
    """Return an audited simulation of `Quadratic` with different initial parameters per node."""
    experiment = small_experiment(
        method, workers=cluster.workers, steps=steps, lr=0.1, seed=seed, cluster=cluster
    )
    generator = torch.Generator().manual_seed(seed)
    shape = (cluster.workers + method.server_count, Quadratic().dimension)
    starts = torch.randn(shape, generator=generator, dtype=torch.float64)
    return AuditedSimulation(experiment, ledger, initial=lambda rank: starts[rank])


def random_cluster(seed: int, workers: int, *, faults: bool = True) -> Cluster:
    """Return a cluster with random speeds, links and faults (in the first 0.1 s, never rank 0)."""
    rng = random.Random(seed)
    compute: ComputeTime = rng.choice([Constant(), Lognormal(sigma=0.5), Exponential()])
    fault_plan: list[Fault] = []
    for rank in range(1, workers):
        kind = rng.choice(["crash", "leave", "join", "slow", None, None])
        at = rng.uniform(0, 0.1)
        if not faults or kind is None:
            continue
        if kind == "slow":
            fault_plan.append(Fault(kind="slow", rank=rank, at=at, factor=rng.uniform(1, 10)))
        elif kind == "join":
            fault_plan.append(Fault(kind="join", rank=rank, at=at))
            if rng.random() < 0.5:
                fault_plan.append(Fault(kind="crash", rank=rank, at=at + rng.uniform(0.01, 0.05)))
        else:
            fault_plan.append(Fault(kind=kind, rank=rank, at=at))  # pyright: ignore[reportArgumentType]
    return Cluster(
        workers=workers,
        compute=compute,
        slow={rank: rng.uniform(1, 4) for rank in range(workers) if rng.random() < 0.3},
        latency=rng.choice([0.0, 10 ** rng.uniform(-5, -1.5)]),
        bandwidth=rng.choice([float("inf"), 10 ** rng.uniform(3.5, 7)]),
        collectives=rng.choice(["priced", "messages"]),
        faults=tuple(fault_plan),
    )
