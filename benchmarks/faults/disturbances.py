"""Fault-injection runs that kill or pause processes at random times.

`run_stormy` (several kills) and `run_paused` run an experiment while a thread sends signals to its
processes. Each returns an `ObservedRun`, whose `wrong()` lists the failed checks.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import threading
from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

from torch import Tensor

from offbeat.cluster import Fault
from offbeat.experiments.experiment import Experiment
from offbeat.testing.observed import (
    DEADLINE_SECONDS,
    ObservedRun,
    run_with_deadline,
    wrong_with_samples,
)
from tests.support.leaks import descendants

from .recoveries import CHECKPOINT_SECONDS

KILL_GAP_SECONDS = (0.0, 0.01, 0.05, 0.2, 0.5)
"""Seconds between two kills. A new process needs a few tenths of a second to join."""
KILLS_PER_RUN = 2
"""Kills per run. Of three initial workers, one survives for the others to copy the model from."""
JOIN_SECONDS = 0.2
"""Seconds after which the last worker joins."""
END_OFFSETS = (-0.05, 0.1)
"""With a time budget, the range of the first kill in seconds, relative to the end of the run."""
PAUSE_SECONDS = (0.001, 0.01, 0.05, 0.2)
"""Durations of a pause, all far below the liveness timeout."""
PAUSE_GAP_SECONDS = (0.001, 0.01, 0.05)
"""Seconds between two pauses."""
EXPECTED_NOTES = (
    " joined at ",
    "workers were absent for part of the run",
    "gradients never reached the model",
    " took longer than the injected",
    "tensors are not split",
    "if shares arrive late",
    "data may never be used",
    "nothing was averaged",
    "has no @dataclass",
)
"""Substrings of the notes that a paused run may report."""


class Disturbance(threading.Thread, ABC):
    """A context manager that injects faults into child processes started while it is active.

    `seed` determines the faults, targets and times. The state of a target depends on real timing.
    """

    def __init__(self, seed: str) -> None:
        super().__init__(name=type(self).__name__, daemon=True)
        self.count = 0
        """The number of faults injected."""
        self._rng = random.Random(seed)
        self._spared = frozenset(descendants())
        """The processes that existed before the run, which are never targeted."""
        self._stopped = threading.Event()

    @abstractmethod
    def run(self) -> None: ...

    def _victim(self) -> int | None:
        """Return the PID of a random process started since this object was created, if any."""
        victims = sorted(descendants().keys() - self._spared)
        return self._rng.choice(victims) if victims else None

    def end(self) -> None:
        """Stop injecting faults."""
        self._stopped.set()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.end()
        self.join()


class Killer(Disturbance):
    """Kills a given number of random processes after `begin` is called.

    Args:
        after: Range from which the delay before the first kill is sampled, in seconds.
    """

    def __init__(self, seed: str, kills: int, after: tuple[float, float] = (0.0, 0.0)) -> None:
        super().__init__(seed)
        self._kills = kills
        self._first_delay = self._rng.uniform(*after)
        self._begun = threading.Event()

    def begin(self) -> None:
        self._begun.set()

    def run(self) -> None:
        self._begun.wait()
        self._stopped.wait(self._first_delay)
        while self.count < self._kills and not self._stopped.wait(
            self._rng.choice(KILL_GAP_SECONDS)
        ):
            if (victim := self._victim()) is not None:
                with contextlib.suppress(ProcessLookupError):  # The process has just exited.
                    os.kill(victim, signal.SIGKILL)
                    self.count += 1

    def end(self) -> None:
        super().end()
        self._begun.set()  # Wake `run` if `begin` was never called.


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
        # Count the late worker as lost too, since it does not make up the gradients that it missed.
        lost = self.kills + 1 if self.run.experiment.method.survives_loss else 0
        return wrong_with_samples(self.run, lost=lost)


def _with_late_worker(experiment: Experiment, at: float) -> Experiment:
    late = Fault(kind="join", rank=experiment.cluster.workers - 1, at=at)
    return replace(experiment, cluster=replace(experiment.cluster, faults=(late,)))


def run_stormy(
    experiment: Experiment,
    directory: Path,
    seed: str,
    whole: Tensor | None = None,
    deadline: float = DEADLINE_SECONDS,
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
        experiment = _with_late_worker(experiment, JOIN_SECONDS)
    end = experiment.budget.seconds
    after = (0.0, 0.0) if end is None else (end + END_OFFSETS[0], end + END_OFFSETS[1])
    with Killer(seed, KILLS_PER_RUN, after) as killer:
        run, seconds = run_with_deadline(
            experiment,
            directory,
            deadline,
            f"kills with seed {seed}",
            checkpoint_every=CHECKPOINT_SECONDS,
            on_begin=killer.begin,
        )
    return StormyRun(
        run=run,
        seconds=seconds,
        journals=directory / "journals",
        kills=killer.count,
        whole=whole,
    )


class Pauser(Disturbance):
    """Briefly suspends one process at a time with SIGSTOP."""

    def run(self) -> None:
        while not self._stopped.wait(self._rng.choice(PAUSE_GAP_SECONDS)):
            if (victim := self._victim()) is not None:
                self._pause(victim, self._rng.choice(PAUSE_SECONDS))

    def _pause(self, victim: int, seconds: float) -> None:
        with contextlib.suppress(ProcessLookupError):  # The process has just exited.
            os.kill(victim, signal.SIGSTOP)
            self.count += 1
            self._stopped.wait(seconds)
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
        failures = self.wrong_with_result(self.whole)
        # A paused process must not be reported as failed.
        unexpected = [n for n in self.run.notes if not any(part in n for part in EXPECTED_NOTES)]
        return failures + unexpected

    def wrong_with_budget(self) -> list[str]:
        experiment = self.run.experiment
        if experiment.cluster.faults:
            # A worker that joins late does not make up the part of its quota that it missed.
            return wrong_with_samples(self.run, lost=experiment.quota is not None)
        return super().wrong_with_budget()


def run_paused(
    experiment: Experiment,
    directory: Path,
    seed: str,
    whole: Tensor | None = None,
    join: float | None = None,
    deadline: float = DEADLINE_SECONDS,
) -> PausedRun:
    """Run an experiment and pause its processes at random. Call from the main thread.

    Args:
        seed: Seed for the pauses.
        join: Seconds until the last worker joins. If None, it is present from the start.

    Raises:
        TimeoutError: If the run exceeds `deadline` seconds. The run is terminated.
    """
    if join is not None:
        experiment = _with_late_worker(experiment, join)
    with Pauser(seed) as pauser:
        run, seconds = run_with_deadline(
            experiment, directory, deadline, f"pauses with seed {seed}"
        )
    return PausedRun(
        run=run,
        seconds=seconds,
        journals=directory / "journals",
        pauses=pauser.count,
        whole=whole,
    )
