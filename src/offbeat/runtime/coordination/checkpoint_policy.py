"""Checkpointing: when a real run is held to be written down, and what is written of it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from pathlib import Path

from ...encoding import EncodingError
from ...experiments.serialization import to_config
from ..engine.node_state import CaptureError
from ..engine.status import Snapshot
from ..members.member import Seat
from ..members.membership_table import Roster
from ..members.placement import Placement
from ..members.replicas import with_whole_states
from ..recording.checkpoint import Checkpoint, CheckpointError, load_checkpoint, save_checkpoint
from ..training.world import World
from ..worker import control
from .checkpointing import Keeper
from .evaluations import Evaluations, held_at
from .run_state import Course


class Checkpointing:
    """The checkpoints of one run.

    Args:
        every: seconds between them; None if there are to be none.
        directory: where they go.
        arriving: whether all are just given states from which they go on.
        written: told that there is another one.
    """

    def __init__(
        self,
        course: Course,
        world: World,
        roster: Roster,
        placement: Placement,
        evaluations: Evaluations,
        *,
        every: float | None,
        directory: Path | None,
        arriving: Callable[[], bool],
        written: Callable[[], None],
    ) -> None:
        self._course = course
        self._world = world
        self._roster = roster
        self._placement = placement
        self._evaluations = evaluations
        self._directory = directory
        self._arriving = arriving
        self._written = written
        self.keeper = Keeper(
            every=every,
            method=world.experiment.method,
            tell=roster.tell,
            complete=self._completed,
            write=self._write,
            note=course.note,
        )
        self._last_is_due = every is not None
        self._end: Path | None = None
        """The checkpoint of the run's end."""

    @property
    def has_end(self) -> bool:
        """Whether what everyone holds at the end of the run is written down."""
        return self._end is not None

    def begin_if_due(self) -> None:
        """Hold the run if it is time."""
        if not self._evaluations.busy:
            self.keeper.begin_if_due(self._course.seconds)

    def advance(self) -> None:
        """Do what is next while the run is held."""
        if self.keeper.busy and self._roster.is_quiet():
            self.keeper.all_quiet(self._roster.live())
        self.keeper.use_if_complete(self._roster.live())

    def expect_end(self) -> None:
        """The run goes on, though it seemed to be over."""
        self._last_is_due, self._end = self.keeper.every is not None, None

    def held_at_the_end(self, seat: Seat) -> list[Snapshot] | None:
        """What a member held when the run was over, if that was written down."""
        if self._end is None:
            return None
        try:
            return held_at(load_checkpoint(self._end), seat.ranks, self._world.servers)
        except (CheckpointError, CaptureError, EncodingError) as error:
            self._course.note(str(error))
            return None

    def keep_last(self, patience: float) -> None:
        """Write down the end, in so many seconds: a run with a larger budget goes on from there."""
        if self.keeper.every is None:
            return
        deadline = time.monotonic() + patience
        self._keep_on(deadline)  # What is under way may be of an earlier moment.
        if self._last_is_due and not self.keeper.busy and not self._arriving():
            self._last_is_due = False
            self.keeper.begin(self._write_last)
            self._keep_on(deadline)

    def _keep_on(self, deadline: float) -> None:
        while self.keeper.busy and time.monotonic() < deadline and not self._roster.has_failed():
            self._roster.listen(0.02)
            self.advance()

    def _write_last(self, nodes: dict[int, bytes]) -> None:
        self._roster.tell(control.Stop())
        self.keeper.keep(nodes)

    def _completed(self, nodes: dict[int, bytes]) -> dict[int, bytes]:
        return nodes if self._placement.replica is None else with_whole_states(nodes, self._world)

    def _write(self, nodes: dict[int, bytes]) -> None:
        assert self._directory is not None
        present = self.present(nodes)
        if self._course.stop is None:  # Else what is computed meanwhile would be lost.
            self.keeper.cancel()  # The disk may take long.
        path = save_checkpoint(self._directory, present, nodes)
        if not self._last_is_due:
            self._end = path
        self._written()

    def present(self, nodes: Iterable[int]) -> Checkpoint:
        """Where the run stands, with the nodes of these ranks."""
        statuses = [seat.status for seat in self._roster.live() if seat.status is not None]
        samples, steps, sent = self._evaluations.counts(statuses)
        return Checkpoint(
            experiment=to_config(self._world.experiment),
            samples=samples,
            seconds=self._course.seconds,
            # Not those that were taken: some lie in store, or were for what nobody computed.
            tickets=samples // self._world.problem.batch_size,
            steps=steps,
            bytes=sent,
            metrics=tuple(self._evaluations.metrics),
            nodes=tuple(nodes),
            every=self.keeper.every,
        )
