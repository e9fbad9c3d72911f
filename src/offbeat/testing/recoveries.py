"""Fault-injection runs in which a killed process is replaced or rejoins."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import Tensor

from ..cluster import Fault
from ..experiments.experiment import Experiment
from .chaos import Saboteur
from .kills import KilledRun, run_killed
from .observed import DEADLINE, wrong_with_samples

CHECKPOINTS = 0.1
"""Seconds between those of a run that is to recover."""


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
        return self.wrong_with_result(self.whole if self.needed or not self.struck else None)

    def wrong_with_budget(self) -> list[str]:
        if self.struck and self.needed:
            # The journals begin where all went back to.
            return wrong_with_samples(self.run, lost=False)
        return super().wrong_with_budget() + wrong_with_samples(self.run, lost=self.struck)


@dataclass(frozen=True, kw_only=True, eq=False)
class RejoinedRun(KilledRun):
    """A run in which the killed worker rejoins through the cluster's fault schedule."""

    @property
    def joined(self) -> bool:
        return f"node {self.where.rank} (worker) joined at" in " ".join(self.run.notes)

    def wrong(self) -> list[str]:
        found = self.wrong_with_result()
        if not self.joined:
            return [*found, "no worker joined"]
        computed = self.run.trace.gradients["node"]
        if not (computed == self.where.rank).any():
            found.append("the rejoined worker computed no gradients")
        return found

    def wrong_with_budget(self) -> list[str]:
        return wrong_with_samples(self.run, lost=self.struck)


def run_recovering(
    experiment: Experiment,
    where: Saboteur,
    directory: Path,
    whole: Tensor | None,
    deadline: float = DEADLINE,
) -> RecoveredRun:
    """Run an experiment with checkpoints and kill a process at the chosen await.

    Raises:
        TimeoutError: If the run exceeds `deadline` seconds. The run is terminated.
    """
    killed = run_killed(experiment, where, directory, deadline, checkpoint_every=CHECKPOINTS)
    return RecoveredRun(**_fields(killed), whole=whole)


def run_rejoining(
    experiment: Experiment,
    where: Saboteur,
    directory: Path,
    at: float,
    deadline: float = DEADLINE,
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
    return RejoinedRun(**_fields(run_killed(planned, where, directory, deadline)))


def _fields(killed: KilledRun) -> dict[str, Any]:
    return {field.name: getattr(killed, field.name) for field in dataclasses.fields(killed)}
