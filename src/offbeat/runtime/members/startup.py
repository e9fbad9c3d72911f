"""Assembly: the processes of a real run come, are checked, and find each other."""

from __future__ import annotations

import time
from collections.abc import Callable

from ...util.errors import RunError
from ...util.notices import noticed
from ..recording.checkpoint import Checkpoint
from ..training.world import World, require_same_layout
from ..worker.budget_tokens import Tickets
from . import timeouts
from .member import DEPARTED, TO_COME, Seat
from .membership_table import Roster
from .placement import Placement


def assemble(
    world: World,
    roster: Roster,
    placement: Placement,
    tickets: Tickets,
    resume: Checkpoint | None,
) -> None:
    """Have all processes started, here and by other machines, and let them meet.

    Args:
        resume: the checkpoint from which their nodes go on.

    Raises:
        RunError: one does not come in time, fails, or has another model.
    """
    placement.begin(tickets)
    with noticed("waiting for other machines to join"):
        while placement.awaits_machines():
            _listen(roster)
    patience = timeouts.to_start(world)
    _await(roster, lambda seat: bool(seat.addresses), patience, "start")
    live = roster.live()
    for seat in live:
        assert seat.layout is not None
        require_same_layout(world.layout, seat.layout, live[0].names, seat.names)
    if resume is not None:
        patience += timeouts.to_be_told(world, len(resume.nodes))
    for seat in live:
        known = {} if resume is None else {rank: resume.node(rank) for rank in seat.ranks}
        placement.introduce(seat, known)
    _await(roster, lambda seat: seat.placed, patience, "connect")


def _await(roster: Roster, done: Callable[[Seat], bool], patience: float, what: str) -> None:
    deadline = time.monotonic() + patience
    with noticed(f"waiting for processes to {what}"):
        while not all(done(seat) for seat in roster.live()):
            _listen(roster)
            if time.monotonic() > deadline:
                late = ", ".join(seat.names for seat in roster.live() if not done(seat))
                raise RunError(f"{late} did not {what} within {patience:.0f} s")


def _listen(roster: Roster) -> None:
    roster.listen(0.1)
    for seat in roster.seats:
        departed_now = seat.gone not in (None, DEPARTED, TO_COME)
        if departed_now or seat.failed is not None:
            raise RunError(f"{seat.names} did not start: {seat.failed or seat.gone}")
