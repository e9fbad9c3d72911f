"""Runs that must finish after a kill, from a checkpoint or with a worker that rejoins."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from pathlib import Path

from torch import Tensor

from offbeat.cluster import Fault
from offbeat.experiments.experiment import Experiment
from offbeat.real.processes.worker.fault_injection import FaultInjector
from offbeat.testing.kills import KilledRun, run_killed
from offbeat.testing.observed import DEADLINE_SECONDS, wrong_with_samples

CHECKPOINT_SECONDS = 0.1
"""The checkpoint interval of a run that must recover."""


@dataclass(frozen=True, kw_only=True, eq=False)
class RecoveredRun(KilledRun):
    """A checkpointed run that must finish regardless of which process was killed.

    Args:
        whole: The model (d,) of the fault-free run, if it does not depend on timing.
    """

    whole: Tensor | None = None

    @property
    def needed(self) -> bool:
        """Whether the run requires the targeted node to continue."""
        server = self.where.rank >= self.run.experiment.cluster.workers
        return server or not self.run.experiment.method.survives_loss

    def wrong(self) -> list[str]:
        # A run that continued without the killed worker differs from the fault-free one.
        is_comparable = self.needed or not self.struck
        return self.wrong_with_result(self.whole if is_comparable else None)

    def wrong_with_budget(self) -> list[str]:
        if self.struck and self.needed:
            # The journals begin at the rollback, so they lack the earlier gradients.
            return wrong_with_samples(self.run, lost=False)
        return super().wrong_with_budget() + wrong_with_samples(self.run, lost=self.struck)


@dataclass(frozen=True, kw_only=True, eq=False)
class RejoinedRun(KilledRun):
    """A run in which the killed worker rejoins through the cluster's fault schedule."""

    @property
    def joined(self) -> bool:
        return f"node {self.where.rank} (worker) joined at" in " ".join(self.run.notes)

    def wrong(self) -> list[str]:
        failures = self.wrong_with_result()
        if not self.joined:
            return [*failures, "no worker joined"]
        computed = self.run.trace.gradients["node"]
        if not (computed == self.where.rank).any():
            failures.append("the rejoined worker computed no gradients")
        return failures

    def wrong_with_budget(self) -> list[str]:
        return wrong_with_samples(self.run, lost=self.struck)


def run_recovering(
    experiment: Experiment,
    where: FaultInjector,
    directory: Path,
    whole: Tensor | None,
    deadline: float = DEADLINE_SECONDS,
) -> RecoveredRun:
    """Run an experiment with checkpoints and kill a process at the chosen await.

    Raises:
        TimeoutError: If the run exceeds `deadline` seconds. The run is terminated.
    """
    killed = run_killed(experiment, where, directory, deadline, CHECKPOINT_SECONDS)
    return RecoveredRun(**vars(killed), whole=whole)


def run_rejoining(
    experiment: Experiment,
    where: FaultInjector,
    directory: Path,
    at: float,
    deadline: float = DEADLINE_SECONDS,
) -> RejoinedRun:
    """Run an experiment, kill a worker at the chosen await and let it rejoin at `at` seconds.

    A worker that has not reached the await shortly before that time is killed anyway.

    Raises:
        TimeoutError: If the run exceeds `deadline` seconds. The run is terminated.
    """
    crash = Fault(kind="crash", rank=where.rank, at=at - 0.2)
    join = Fault(kind="join", rank=where.rank, at=at)
    cluster = dataclasses.replace(experiment.cluster, faults=(crash, join))
    planned = dataclasses.replace(experiment, cluster=cluster)
    return RejoinedRun(**vars(run_killed(planned, where, directory, deadline)))
