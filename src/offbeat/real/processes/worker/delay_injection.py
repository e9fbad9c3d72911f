"""Delay injection: slow a real run's gradients down to modelled compute times."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from dataclasses import dataclass

from ....engine.clock import SECOND, nanoseconds
from ....experiments.experiment import Experiment
from ....system.waiting import wait_for


@dataclass(kw_only=True)
class DelayCounts:
    """Counts a worker's gradients, and those that took longer than the injected compute time."""

    late: int = 0
    gradients: int = 0


class DelayInjector:
    """Delays the gradients of one host.

    With `experiment.inject`, each gradient takes as long as in the simulator, using the same random
    stream. Otherwise, only a slow fault adds delay. No lock is held during the delay, so messages
    are handled as they are during computation.
    """

    def __init__(self, experiment: Experiment) -> None:
        self.slowdown = 1.0
        """The factor of the slow fault currently in effect."""
        self.delay_counts: dict[int, DelayCounts] = {}
        self._compute_times = experiment.compute_times
        self._times: dict[int, Iterator[float]] = {}
        self._disabled = threading.Event()

    def injected(self, rank: int) -> int:
        """Draw the duration of the next gradient in nanoseconds."""
        if rank not in self._times:
            self._times[rank] = self._compute_times(rank)
            self.delay_counts[rank] = DelayCounts()
        return nanoseconds(next(self._times[rank]) * self.slowdown)

    def pad(self, rank: int, took: int, injected: int | None) -> None:
        """Sleep for the rest of a gradient's duration. `took` and `injected` are in nanoseconds."""
        if injected is None:
            wanted = round(took * self.slowdown)
        else:
            wanted = injected
            self.delay_counts[rank].gradients += 1
            self.delay_counts[rank].late += took > injected
        if wanted > took:
            wait_for(self._disabled, (wanted - took) / SECOND)

    def end(self) -> None:
        """Interrupt and disable delays because the run is ending."""
        self._disabled.set()

    def resume(self) -> None:
        """Enable delays again after a rollback."""
        self._disabled.clear()
