"""Fault-injection runs that kill several processes, including during recovery and joins."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import signal
import threading
from dataclasses import dataclass
from pathlib import Path

from torch import Tensor

from ..cluster import Fault
from ..experiments.experiment import Experiment
from .disturbances import Disturbance
from .observed import DEADLINE, ObservedRun, carried_out, wrong_with_samples
from .recoveries import CHECKPOINTS

GAPS = (0.0, 0.01, 0.05, 0.2, 0.5)
"""Seconds between two kills: a process that comes takes some tenths until it takes part."""
KILLS = 2
"""Of three workers and one that joins, so that somebody is left whose model the others can have."""
JOIN = 0.2
"""Seconds after which the last worker joins."""
ENDING = (-0.05, 0.1)
"""Seconds, from when time is up, between which the first kill comes if the budget is of time."""


class Killer(Disturbance):
    """Kills a given number of random processes after `begin` is called.

    Args:
        after: Range from which the delay before the first kill is sampled, in seconds.
    """

    def __init__(self, seed: str, kills: int, after: tuple[float, float] = (0.0, 0.0)) -> None:
        super().__init__(seed)
        self._kills = kills
        self._after = self._rng.uniform(*after)
        self._begun = threading.Event()

    def begin(self) -> None:
        self._begun.set()

    def run(self) -> None:
        self._begun.wait()
        self._over.wait(self._after)
        while self.count < self._kills and not self._over.wait(self._rng.choice(GAPS)):
            if (victim := self._victim()) is not None:
                with contextlib.suppress(ProcessLookupError):  # It has just ended.
                    os.kill(victim, signal.SIGKILL)
                    self.count += 1

    def end(self) -> None:
        super().end()
        self._begun.set()


@dataclass(frozen=True, kw_only=True, eq=False)
class StormyRun(ObservedRun):
    """A checkpointed run that must finish although several processes were killed.

    Args:
        kills: Number of processes killed.
        whole: The model (d,) of the fault-free run, if it does not depend on timing.
    """

    kills: int
    whole: Tensor | None = None

    @property
    def struck(self) -> bool:
        return self.kills > 0

    def wrong(self) -> list[str]:
        return self.wrong_with_result(self.whole)

    def wrong_with_budget(self) -> list[str]:
        # Of a share of its own, who comes late does not do what it has missed.
        lost = self.kills + 1 if self.run.experiment.method.survives_loss else 0
        return wrong_with_samples(self.run, lost=lost)


def run_stormy(
    experiment: Experiment,
    directory: Path,
    seed: str,
    whole: Tensor | None = None,
    deadline: float = DEADLINE,
) -> StormyRun:
    """Run an experiment and kill random processes. Call from the main thread.

    If the method supports joining, the last worker joins late so that kills can overlap with the
    join. With a time budget, the kills occur near its end.

    Args:
        seed: Seed for the kills.

    Raises:
        TimeoutError: If the run exceeds `deadline` seconds. The run is terminated.
    """
    if experiment.method.survives_loss:
        late = Fault(kind="join", rank=experiment.cluster.workers - 1, at=JOIN)
        cluster = dataclasses.replace(experiment.cluster, faults=(late,))
        experiment = dataclasses.replace(experiment, cluster=cluster)
    end = experiment.budget.seconds
    after = (0.0, 0.0) if end is None else (end + ENDING[0], end + ENDING[1])
    with Killer(seed, KILLS, after) as killer:
        run, seconds = carried_out(
            experiment,
            directory,
            deadline,
            f"kills with seed {seed}",
            checkpoint_every=CHECKPOINTS,
            on_begin=killer.begin,
        )
    return StormyRun(
        run=run,
        seconds=seconds,
        journals=directory / "journals",
        kills=killer.count,
        whole=whole,
    )
