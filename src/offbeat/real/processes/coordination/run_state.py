"""The state of a real run as a whole: its clock, progress, pending faults and outcome."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from ....cluster import Fault
from ....engine.recording.journal import JOURNALS_FOLDER, Journals
from ....experiments.identity.sent_variables import SentVariables
from ....experiments.stops import Stop
from ....system.forks import import_timeout
from ....training.checkpoint import Checkpoint
from ....training.experiment_setup import ExperimentSetup, Progress
from ..worker import control
from .evaluations import Evaluations

MIN_STARTUP_TIMEOUT = 120.0
"""The minimum timeout for starting a process, in seconds."""
LOADING_FACTOR = 10.0
"""How many times slower another machine may be at loading the data and building the model."""
MIN_BANDWIDTH = 1e7
"""The lowest assumed link bandwidth, in bytes per second."""
STATE_COPIES = 4
"""The assumed size of a node's state, in parameter copies: three for Adam, one for the method."""


@dataclass(kw_only=True)
class PendingRestore:
    """A rollback or a join in progress, which restores all processes to consistent states."""

    states: Mapping[int, bytes]
    """The state to restore, by rank. A node without one starts from its initial state."""
    checkpoint: Checkpoint | None
    """The progress of the run at those states, or None for its start."""
    is_rollback: bool
    pause_id: int | None
    """The pause request still in effect, if any."""
    timeout: float
    """Seconds for new processes to build their model and connect to the others."""
    deadline: float = math.inf
    begun: bool = False
    """Whether the states have been sent at least once, which resets the processes' counters."""
    is_sent: bool = False
    """Whether the states have been sent since the last change in membership."""

    def resend(self) -> None:
        """Schedule sending the states to all processes, after a change in membership."""
        self.is_sent, self.deadline = False, time.monotonic() + self.timeout


class RunState:
    """The coordinator's state that belongs to no single process or checkpoint."""

    def __init__(
        self,
        setup: ExperimentSetup,
        directory: Path | None = None,
        progress: Progress | None = None,
        resume: Checkpoint | None = None,
    ) -> None:
        self.setup, self.experiment = setup, setup.experiment
        self.directory, self.resume = directory, resume
        self.journals: Journals | None = None
        if directory is not None and not self.experiment.method.shares_parameters:
            self.journals = Journals(directory / JOURNALS_FOLDER)
        self.evaluations = Evaluations(setup, progress)
        self.definitions: tuple[str, ...] = ()
        """The user's classes and functions that the processes of this machine import again."""
        self.variables: SentVariables = {}
        self.steps: tuple[float, ...] = ()
        """The `expected_steps` that one of those processes must find, if any."""
        self.began = 0
        """The start time on the monotonic clock, in nanoseconds. 0 before the run starts."""
        self.stop: Stop | None = None
        """The reason that no more gradients are started, or None while training."""
        self.interrupted = False
        self.is_over = False
        """Whether the run is collecting results or shutting down."""
        self.restore: PendingRestore | None = None
        self.faults: list[Fault] = []
        """The scheduled faults that have not been injected yet, in order."""
        self.slowdowns: list[Fault] = []
        """The faults of kind `slow` that are in effect."""
        self.notes: list[str] = []
        """One-line messages for the user."""

    @property
    def seconds(self) -> float:
        """The time since the run began."""
        return (time.perf_counter_ns() - self.began) / 1e9

    def note(self, text: str) -> None:
        self.notes.append(text)

    def interrupt(self) -> None:
        self.interrupted = True

    def limit_reached(self) -> Stop | None:
        """Return why the run must end now: "seconds", "accuracy", "train_loss" or "early"."""
        budget = self.experiment.budget
        if self.evaluations.met_target is not None:
            return self.evaluations.met_target.limit
        if budget.seconds is not None and self.seconds >= budget.seconds:
            return "seconds"
        return "early" if self.evaluations.is_stop_requested else None

    def start_message(self) -> control.Start:
        return control.Start(
            began=self.began,
            boot_id=control.boot_id(),
            elapsed=time.perf_counter_ns() - self.began,
            ending=self.stop is not None,
            drops_gradients=self.experiment.drops_gradients,
        )

    def startup_timeout(self) -> float:
        """Return the timeout, in seconds, for a process to load the data and build the model."""
        imports = import_timeout(self.setup.host_count())
        return MIN_STARTUP_TIMEOUT + imports + LOADING_FACTOR * self.setup.loading

    def transfer_timeout(self, nodes: int) -> float:
        """Return the timeout, in seconds, for sending the states of this many nodes."""
        return nodes * STATE_COPIES * self.setup.initial.nbytes / MIN_BANDWIDTH
