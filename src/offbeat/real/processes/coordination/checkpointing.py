"""Coordinated checkpoints: pause all nodes, capture their states, save them and continue.

`capture` asks the workers to pause between two rounds. Once all processes are idle and no message
is in flight (the run is *quiescent*), `advance` requests the state of each process, or `Member`.
When all have answered, a callback saves the states or uses them to admit a joining worker.

Training continues while the states are written. If a worker cannot pause, the checkpoint is skipped
with a note. A method that sends before it computes a gradient, such as `DPSGD`, cannot pause once a
budget of samples has run out.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from pathlib import Path

from torch import Tensor

from ....encoding import EncodingError
from ....engine.node_state import CaptureError, read_state
from ....engine.status import Snapshot
from ....experiments.serialization import to_config
from ....system.shell import quote
from ....training.checkpoint import (
    Checkpoint,
    CheckpointError,
    checkpoints,
    load_checkpoint,
    next_pause,
    save_checkpoint,
)
from ....util.notices import say
from ..worker import control
from .evaluations import saved_snapshots
from .member import Member
from .membership import Members
from .run_state import MIN_STARTUP_TIMEOUT, RunState
from .shared_model import with_full_optimizer_states

MAX_PAUSES = 100
"""The maximum number of times that a pause moves to a later round before it is abandoned."""


class Checkpointer:
    """Pauses a run to capture the state of every node, for a checkpoint or a join.

    Args:
        every: Seconds between checkpoints, or None to disable them.
    """

    def __init__(self, state: RunState, members: Members, every: float | None) -> None:
        self._state, self._members, self._every = state, members, every
        self.enabled = every is not None
        self.final: Path | None = None
        """The path of the final checkpoint, once it is written."""
        self.restarts = 0
        """The number of processes restarted since the last checkpoint."""
        self._final_is_due = self.enabled
        """Whether a final checkpoint is required and has not been started."""
        self._due_at: float | None = None
        self._write_has_failed = False
        self._on_captured, self._on_refused = self._save, self._note_skipped
        self._pause_round: int | dict[int, int] | None = None
        """The round before which workers pause, for all or by rank. None while they run."""
        self._pause_id = self._first_pause_id = 0
        """The IDs of the latest pause request and of the first one for this capture.

        Round numbers alone cannot distinguish reports for this pause from those for an earlier one.
        """
        self._active_pause_id: int | None = None
        self._request_id = 0
        self._captured: dict[int, dict[int, Tensor]] | None = None
        """The states received so far, by host. None until they are requested."""

    # Pausing and capturing

    @property
    def busy(self) -> bool:
        """Whether the run is paused or pausing."""
        return self._pause_round is not None

    def capture(
        self,
        on_captured: Callable[[dict[int, bytes]], None],
        on_refused: Callable[[str], None] | None = None,
    ) -> None:
        """Begin to pause the run and capture its state. `advance` does the rest.

        Args:
            on_captured: Called with the states, by rank. It must resume or restore the run.
            on_refused: Called with the reason if the capture fails. By default, adds a note.
        """
        self._on_captured, self._on_refused = on_captured, on_refused or self._note_skipped
        self._first_pause_id = self._pause_id + 1
        self._pause(0)  # Each worker pauses before its next round, whichever that is.

    def advance(self) -> None:
        """Advance the capture in progress, if any."""
        if self.busy and self._captured is None and self._members.is_quiescent():
            self._handle_quiescence()
        captured = self._captured
        if captured is None or any(member.host not in captured for member in self._members.live()):
            return
        nodes = {
            rank: node.numpy().tobytes()
            for host_states in captured.values()
            for rank, node in sorted(host_states.items())
        }
        try:
            if not nodes:
                raise CaptureError("no node holds the training state")
            if self._members.replica is not None:
                nodes = with_full_optimizer_states(nodes, self._state.setup)
        except (CaptureError, EncodingError) as error:
            self._refuse(str(error))
        else:
            self._on_captured(nodes)

    def receive(self, host: int, message: control.Captured) -> None:
        """Store the states received from a process."""
        if self._captured is None or message.request_id != self._request_id:
            return
        if message.refusal is not None:
            self._refuse(message.refusal)
        else:
            self._captured[host] = message.nodes

    def proceed(self) -> None:
        """End the pause and resume the run."""
        self.clear_pause()
        self._members.broadcast(control.Proceed())

    def clear_pause(self) -> int | None:
        """Reset the pause state without resuming the workers. Return the active pause's ID."""
        pause_id = self._active_pause_id
        self._pause_round = self._captured = self._active_pause_id = None
        return pause_id

    def _pause(self, at_round: int | dict[int, int]) -> None:
        self._pause_round = at_round
        self._active_pause_id = self._pause_id = self._pause_id + 1
        self._members.broadcast(control.Pause(pause_id=self._pause_id, at_round=at_round))

    def _handle_quiescence(self) -> None:
        """Request the states, or pause at a later round if a worker waits for a paused peer."""
        statuses = self._members.statuses()
        if any(status.pausing != self._pause_id for status in statuses):
            return  # A report predates the pause request.
        next_round = next_pause(statuses, self._state.experiment.method)
        attempts = self._pause_id - self._first_pause_id + 1
        if next_round is None:
            self._request_states(abandon=False)
        elif next_round != self._pause_round and attempts < MAX_PAUSES:
            self._pause(next_round)
        else:
            self._refuse("a worker is blocked in the middle of a round")

    def _request_states(self, *, abandon: bool) -> None:
        self._captured = {}
        self._request_id += 1
        self._members.broadcast(control.Capture(request_id=self._request_id, abandon=abandon))

    def _refuse(self, reason: str) -> None:
        self._on_refused(reason)
        self.proceed()

    def _note_skipped(self, reason: str) -> None:
        self._state.note(f"checkpoint skipped: {reason}")

    # Saving

    def begin_if_due(self) -> None:
        """Begin a periodic checkpoint if one is due and no evaluation is in progress."""
        if self._every is None or self.busy or self._state.evaluations.busy:
            return
        now = self._state.seconds
        if self._due_at is None or now >= self._due_at:
            if self._due_at is not None:  # The first call only schedules the first checkpoint.
                self.capture(self._save)
            self._due_at = now + self._every

    def save_final(self, timeout: float) -> None:
        """Write the final checkpoint within `timeout` seconds, so the run can be extended."""

        def stop_and_save(nodes: dict[int, bytes]) -> None:
            self._members.broadcast(control.Stop())
            self._save(nodes)

        if not self.enabled:
            return
        deadline = time.monotonic() + timeout
        self._finish_capture(deadline)  # A checkpoint in progress may hold an earlier state.
        if self._final_is_due and not self.busy and self._state.restore is None:
            self._final_is_due = False
            self.capture(stop_and_save)
            self._finish_capture(deadline)

    def save_blocked_run(self) -> None:
        """Save a run that ends below `min_workers`, even if checkpointing is off.

        Its workers are blocked in the middle of a round. They abandon it and cannot continue.
        """

        def save_latest(nodes: dict[int, bytes]) -> None:
            # Save only the workers that are furthest ahead. On resume, the others copy a peer.
            steps = {rank: read_state(node).requests for rank, node in nodes.items()}
            self._save({rank: nodes[rank] for rank in nodes if steps[rank] == max(steps.values())})

        if self._state.directory is not None:
            self._final_is_due = False
            self._pause_round = 0  # Become `busy` without sending a pause.
            self._on_captured, self._on_refused = save_latest, self._note_skipped
            self._request_states(abandon=True)
            timeout = MIN_STARTUP_TIMEOUT + self._state.transfer_timeout(len(self._members.all))
            self._finish_capture(time.monotonic() + timeout)

    def invalidate_final(self) -> None:
        """Require a new final checkpoint, because the run continues."""
        self._final_is_due, self.final = self.enabled, None

    def final_snapshots(self, member: Member) -> list[Snapshot] | None:
        """Return a process's snapshots from the final checkpoint, or None if unavailable."""
        if self.final is None:
            return None
        try:
            return saved_snapshots(load_checkpoint(self.final), member.ranks, self._state.setup)
        except (CheckpointError, CaptureError, EncodingError) as error:
            self._state.note(str(error))
            return None

    def resume_hint(self) -> str:
        if (directory := self._state.directory) is None:
            return "the run has no directory, so it cannot be resumed"
        if checkpoints(directory):
            return f"continue with `offbeat run --resume {quote(directory)}`"
        return "there is no checkpoint to resume from; enable them with --checkpoint SECONDS"

    def metadata(self, ranks: Iterable[int]) -> Checkpoint:
        """Return checkpoint metadata for the current progress and the given ranks."""
        state = self._state
        samples, steps, sent = state.evaluations.counts(self._members.statuses())
        return Checkpoint(
            experiment=to_config(state.experiment),
            samples=samples,
            seconds=state.seconds,
            # Not `BudgetTokens.taken`, which includes prefetched and unused tokens.
            tickets=samples // state.setup.batch_size,
            steps=steps,
            bytes=sent,
            metrics=tuple(state.evaluations.metrics),
            nodes=tuple(ranks),
            every=self._every,
        )

    def _finish_capture(self, deadline: float) -> None:
        while self.busy and time.monotonic() < deadline and not self._members.has_failed():
            self._members.poll(0.02)
            self.advance()

    def _save(self, nodes: dict[int, bytes]) -> None:
        """Write a checkpoint and resume the run."""
        assert self._state.directory is not None
        metadata = self.metadata(nodes)
        if self._state.stop is None:  # When stopping, stay paused: later steps would not be saved.
            self.proceed()  # Resume first, because the write may be slow.
        try:
            path = save_checkpoint(self._state.directory, metadata, nodes)
        except CheckpointError as error:
            if not self._write_has_failed:
                say(str(error))  # Report it now, so that the user can free disk space.
            self._write_has_failed = True
            self._state.note(str(error))
        else:
            self.restarts = 0
            if not self._final_is_due:  # `save_final` or `save_blocked_run` began this checkpoint.
                self.final = path
        if self.busy:
            self.proceed()
