"""Fault-injection runs that briefly suspend processes to imitate an overloaded machine."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import signal
from dataclasses import dataclass
from pathlib import Path

from torch import Tensor

from ..cluster import Fault
from ..experiments.experiment import Experiment
from .disturbances import Disturbance
from .observed import DEADLINE, ObservedRun, carried_out, wrong_with_samples

LENGTHS = (0.001, 0.01, 0.05, 0.2)
"""Seconds of a pause; far fewer than after which anybody counts as gone."""
GAPS = (0.001, 0.01, 0.05)
"""Seconds between two."""
EXPECTED = (" joined at ", " took longer than the injected")
"""In what a run may remark when it is paused."""


class Pauser(Disturbance):
    """Briefly suspends one process at a time with SIGSTOP."""

    def run(self) -> None:
        while not self._over.wait(self._rng.choice(GAPS)):
            if (victim := self._victim()) is not None:
                self._pause(victim, self._rng.choice(LENGTHS))

    def _pause(self, victim: int, seconds: float) -> None:
        with contextlib.suppress(ProcessLookupError):  # It has just ended.
            os.kill(victim, signal.SIGSTOP)
            self.count += 1
            self._over.wait(seconds)
            os.kill(victim, signal.SIGCONT)


@dataclass(frozen=True, kw_only=True, eq=False)
class PausedRun(ObservedRun):
    """A run whose processes were paused, which must not affect its result.

    Args:
        pauses: Number of pauses.
        whole: The model (d,) of the fault-free run, if it does not depend on timing.
    """

    pauses: int
    whole: Tensor | None = None

    @property
    def struck(self) -> bool:
        return self.pauses > 0

    def wrong(self) -> list[str]:
        found = self.wrong_with_result(self.whole)
        # A pause is no end, and whoever is paused is not given up.
        return found + [n for n in self.run.notes if not any(part in n for part in EXPECTED)]

    def wrong_with_budget(self) -> list[str]:
        experiment = self.run.experiment
        if experiment.cluster.faults:
            # Of a share of its own, who comes late does not do what it has missed.
            return wrong_with_samples(self.run, lost=experiment.quota is not None)
        return super().wrong_with_budget()


def run_paused(
    experiment: Experiment,
    directory: Path,
    seed: str,
    whole: Tensor | None = None,
    join: float | None = None,
    deadline: float = DEADLINE,
) -> PausedRun:
    """Run an experiment and pause its processes at random. Call from the main thread.

    Args:
        seed: Seed for the pauses.
        join: Seconds until the last worker joins. If None, it is present from the start.

    Raises:
        TimeoutError: If the run exceeds `deadline` seconds. The run is terminated.
    """
    if join is not None:
        late = Fault(kind="join", rank=experiment.cluster.workers - 1, at=join)
        cluster = dataclasses.replace(experiment.cluster, faults=(late,))
        experiment = dataclasses.replace(experiment, cluster=cluster)
    with Pauser(seed) as pauser:
        run, seconds = carried_out(experiment, directory, deadline, f"pauses with seed {seed}")
    return PausedRun(
        run=run,
        seconds=seconds,
        journals=directory / "journals",
        pauses=pauser.count,
        whole=whole,
    )
