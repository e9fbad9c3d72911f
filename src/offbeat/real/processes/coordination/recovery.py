"""Changes in membership during a run: departures, restarts and joins.

When a process that the method requires fails, it is restarted and all nodes roll back to the last
checkpoint. When a worker joins late, all nodes continue from their current state. Both cases
restore every process; `RunState.restore` tracks the progress. The coordinator calls `advance` at
each poll, and each `Member` is its record of one process.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

from ....training.checkpoint import Checkpoint, CheckpointError, latest_checkpoint
from ....util.errors import RunError
from .checkpointing import Checkpointer
from .joins import add_workers, checkpoint_states_for
from .member import Member, describe_waits
from .membership import Members
from .run_state import PendingRestore, RunState

MAX_RESTARTS = 3
"""The maximum number of restarts between two checkpoints. One more failure ends the run."""


class Recovery:
    """Restarts lost processes or continues without them, and admits late workers."""

    def __init__(self, state: RunState, members: Members, checkpointer: Checkpointer) -> None:
        self._state, self._members, self._checkpointer = state, members, checkpointer

    def is_below_minimum(self) -> bool:
        """Return whether fewer workers are available than the method's `min_workers`."""
        return False

    def advance(self) -> None:
        """Advance any restore or join in progress.

        Raises:
            RunError: If a required process fails to start.
        """
        if self._members.has_failed():
            return  # That error ends the run.
        if self._state.restore is not None:
            self._advance_restore(self._state.restore)
        elif self._state.stop is None:
            self._advance_joins()

    # Departures

    def handle_departure(self, member: Member) -> None:
        """Handle a process that has disconnected and is presumed to have exited."""
        has_results = member.has_results
        reason = "left" if has_results else member.exit_reason or "lost its connection"
        if not self._state.is_over and self._checkpointer.final is None:
            self.remove(member, reason)
        elif not has_results:
            self.handle_missing_results(member, reason)

    def handle_missing_results(self, member: Member, reason: str) -> None:
        """Take a process's results from the final checkpoint, or remove it if there is none."""
        member.snapshots = self._checkpointer.final_snapshots(member)
        if not member.has_results:
            self.remove(member, reason)
        else:
            self._state.note(f"{member.name} {reason} after the final checkpoint was saved")

    def remove(self, member: Member, reason: str) -> None:
        """Remove a process from the run, and restart it if necessary."""
        state = self._state
        member.absence = reason
        # Keep its counts in the totals, unless a restore has already reset those.
        if state.restore is None or not state.restore.begun:
            state.evaluations.departed(member.status)
        if member.error is not None or not state.began:
            return  # The coordinator reports an error or a failed startup itself.
        kind = "server" if min(member.ranks) in state.setup.servers else "worker"
        state.note(f"{member.name} ({kind}) {reason} at {state.seconds:.2f} s")
        is_ending = state.is_over or state.stop in ("interrupted", "error")
        if not member.has_results and not is_ending and self._needs_restart(member):
            if state.stop in ("samples", "accuracy", "train_loss"):
                state.stop = None  # The rollback undoes the progress that reached the limit.
            self._checkpointer.invalidate_final()
            self._restart(member)
        else:
            self._continue_without(member)

    def kill_silent(self, timeout: float) -> None:
        """Kill processes that have been silent for `timeout` seconds, so they count as lost.

        Raises:
            RunError: If the run cannot tolerate the loss.
        """
        for member in self._members.silent(timeout):
            text = f"{member.name} sent no heartbeat for {timeout:.0f} s"
            if self._is_required(member) and not self._checkpointer.enabled:
                others = describe_waits(m for m in self._members.live() if m is not member)
                raise RunError(f"{text}; other nodes: {others or 'none'}")
            self._state.note(text)
            self._kill_unreachable(member)

    def _kill_unreachable(self, member: Member) -> None:
        self._members.kill(member)
        member.disconnected_at = time.monotonic()  # Its machine may never report the exit.

    def _continue_without(self, member: Member) -> None:
        """Continue without a lost process. A restore in progress must send its states again."""
        if self._state.restore is not None:
            self._state.restore.resend()

    def _is_required(self, member: Member) -> bool:
        """Return whether the run cannot continue without this process's nodes."""
        is_server = bool(set(member.ranks) & set(self._state.setup.servers))
        return is_server or not self._state.experiment.method.survives_loss

    # Restarts: all nodes roll back to the last checkpoint

    def _needs_restart(self, member: Member) -> bool:
        return self._checkpointer.enabled and self._is_required(member)

    def _restart(self, old: Member) -> None:
        """Start a replacement process and roll the run back.

        Raises:
            RunError: If the restart limit is reached, or the process's machine is unavailable.
        """
        state, members = self._state, self._members
        self._checkpointer.restarts += 1
        if self._checkpointer.restarts > MAX_RESTARTS:
            raise RunError(
                f"{old.name} {old.absence}: reached the limit of {MAX_RESTARTS} restarts since the "
                "last checkpoint"
            )
        replacement = members.replace(old)
        if state.restore is None:
            checkpoint = self._last_checkpoint()
            ranks = {rank for m in members.all if not m.is_absent for rank in m.ranks}
            states = (
                {} if checkpoint is None else checkpoint_states_for(ranks, checkpoint, state.setup)
            )
            self._begin_restore(states, checkpoint, is_rollback=True)
        else:
            state.restore.resend()
        try:
            members.start(replacement)
        except RunError as error:
            hint = "resume from the last checkpoint with `offbeat run --resume`"
            raise RunError(f"{error}: {hint}") from None

    def _last_checkpoint(self) -> Checkpoint | None:
        assert self._state.directory is not None
        try:
            checkpoint, notes = latest_checkpoint(self._state.directory)
        except CheckpointError:
            return None
        self._state.notes += notes
        return checkpoint

    # Joins: all nodes continue from their current state

    def join(self, old: Member) -> None:
        """Start a worker in place of an absent one. It joins at the next round."""
        member = self._members.replace(old)
        member.is_joining, member.is_outdated = True, old.is_outdated
        try:
            self._members.start(member)
        except RunError as error:
            self._reject(member, f"could not join: {error}")

    def _advance_joins(self) -> None:
        """Once a joining worker has built its model, capture the states of the others."""
        for member in self._members.joining():
            if member.failure is not None:
                self._reject(member, f"could not join: {member.failure}")
        ready = [member for member in self._members.joining() if member.addresses]

        def remaining() -> list[Member]:  # A process may fail while the run is pausing.
            return [member for member in ready if member.absence is None]

        def reject_all(reason: str) -> None:
            for member in remaining():
                self._reject(member, f"could not join: {reason}")

        if ready and not self._checkpointer.busy and not self._state.evaluations.busy:
            self._checkpointer.capture(lambda nodes: self._admit(remaining(), nodes), reject_all)

    def _admit(self, joining: Sequence[Member], nodes: dict[int, bytes]) -> None:
        """Restore all processes from the captured `nodes`, with states for the new workers."""
        if not joining:
            self._checkpointer.proceed()
            return
        states = add_workers(self._state.setup, nodes, [r for m in joining for r in m.ranks])
        metadata = self._checkpointer.metadata(nodes)
        self._begin_restore(states, metadata, is_rollback=False)
        for member in joining:
            member.is_joining = False
            self._state.note(f"{member.name} (worker) joined at {metadata.seconds:.2f} s")

    def _reject(self, member: Member, text: str) -> None:
        """Kill a new process that cannot join, and add a note."""
        self._state.note(f"{member.name} {text}")
        member.is_starting, member.absence, member.error = False, "could not join", None
        self._members.kill(member)

    # Restoring all processes

    def _begin_restore(
        self, states: Mapping[int, bytes], checkpoint: Checkpoint | None, *, is_rollback: bool
    ) -> None:
        self._state.restore = PendingRestore(
            states=states,
            checkpoint=checkpoint,
            is_rollback=is_rollback,
            pause_id=self._checkpointer.clear_pause(),
            timeout=self._state.startup_timeout() + self._state.transfer_timeout(len(states)),
        )
        self._state.restore.resend()

    def _advance_restore(self, restore: PendingRestore) -> None:
        """Over several calls, wait for the new processes, send the states, and start training.

        The states are first sent once the run is quiescent, which sets `restore.begun`. A later
        change in membership clears `restore.is_sent`, and they are then sent again.
        """
        members = self._members
        self._handle_failed_starts(restore)
        if any(_is_still_starting(member, restore) for member in self._new_members()):
            return
        if time.monotonic() > restore.deadline:
            raise RunError(f"the remaining processes did not resume within {restore.timeout:.0f} s")
        # Require reports that reflect the latest pause or resume. A process that was told to
        # proceed may be running, even if its last report was idle.
        reports_are_current = all(
            status.pausing == restore.pause_id for status in members.statuses()
        )
        if not restore.begun:
            if reports_are_current and members.is_quiescent():
                self._reset_progress(restore)
                self._send_states(restore)
        elif all(member.is_set_up for member in members.live()):
            if not restore.is_sent:  # The membership changed after the states were sent.
                self._send_states(restore)
                return
            for member in [*members.live(), *self._new_members()]:
                member.mark_started()
            members.broadcast(self._state.start_message())
            self._state.restore = None

    def _new_members(self) -> list[Member]:
        """Return the processes that become live when the restore completes."""
        return [m for m in self._members.all if m.is_starting and not m.is_joining]

    def _handle_failed_starts(self, restore: PendingRestore) -> None:
        """Handle each new process that has failed, or is still starting after the deadline."""
        timed_out = time.monotonic() > restore.deadline
        overdue = [m for m in self._new_members() if timed_out and _is_still_starting(m, restore)]
        for member in self._new_members():
            if member.failure is not None or member in overdue:
                reason = member.failure or f"timed out after {restore.timeout:.0f} s"
                self._handle_failed_start(member, reason)

    def _handle_failed_start(self, member: Member, reason: str) -> None:
        """Continue without a new process that failed to start, or restart it."""
        if not self._is_required(member):
            self._reject(member, f"(worker) failed while joining: {reason}")
            self._continue_without(member)
        elif member.error is None and member.exit_reason and self._needs_restart(member):
            member.absence = member.exit_reason
            self._state.note(f"{member.name} {member.absence} while restarting")
            self._restart(member)
        else:
            raise RunError(f"{member.name} could not be restarted: {reason}")

    def _reset_progress(self, restore: PendingRestore) -> None:
        """Restart the totals from the restored states. A rollback also drops later metrics."""
        state, checkpoint = self._state, restore.checkpoint
        if restore.is_rollback:
            state.note(f"all nodes rolled back to {checkpoint.seconds if checkpoint else 0:.2f} s")
            state.evaluations.roll_back(checkpoint)
        else:
            state.evaluations.reset_counts_to(checkpoint)

    def _send_states(self, restore: PendingRestore) -> None:
        members = self._members
        restore.begun = restore.is_sent = True
        for member in members.all:
            member.is_outdated = member.is_absent
        # A restored process discards its prefetched tokens, so grant none in the meantime.
        with members.tokens_lock:
            members.tokens.set(0 if restore.checkpoint is None else restore.checkpoint.tickets)
            for member in members.live():
                members.restore(member, restore.states)
            for member in self._new_members():
                members.connect(member, restore.states)


def _is_still_starting(member: Member, restore: PendingRestore) -> bool:
    """Return whether a new process has yet to build its model or to acknowledge its states."""
    return not member.addresses or (restore.is_sent and not member.is_set_up)
