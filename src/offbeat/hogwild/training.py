"""The epoch loop shared by threaded and simulated training.

`train` and `simulate` each create a `Training` and give it a function that runs one epoch.
`Training` decays the step size, evaluates after each epoch and builds the `Outcome`. The functions
at the end create the arguments of the compiled loop, `kernels.loops.work`, and run it serially.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ..problems import Problem
from ..util.labels import label
from .kernels.kinds import CutCosts
from .kernels.loops import LOCK_NOTHING, Rules, Shared, Watch, work
from .kernels.ring import default_hold, ring_of
from .outcome import Collisions, Epoch, Outcome, machine
from .problem import Instance, SparseProblem
from .schemes import Settings

Report = Callable[[int, Epoch], None]


class Diverged(ValueError):
    """Raised when the parameters become non-finite."""


def instance_for(problem: SparseProblem, settings: Settings) -> Instance:
    """Return the problem's instance, after checking that it supports these settings.

    Raises:
        ValueError: if the data is missing or corrupt, or does not support the settings.
    """
    if isinstance(problem, Problem):
        raise ValueError("problem is a PyTorch problem; use offbeat.hogwild.count_collisions")
    instance = problem.instance()
    if settings.adds == "atomic" and isinstance(instance.costs, CutCosts):
        raise ValueError(
            "graph cuts do not support atomic adds, because updates project onto the simplex; "
            "use plain"
        )
    return instance


class Training:
    """The state of a training run: the problem instance, the replicas of x and the metrics.

    Raises:
        ValueError: if the problem does not support the settings.
    """

    def __init__(self, problem: SparseProblem, settings: Settings) -> None:
        self.problem = problem
        self.instance = instance_for(problem, settings)
        self.step = settings.step or self.instance.step or problem.step
        hold = settings.hold
        if settings.scheme == "hogwild++" and hold is None:
            mean_edge_size = float(self.instance.sizes().mean()) * self.instance.width
            hold = default_hold(len(self.instance.start), mean_edge_size, settings.copies)
        self.settings = dataclasses.replace(settings, step=self.step, hold=hold)
        self.x: NDArray[Any] = np.repeat(self.instance.start[None], settings.copies, axis=0)
        """The replicas (copies, d): one per averaged worker or HogWild++ cluster, else one."""
        self.epochs = [self._evaluate(0.0)]

    def run(
        self, epoch: Callable[[Any, np.random.Generator], float], report: Report | None
    ) -> None:
        """Train for all epochs, evaluating after each.

        Args:
            epoch: trains one epoch, given the step size and a generator for shuffling, and returns
                its duration in seconds.
            report: called after each epoch with its number and metrics.

        Raises:
            Diverged: if the objective becomes non-finite.
        """
        rng = np.random.default_rng(self.settings.seed)
        for number in range(self.settings.epochs):
            step = self.x.dtype.type(self.step * self.settings.decay**number)
            seconds = epoch(step, rng)
            self.epochs.append(self._evaluate(self.epochs[-1].seconds + seconds))
            if report is not None:
                report(number + 1, self.epochs[-1])
            if not np.isfinite(self.epochs[-1].objective):
                raise Diverged(
                    f"{self.settings.scheme} diverged in epoch {number + 1} with step "
                    f"{self.step:g}; use a smaller step size (--step)"
                )

    def _evaluate(self, seconds: float) -> Epoch:
        mean = self.x.mean(0)
        return Epoch(
            seconds=seconds,
            objective=self.instance.objective(mean),
            errors=self.instance.errors(mean),
        )

    def outcome(
        self, *, simulated: bool, collisions: Collisions | None, notes: Sequence[str] = ()
    ) -> Outcome:
        """Return the run's result. Its parameters are the mean of the replicas."""
        first, last = self.epochs[0].objective, self.epochs[-1].objective
        if last > first:
            advice = "use a smaller step size (--step), or scale the features"
            notes = [*notes, f"the objective rose from {first:.4g} to {last:.4g}; {advice}"]
        return Outcome(
            problem=label(self.problem),
            settings=self.settings,
            simulated=simulated,
            edges=self.instance.edges,
            width=self.instance.width,
            sparsity=self.instance.sparsity,
            optimum=self.instance.optimum,
            epochs=self.epochs,
            x=self.x.mean(0),
            collisions=collisions,
            machine="" if simulated else machine(),
            notes=list(notes),
        )


def new_watch(threads: int, vertices: int = 0) -> Watch:
    """Return the counters in which threads record collisions. Without vertices, it is off."""
    return Watch(
        on=vertices > 0,
        last=np.zeros(vertices, np.int64),
        collisions=np.zeros((threads, vertices), np.int64),
        made=np.zeros((threads, vertices), np.int64),
        counted=np.zeros(vertices, np.int64),
        finished=np.zeros((threads, 8), np.int64),
        lag=np.zeros((threads, 2), np.int64),
    )


def new_shared_state(vertices: int) -> Shared:
    """Return the shared state for the start of an epoch: all locks free and all counters zero."""
    return Shared(
        locks=np.zeros(vertices, np.int32),
        taken=np.zeros(1, np.int64),
        turn=np.zeros(1, np.int64),
        stop=np.zeros(1, np.int64),
    )


def train_serially(
    instance: Instance, order: NDArray[np.int64], x: NDArray[Any], step: Any
) -> None:
    """Train x (d,) on the edges of `order`, using only the calling thread."""
    rules = Rules(
        locked=LOCK_NOTHING, atomic=False, delay_ns=0, most=instance.most, chunk=len(order)
    )
    ring = ring_of(x[None, :0], 0)  # A ring of one empty replica never exchanges.
    work(instance.costs, order, x, step, rules, new_shared_state(0), new_watch(1), ring, 0)
