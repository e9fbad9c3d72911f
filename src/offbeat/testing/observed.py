"""Checks shared by all fault-injection runs.

`kills` and `disturbances` run an experiment as real processes while injecting faults, and return a
subclass of `ObservedRun`. Tests and benchmarks then require its `wrong()` to be empty. Each
`wrong...` function returns one message per failed check.
"""

from __future__ import annotations

import contextlib
import math
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

import torch
from torch import Tensor

from ..engine.causes import Kind
from ..engine.recording.journal import read_journal
from ..experiments.experiment import Experiment
from ..real.processes.coordination.processes import run_processes
from ..runs.run import Run
from ..training.replay import replay_run
from ..util.errors import RunError

DEADLINE_SECONDS = 120.0
"""Seconds after which a run counts as hung."""
UNREPORTED_GRADIENTS = 128
"""An upper bound on the gradients that a worker computes between two reports, 0.25 s apart."""


@dataclass(frozen=True, kw_only=True, eq=False)
class ObservedRun(ABC):
    """A real run with injected faults.

    Args:
        seconds: Time from the start of training until all processes exited.
        journals: The run's journal directory.
    """

    run: Run
    seconds: float
    journals: Path

    @property
    @abstractmethod
    def struck(self) -> bool:
        """Whether the fault was injected before the run ended."""

    @abstractmethod
    def wrong(self) -> list[str]:
        """Return one message per failed check."""

    @property
    def lost(self) -> int | None:
        """The node that did not finish the run, or None if all finished."""
        return None

    def wrong_with_result(self, whole: Tensor | None = None) -> list[str]:
        """Return the failed checks of a run that was expected to finish.

        Args:
            whole: The model (d,) of the fault-free run, or None to skip the comparison.
        """
        run = self.run
        if run.error is not None:
            return [f"error: {run.error}"]
        failures: list[str] = []
        if run.stop != ("samples" if run.experiment.budget.seconds is None else "seconds"):
            failures.append(f"stopped with reason {run.stop} before the budget was spent")
        if not bool(run.vector.isfinite().all()):
            failures.append("the model is not finite")
        first, last = run.metrics[0].loss, run.metrics[-1].loss
        if not (math.isfinite(last) and last < first):
            failures.append(f"the loss went from {first:.4g} to {last:.4g}")
        failures += self.wrong_with_budget()
        if run.experiment.method.shares_parameters:
            # Journals do not record the order of lock-free updates, so there is no replay.
            return failures
        try:
            replayed = replay_run(run.experiment, self.journals)
        except RunError as error:
            return [*failures, f"the replay failed: {error}"]
        if not torch.equal(replayed.vector, run.vector):
            failures.append("the replay produced a different model")
        if not failures and whole is not None and not torch.equal(run.vector, whole):
            failures.append("the model differs from the fault-free run")
        return failures

    def wrong_with_budget(self) -> list[str]:
        """Check the gradient count against the budget, allowing for a failed node's last ones."""
        experiment = self.run.experiment
        if experiment.method.shares_parameters:
            return wrong_with_samples(self.run, lost=self.lost is not None)
        ranks = range(experiment.cluster.workers)
        journals = (read_journal(self.journals / f"node-{rank}.journal") for rank in ranks)
        computed = [sum(e.cause.kind is Kind.GRADIENT for e in journal) for journal in journals]
        # A synchronous method has a quota: a fixed number of gradients for each worker.
        if (quota := experiment.quota) is not None:
            return [
                f"node {rank} computed {count} of {quota} gradients"
                for rank, count in enumerate(computed)
                if count != quota and rank != self.lost
            ]
        total, budget = sum(computed), experiment.gradients
        allowed_missing = 0 if self.lost is None else 1
        if budget - allowed_missing <= total <= budget:
            return []
        return [f"{total} of {budget:g} gradients were computed"]


def wrong_with_samples(run: Run, *, lost: int) -> list[str]:
    """Check the sample count against the budget, allowing for `lost` failed workers."""
    experiment = run.experiment
    batch, samples = experiment.problem.batch_size, [row.samples for row in run.metrics]
    failures: list[str] = []
    if samples != sorted(samples):
        failures.append("the sample count decreased")
    if experiment.budget.samples is None:
        return failures
    # A lost worker's unreported gradients are not counted, nor is its quota, if it has one.
    uncounted = lost * (experiment.quota or UNREPORTED_GRADIENTS)
    fewest = (experiment.gradients - uncounted) * batch
    if not fewest <= samples[-1] <= experiment.gradients * batch:
        failures.append(f"{samples[-1]} of {experiment.gradients * batch:g} samples were computed")
    return failures


def run_with_deadline(
    experiment: Experiment,
    directory: Path,
    deadline: float,
    what: str,
    checkpoint_every: float | None = None,
    on_begin: Callable[[], object] = lambda: None,
) -> tuple[Run, float]:
    """Run an experiment as processes. Call from the main thread.

    Args:
        what: Description of the injected fault, for error messages.
        on_begin: Called when training starts.

    Returns:
        The run, and the seconds from the start of training until all processes exited.

    Raises:
        TimeoutError: If the run exceeds `deadline` seconds. The run is terminated.
    """
    began: list[float] = [time.monotonic()]  # The time of this call, and then that of training.

    def on_metrics(_: object) -> None:
        if len(began) == 1:  # The first row of metrics is recorded when training starts.
            began.append(time.monotonic())
            on_begin()

    with _alarm(deadline, f"{what}: timed out after {deadline:g} s"):
        run = run_processes(experiment, directory, on_metrics, checkpoint_every=checkpoint_every)
    return run, time.monotonic() - began[-1]


@contextlib.contextmanager
def _alarm(seconds: float, text: str) -> Generator[None]:
    def time_out(signum: int, frame: FrameType | None) -> None:
        raise TimeoutError(text)

    before = signal.signal(signal.SIGALRM, time_out)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0.0)
        signal.signal(signal.SIGALRM, before)
