"""The coordinator's main loop, which takes one real run from startup to its results.

The coordinator computes no gradients. It starts child processes (`Members`), polls their status
reports, and decides when to evaluate, checkpoint, recover and stop. Training is over when the run
is *quiescent*: every process is idle, and no message is in flight.
"""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import Any

from ....experiments.experiment import Budget, Experiment
from ....experiments.model_state import refuse_unsavable
from ....experiments.stops import Stop
from ....methods.elastic import min_workers_of
from ....runs.earlier_runs import companions, run_paths
from ....runs.progress import logging_progress
from ....runs.run import Run
from ....system.interrupts import ignore_interrupts, on_first_interrupt, set_sigterm_callback
from ....training.checkpoint import Checkpoint
from ....training.experiment_setup import ExperimentSetup, Progress
from ....training.schedulers import check_schedule
from ....training.shard_settings import require_same_on_shards
from ....training.worker_check import WorkerCode
from ....util.errors import NotResumed, RunError, failure_of
from ....util.notices import Note, NoteKind
from ..worker import control
from . import lifecycle
from .checkpointing import Checkpointer
from .elastic import ElasticRecovery
from .faults import inject_due_faults, remaining_faults
from .joins import with_departed_workers
from .member import Member, describe_waits
from .membership import Members
from .recovery import Recovery
from .remote_machines import RendezvousSettings
from .results import build_run
from .run_state import RunState

MAX_POLL_INTERVAL = 0.1
"""The longest interval between two polls of the main loop, in seconds."""
NEAR_TARGET_POLL_INTERVAL = 0.002
"""The interval near the budget's training loss, where a late check would miss its range."""
HEARTBEAT_TIMEOUT = 30.0
"""Seconds without a message before a process counts as hung, including during shutdown."""
FINAL_CHECKPOINT_TIMEOUT = 2.0
"""Seconds by which the final checkpoint may extend a run."""


class Coordinator:
    """Manages the processes of one run. See `run_processes` for the arguments and errors."""

    def __init__(
        self,
        experiment: Experiment,
        directory: Path | None = None,
        progress: Progress | None = None,
        rendezvous: RendezvousSettings | None = None,
        checkpoint_every: float | None = None,
        resume: Checkpoint | None = None,
        timeout: float = 120.0,
        code: WorkerCode | None = None,
    ) -> None:
        self._code = code or WorkerCode()
        self._code.begin(experiment)
        setup, min_workers = ExperimentSetup(experiment), min_workers_of(experiment.method)
        check_schedule(experiment, setup.schedule)
        if resume is None:
            require_same_on_shards(setup)
        if directory is not None:
            refuse_unsavable(setup.unsavable)
        self.state = state = RunState(setup, directory, progress, resume)
        state.definitions = tuple(self._code.expected)
        state.variables = self._code.variables
        state.steps = self._code.steps
        if resume is not None:
            state.note(f"resumed from {resume.path} at {resume.seconds:.2f} s")
            setup.notes += _schedule_change_notes(setup, resume)
            # If the machines start departed workers again, give those workers a state.
            if rendezvous is not None and rendezvous.complete and not min_workers:
                state.resume = with_departed_workers(resume, setup)
                for rank in sorted(set(state.resume.nodes) - set(resume.nodes)):
                    state.note(f"node {rank} (worker) rejoined on resume")
            state.evaluations.roll_back(state.resume)
        self._resume_note_count = len(state.notes)
        state.faults = remaining_faults(experiment.cluster, state.resume)
        self.members = members = Members(
            state,
            rendezvous,
            replaces=checkpoint_every is not None,
            on_message=self._handle_message,
            on_departure=lambda member: self.recovery.handle_departure(member),
        )
        del setup.module  # Free this cached copy of the model.
        self.checkpointer = checkpointer = Checkpointer(state, members, checkpoint_every)
        self.recovery = (
            Recovery(state, members, checkpointer)
            if min_workers is None
            else ElasticRecovery(state, members, checkpointer, min_workers, timeout)
        )
        self._final_ranks: list[int] = []
        """The ranks that were live when the run ended."""

    def run(self) -> Run:
        """Execute the run. It leaves no processes, and no files outside the run directory."""
        state, journals = self.state, self.state.journals
        try:
            with self.members.open():
                if journals is not None:
                    setup = state.setup
                    journals.make(fused_conv=setup.fused_conv, deferred=setup.models.deferred)
                with logging_progress(state.experiment, self._position, state.evaluations.metrics):
                    error = self._execute()
        finally:
            if journals is not None and not state.began:
                journals.restore_previous()
        if state.resume is not None and not state.began:  # A resumed run failed during startup.
            if error is None:
                raise KeyboardInterrupt
            raise NotResumed(error)
        run, survivors = build_run(state, [*self.members.replaced, *self.members.all], error)
        if journals is not None and state.began:
            journals.mark_survivors(survivors or self._final_ranks)
            if (met := state.evaluations.met_target) is not None:
                try:
                    journals.mark_target(met.journal_lengths)
                except OSError as failure:
                    run.notes.append(f"a replay will not end at the target: {failure}")
        if state.directory is not None:
            run._own_paths = (companions if state.resume is None else run_paths)(state.directory)
        return run

    def _position(self) -> tuple[int, float]:
        return self.members.tokens.taken, self.state.seconds if self.state.began else 0.0

    def _execute(self) -> str | None:
        """Start the processes, train, and stop them. Return the error that ended the run."""
        state, members = self.state, self.members
        error: str | None = None
        try:
            lifecycle.start_processes(state, members)
            set_sigterm_callback(state.interrupt)
            with on_first_interrupt(state.interrupt):
                self._begin()
                self._train()
                while not self._collect():  # A process failed at the end, so the run rolls back.
                    self._train()
        except RunError as failure:
            error = failure.as_note()
            state.stop = "error"
        except KeyboardInterrupt:
            # An interrupt during startup, or a second one: do not wait for results.
            state.stop = "interrupted"
        finally:
            state.interrupted, state.is_over = False, True
            self._final_ranks = [rank for member in members.live() for rank in member.ranks]
            with on_first_interrupt(state.interrupt):
                with ignore_interrupts():
                    lifecycle.stop_processes(state, members, failed=error is not None)
                # Use the full timeout: an agent may wait for its processes before it replies.
                lifecycle.release_agents(state, members, error, HEARTBEAT_TIMEOUT)
        return error

    def _begin(self) -> None:
        """Start the clock and the processes' roles, and evaluate the initial model."""
        state, resume = self.state, self.state.resume
        elapsed_ns = 0 if resume is None else round(1e9 * resume.seconds)
        state.began = time.perf_counter_ns() - elapsed_ns
        self.members.broadcast(state.start_message())
        if state.journals is not None:
            state.journals.delete_backup()
        if resume is None:
            state.evaluations.measure_initial()

    def _train(self) -> None:
        """Run the main loop until the run has stopped and is quiescent, or fails."""
        state, members, recovery = self.state, self.members, self.recovery
        while True:
            members.poll(self._poll_timeout())
            if state.interrupted:
                self._stop("interrupted")
                return
            if self._lost_after_final_checkpoint():
                return
            if state.stop is None and state.restore is None and (limit := state.limit_reached()):
                self._stop(limit)
            recovery.advance()
            self._require_no_failure()
            if state.stop is None:
                inject_due_faults(state, members, recovery)
            recovery.kill_silent(HEARTBEAT_TIMEOUT)
            if state.restore is not None:  # A rollback or a join is in progress.
                continue
            self._evaluate()
            if self._is_idle():
                if state.stop is None and self._is_budget_spent():
                    state.stop = "samples"
                if state.stop is not None:
                    return
                self._require_pending_join()
                continue
            # Check this last, because a checkpoint may be due as soon as the previous one ends.
            if state.stop is None and not recovery.is_below_minimum():
                self.checkpointer.begin_if_due()
            self.checkpointer.advance()

    def _stop(self, reason: Stop) -> None:
        """Stop all workers from starting another gradient."""
        checkpointer = self.checkpointer
        self.state.stop = reason
        # Checkpoint first: after `Stop`, workers could block mid-round and could not be captured.
        if (
            self.recovery.is_below_minimum()
            and checkpointer.enabled
            and self.members.is_quiescent()
        ):
            checkpointer.save_blocked_run()
        checkpointer.save_final(FINAL_CHECKPOINT_TIMEOUT)
        self.members.broadcast(control.Stop())

    def _collect(self) -> bool:
        """Collect all results. Return False if a failed process must be restarted first."""
        state, members = self.state, self.members
        # Let the messages in flight arrive first, unless a failure makes that pointless.
        deadline = time.monotonic() + lifecycle.EXIT_TIMEOUT
        while time.monotonic() < deadline and not (
            members.is_quiescent()
            or members.has_failed()
            or state.restore is not None
            or self._lost_after_final_checkpoint()
        ):
            members.poll(0.02)
        self.checkpointer.save_final(lifecycle.EXIT_TIMEOUT)
        if state.restore is not None and state.stop != "interrupted":
            return False
        if self.checkpointer.final is None:
            for member in members.live():
                if member.has_results:  # It left early and will disconnect soon.
                    self.recovery.remove(member, "left")
        state.is_over = True
        lifecycle.collect_results(members, HEARTBEAT_TIMEOUT)
        for member in members.live():
            if not member.has_results:
                if member.error is not None:
                    state.note(f"{member.name}: {member.error}")
                self.recovery.handle_missing_results(member, "returned no results")
        return True

    def _handle_message(self, member: Member, message: Any) -> None:
        if isinstance(message, control.Snapshots):
            self.state.evaluations.receive(member.host, message)
        elif isinstance(message, control.Ready):
            note = self._code.check(message.code, message.has_same_steps)
            if note and note not in self.state.setup.notes:
                self.state.setup.notes.append(note)
        elif isinstance(message, control.Captured):
            self.checkpointer.receive(member.host, message)
        elif isinstance(message, control.Done) and not self.state.is_over and member.error is None:
            # This process is leaving early, so let it close now instead of at the end of the run.
            self.members.send(member, control.Close())

    def _evaluate(self) -> None:
        state, members = self.state, self.members
        if state.stop is None and not self.checkpointer.busy:
            request = state.evaluations.begin_if_due(members.tokens.taken, state.seconds)
            if request is not None:
                members.broadcast(request)
        state.evaluations.measure_if_complete(members.live())

    def _poll_timeout(self) -> float:
        """Return the seconds until the next poll. An incoming message ends the wait immediately.

        When all cores are busy, each poll takes CPU time from a worker. The interval therefore
        grows by 1% of the elapsed time, but never extends past the end of the time budget.
        """
        now, end = self.state.seconds, self.state.experiment.budget.seconds
        interval = min(MAX_POLL_INTERVAL, 0.02 + now / 100)
        if self.state.evaluations.is_near_target:
            interval = NEAR_TARGET_POLL_INTERVAL
        return interval if end is None or now > end else min(interval, end - now)

    # Termination

    def _lost_after_final_checkpoint(self) -> bool:
        """Return whether a process exited after the final checkpoint, and so needs no restart."""
        return self.checkpointer.final is not None and any(m.is_closed for m in self.members.live())

    def _is_idle(self) -> bool:
        """Return whether the run is quiescent, with no checkpoint or evaluation in progress."""
        statuses = self.members.statuses()
        if self.checkpointer.busy or any(status.paused for status in statuses):
            return False
        # Do not wait for an evaluation if a worker is blocked mid-step on shared parameters,
        # because that worker never sends its snapshot.
        blocked = self.members.replica is not None and any(status.stuck for status in statuses)
        return (blocked or not self.state.evaluations.busy) and self.members.is_quiescent()

    def _is_budget_spent(self) -> bool:
        """Return whether the sample budget is exhausted. Call only when the run is quiescent."""
        experiment, members = self.state.experiment, self.members
        # A worker is "parked" if the budget refused it a gradient, and "stuck" in any other wait.
        if members.has_workers():
            if experiment.method.synchronous and any(s.stuck for s in members.statuses()):
                return False  # A deadlock: at a normal end, each worker stops at its own quota.
            return any(status.parked for status in members.statuses())
        # The departed workers may have started every gradient in the budget.
        if experiment.quota is None:
            return members.tokens.spent
        # With a quota per worker, the budget is spent if a lost worker had reached its quota.
        lost = [m for m in members.all if m.absence != "left" and not m.is_outdated]
        return any(member.status is not None and member.status.parked for member in lost)

    def _require_no_failure(self) -> None:
        """Raise RunError if no process is left, or if one has reported an error."""
        state, members = self.state, self.members
        if not members.live() and state.restore is None:
            raise RunError("no process is left: " + "; ".join(self._incidents()))
        failed = [member for member in members.all if member.error is not None]
        if all(member.is_starting for member in failed):
            return  # None has failed, or only new processes, which `Recovery` handles.
        # Wait briefly, because a crash that explains the failure may be reported slightly later.
        deadline, earlier_notes = time.monotonic() + 0.5, len(state.notes)
        while len(state.notes) == earlier_notes and (
            time.monotonic() < deadline or members.awaits_exit_status()
        ):
            members.poll(0.05)
        text = "; ".join([str(failed[0].error), *self._incidents()])
        raise RunError(text, failure=failure_of(failed[0].error))

    def _incidents(self) -> list[str]:
        """Return the notes that may explain a failure, which excludes those about the resume."""
        return self.state.notes[self._resume_note_count :]

    def _require_pending_join(self) -> None:
        """Raise RunError unless the run, which cannot make progress, is waiting for a worker."""
        state, members = self.state, self.members
        if members.joining() or self.recovery.is_below_minimum():
            return
        if members.has_workers():
            raise RunError(
                f"deadlock at {state.seconds:.3g} s: all roles are blocked and no message "
                f"is in flight: {describe_waits(members.live())}"
            )
        if not any(fault.kind == "join" for fault in state.faults):
            raise RunError("no worker is left: " + "; ".join(self._incidents()))


def _schedule_change_notes(setup: ExperimentSetup, resume: Checkpoint) -> list[str]:
    """Return a note if a resumed run has another budget, from which its schedule takes a length."""
    experiment = setup.experiment
    before = replace(experiment, budget=Budget(**resume.experiment["budget"])).sample_budget
    after = experiment.sample_budget
    if before is None or after is None or before == after:
        return []
    old, new = (experiment.schedule.in_samples(setup.epoch_size, n) for n in (before, after))
    if old == new:
        return []
    note = Note(
        f"the schedule's length followed the budget from {before:,} to {after:,} samples when the "
        "run was resumed, so a new run with these settings would use other learning rates",
        NoteKind.UNREPEATABLE,
    )
    return [note]
