"""Admission of replacement processes and late workers during a run."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from ...util.errors import RunError
from ..members import timeouts
from ..members.member import Seat
from ..members.membership_table import Roster
from ..members.placement import Placement
from ..recording.checkpoint import Checkpoint, CheckpointError, latest_checkpoint
from ..training.world import World
from .checkpointing import Keeper
from .evaluations import Evaluations
from .recovery import Reassembly, admit, states_with
from .run_state import Course

MOST = 3
"""Lost processes that are replaced, without a checkpoint in between, before the run is hopeless."""


class Arrivals:
    """Who is on the way.

    Args:
        directory: where checkpoints are; None if there are none, and so nobody is replaced.
        present: where the run stands, with the nodes of these ranks.
        start: lets all live members begin.
    """

    def __init__(
        self,
        course: Course,
        roster: Roster,
        placement: Placement,
        keeper: Keeper,
        evaluations: Evaluations,
        world: World,
        *,
        directory: Path | None,
        present: Callable[[Iterable[int]], Checkpoint],
        start: Callable[[], None],
    ) -> None:
        self._note = course.note
        self._roster = roster
        self._placement = placement
        self._keeper = keeper
        self._evaluations = evaluations
        self._world = world
        self._directory = directory
        self._present = present
        self._start = start
        self._joining: list[Seat] = []
        """Those who have been started to join, and are not let in yet."""
        self._reassembly: Reassembly | None = None
        self._replaced = 0
        """Since the last checkpoint."""

    @property
    def busy(self) -> bool:
        """Whether all are given states from which they go on."""
        return self._reassembly is not None

    @property
    def counts_anew(self) -> bool:
        """Whether members have been given those, and what they said before is void."""
        return self._reassembly is not None and self._reassembly.begun

    @property
    def expected(self) -> bool:
        """Whether somebody is about to join."""
        return bool(self._joining)

    def count_anew(self) -> None:
        """There is another checkpoint."""
        self._replaced = 0

    def advance(self) -> None:
        """Do what is next.

        Raises:
            RunError: a new process that the run cannot do without does not come.
        """
        if self._reassembly is not None:
            for seat, why in self._reassembly.missing():
                self._miss(seat, why)
            if self._reassembly.advance():
                self._reassembly = None
            return
        for seat in list(self._joining):
            if (why := seat.lost) is not None:
                self._turn_away(seat, why)
        ready = [seat for seat in self._joining if seat.addresses]
        if ready and not self._keeper.busy and not self._evaluations.busy:

            def refused(why: str) -> None:
                for seat in self._still_coming(ready):
                    self._turn_away(seat, why)

            self._keeper.begin(functools.partial(self._admit, ready), refused)

    def _miss(self, seat: Seat, why: str) -> None:
        """Do without a process that does not come, or have another come."""
        if not self.is_needed(seat):
            self._note(f"{seat.names} (worker) failed while joining: {why}")
            self._give_up(seat)
            self.go_on_without(seat)
            return
        if seat.failed is None and seat.ended is not None:
            seat.gone = seat.ended
            if self.can_replace(seat):
                self._note(f"{seat.names} {seat.gone} while restarting")
                self.replace(seat)
                return
        raise RunError(f"{seat.names} could not be restarted: {why}")

    def go_on_without(self, seat: Seat) -> None:
        """Nobody comes in the place of who is lost; whoever waits for it now is told."""
        if self._reassembly is not None:
            self._reassembly.drop(seat)

    def is_needed(self, seat: Seat) -> bool:
        """Whether the others cannot go on without these nodes."""
        survives = self._world.experiment.method.survives_loss
        return not survives or bool(set(seat.ranks) & set(self._world.servers))

    def can_lose(self, seat: Seat) -> bool:
        """Whether the run goes on if that process is lost, without it or with another."""
        return self._directory is not None or not self.is_needed(seat)

    # A lost process comes back, and all go back to the last checkpoint

    def can_replace(self, seat: Seat) -> bool:
        """Whether a process in that place is needed, and one can come with a checkpoint.

        Raises:
            RunError: too many have come already.
        """
        if self._directory is None or not self.is_needed(seat):
            return False
        if self._replaced >= MOST:
            raise RunError(
                f"{seat.names} {seat.gone}: reached the limit of {MOST} restarts since the last "
                "checkpoint"
            )
        return True

    def replace(self, seat: Seat) -> None:
        """Start a process in that place.

        Raises:
            RunError: there is no machine to start it on.
        """
        self._replaced += 1
        again = seat.successor()
        self._roster.seats[seat.host] = again
        if self._reassembly is None:
            checkpoint = self._last_checkpoint()
            here = {r for other in self._roster.seats if not other.is_absent for r in other.ranks}
            states = {} if checkpoint is None else states_with(here, checkpoint, self._world)

            def go_back() -> None:
                since = 0.0 if checkpoint is None else checkpoint.seconds
                self._note(f"all nodes rolled back to {since:.2f} s")
                self._evaluations.go_back(checkpoint)

            tickets = 0 if checkpoint is None else checkpoint.tickets
            self._reassembly = self._reassemble(states, tickets, go_back)
        self._reassembly.add(again)
        try:
            self._placement.add(again)
        except RunError as error:
            hint = "resume from the last checkpoint with `offbeat run --resume`"
            raise RunError(f"{error}: {hint}") from None

    def _last_checkpoint(self) -> Checkpoint | None:
        assert self._directory is not None
        try:
            checkpoint, notes = latest_checkpoint(self._directory)
        except CheckpointError:
            return None
        for note in notes:
            self._note(note)
        return checkpoint

    # A worker comes late, and all go on from where they are

    def join(self, rank: int) -> None:
        """Let a worker in that was not there, or is not there any more, at the next round."""
        old = self._roster.seat_of(rank)
        if old.gone is None:
            return
        seat = old.successor()
        seat.joining, seat.outdated = True, old.outdated
        self._roster.seats[seat.host] = seat
        self._joining.append(seat)
        try:
            self._placement.add(seat)
        except RunError as error:
            self._turn_away(seat, str(error))

    def _turn_away(self, seat: Seat, why: str) -> None:
        self._joining.remove(seat)
        self._note(f"{seat.names} could not join: {why}")
        self._give_up(seat)

    def _give_up(self, seat: Seat) -> None:
        seat.arriving, seat.gone, seat.failed = False, "could not join", None
        self._placement.kill(seat)

    def _still_coming(self, seats: Sequence[Seat]) -> list[Seat]:
        """Those who have not been lost while the others were being held for them."""
        return [seat for seat in seats if seat in self._joining]

    def _admit(self, ready: Sequence[Seat], nodes: dict[int, bytes]) -> None:
        seats = self._still_coming(ready)
        if not seats:
            self._keeper.cancel()
            return
        ranks = [rank for seat in seats for rank in seat.ranks]
        states = admit(self._world, nodes, ranks)
        here = self._present(nodes)
        count = functools.partial(self._evaluations.count_from, here)
        self._reassembly = self._reassemble(states, here.tickets, count)
        for seat in seats:
            seat.joining = False
            self._joining.remove(seat)
            self._reassembly.add(seat)
            self._note(f"{seat.names} (worker) joined at {here.seconds:.2f} s")

    def _reassemble(
        self, states: Mapping[int, bytes], tickets: int, gone_back: Callable[[], None]
    ) -> Reassembly:
        return Reassembly(
            self._roster,
            self._placement,
            self._start,
            gone_back,
            states,
            tickets=tickets,
            heeded=self._keeper.forget(),
            patience=timeouts.to_start(self._world) + timeouts.to_be_told(self._world, len(states)),
        )
