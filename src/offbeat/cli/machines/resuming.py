"""`--checkpoint` and `--resume` of `offbeat run`.

`choose_checkpoint` selects the checkpoint, either for `--resume` or because torchrun or SLURM
restarted the job with the same `--out`. `Resumption.over` then checks whether any training is left.
`CheckpointSettings` passes the checkpoint and the interval on to the coordinator.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from ...encoding import EncodingError
from ...engine.node_state import CaptureError, read_state
from ...experiments.experiment import Experiment
from ...experiments.parsing.command_options import Arguments
from ...real.processes.coordination.processes import run_processes
from ...real.processes.coordination.remote_machines import RendezvousSettings
from ...real.rendezvous import torchrun
from ...runs.run import Run, load_run
from ...training.checkpoint import (
    Checkpoint,
    CheckpointError,
    checkpoints,
    latest_checkpoint,
)
from ...training.divergence import divergence_error
from ...training.experiment_setup import Progress
from ..errors import UsageError, one_line, usage_errors
from ..job_marker import is_requeued_in, read_marker
from ..training import Execute, directory_to_resume, with_saved_settings


def restart_directory(out: str | None) -> str | None:
    """Return `out` if this process coordinates a restarted job that has already used it.

    torchrun counts restarts only on the failed rank's machine, and a job that is submitted again
    has none. So under a launcher, checkpoints alone are also taken for a restart.
    """
    if out is None:
        return None
    if not torchrun.has_launcher():
        return out if is_requeued_in(Path(out)) else None
    first_line, _, _ = read_marker(Path(out)).partition("\n")
    is_marked = torchrun.is_of_this_job(first_line) or is_requeued_in(Path(out))
    return out if torchrun.is_rank_zero() and (is_marked or checkpoints(Path(out))) else None


@dataclass(frozen=True, kw_only=True)
class Ended:
    """The message and exit code for a run that has already ended and saved its results."""

    line: str
    code: int = 0


@dataclass(frozen=True, kw_only=True)
class CheckpointSettings:
    """The coordinator's checkpoint interval in seconds, and the checkpoint to resume from.

    `over` is set if the run has already ended.
    """

    every: float | None
    resume: Checkpoint | None
    over: Ended | None = None
    timeout: float = 120.0
    """Seconds to wait with fewer than `min_workers` workers, before saving and ending the run."""

    def executor(self, rendezvous: RendezvousSettings | None) -> Execute:
        """Return the function that coordinates the run. `rendezvous` is None on one machine."""

        def execute(experiment: Experiment, progress: Progress | None, out: Path | None) -> Run:
            return run_processes(
                experiment,
                out,
                progress,
                rendezvous,
                checkpoint_every=self.every,
                resume=self.resume,
                timeout=self.timeout,
            )

        return execute


@dataclass(frozen=True, kw_only=True)
class Resumption:
    """The checkpoint to resume from, if any, and notes about skipped checkpoints."""

    checkpoint: Checkpoint | None = None
    notes: Sequence[str] = ()
    existing: Sequence[int] = ()
    """The numbers of the checkpoints that were in the directory when this one was chosen."""

    def require_newest(self, directory: Path) -> None:
        """Check that no other run has changed the checkpoints. Call this with the directory locked.

        Raises:
            UsageError: if the checkpoints have changed since they were read.
        """
        if self.checkpoint is not None and checkpoints(directory) != self.existing:
            raise UsageError(
                f"the checkpoints in {directory} changed during startup; resume it again"
            )

    def over(self, directory: str, experiment: Experiment) -> Ended | None:
        """Return the outcome if the run in `directory` has ended and saved its results, else None.

        Raises:
            UsageError: if the checkpoint belongs to another experiment.
        """
        if self.checkpoint is None:
            return None
        try:
            self.checkpoint.require_same(experiment)
        except ValueError as error:
            raise UsageError(one_line(error)) from error
        if target := _met_target(Path(directory), experiment):
            advice = f"set a stricter --budget.{target} to continue"
            return Ended(line=f"the run in {directory} already ended at its target; {advice}")
        limit = reached_limit(self.checkpoint, experiment)
        results = _saved_results(Path(directory), self.checkpoint)
        if limit is None or results is None:
            return None
        diverged = divergence_error(results.metrics)
        if results.error is not None and diverged is None:
            return None  # Resuming from the checkpoint may succeed.
        if diverged is not None:
            line = f"the run in {directory} already ended after {limit} with an error: {diverged}"
            return Ended(line=line, code=1)
        advice = "increase --budget.samples, --budget.epochs or --budget.seconds to continue"
        line = f"the run in {directory} already ended after {limit}; {advice}"
        return Ended(line=line)


def reached_limit(checkpoint: Checkpoint, experiment: Experiment) -> str | None:
    """Describe the budget limit or target that the checkpoint has reached, or return None."""
    budget = experiment.budget
    if _samples_exhausted(checkpoint, experiment):
        return f"{checkpoint.samples:,} samples"
    if budget.seconds is not None and checkpoint.seconds >= budget.seconds:
        return f"{checkpoint.seconds:.3g} seconds"
    accuracy = checkpoint.metrics[-1].accuracy if checkpoint.metrics else float("nan")
    if budget.accuracy is not None and accuracy >= budget.accuracy:
        return f"reaching an accuracy of {accuracy:.2%}"
    if checkpoint.metrics and budget.target_reached(checkpoint.metrics[-1]):
        return f"reaching a training loss of {checkpoint.metrics[-1].train_loss:.3g}"
    return None


def _met_target(directory: Path, experiment: Experiment) -> str | None:
    """Return the target that the saved model meets. The checkpoint may be before or past it."""
    with suppress(ValueError, IndexError):
        run = load_run(directory)
        if run.stop not in ("error", "interrupted"):
            return experiment.budget.target_reached(run.metrics[-1])
    return None


def _saved_results(directory: Path, checkpoint: Checkpoint) -> Run | None:
    """Load the saved results if they cover at least as many samples as the checkpoint.

    If the launcher was killed just before the end, the results are missing or date from before the
    run was resumed.
    """
    with suppress(ValueError, IndexError):
        run = load_run(directory)
        if run.metrics[-1].samples >= checkpoint.samples:
            return run
    return None


def _samples_exhausted(checkpoint: Checkpoint, experiment: Experiment) -> bool:
    """Return whether the budget allows no further gradients.

    In most methods, the remaining workers take over unused budget. In a synchronous method each
    worker has a fixed quota, and the quota of a lost worker stays unused.
    """
    if experiment.quota is None:
        return checkpoint.samples >= experiment.gradients * experiment.batch_size
    surviving_workers = [rank for rank in checkpoint.nodes if rank < experiment.cluster.workers]
    try:
        states = (read_state(checkpoint.node(rank)) for rank in surviving_workers)
        # `requests` counts the gradients that a worker has asked for.
        return all(state.requests >= experiment.quota for state in states)
    except CheckpointError, CaptureError, EncodingError:
        return False  # The error is reported when the checkpoint is resumed.


def choose_checkpoint(arguments: Arguments) -> tuple[Resumption, Arguments]:
    """Return the checkpoint to resume from, and the arguments with its experiment as defaults.

    A restarted job resumes from the latest checkpoint in `--out`, if there is one.

    Raises:
        UsageError: if the `--resume` directory has no checkpoint.
    """
    directory = directory_to_resume(arguments)
    if directory is None:
        restarted = restart_directory(arguments.value("out"))
        if restarted is None or not checkpoints(Path(restarted)):
            return Resumption(), arguments
        return _resume_from_latest(Path(restarted)), arguments
    resumed = _resume_from_latest(directory)
    # Samples and epochs measure the same limit, so if one is given, clear the other's saved value.
    limits = ("budget.samples", "budget.epochs")
    omitted = [name for name in limits if arguments.value(name) in (None, "null")]
    if len(omitted) == 1:
        arguments = replace(arguments, options=[(omitted[0], "null"), *arguments.options])
    return resumed, with_saved_settings(resumed.checkpoint, arguments)


def _resume_from_latest(directory: Path) -> Resumption:
    existing = checkpoints(directory)
    with usage_errors():
        checkpoint, notes = latest_checkpoint(directory)
    return Resumption(checkpoint=checkpoint, notes=notes, existing=existing)
