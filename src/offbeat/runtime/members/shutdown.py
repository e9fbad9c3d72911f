"""Farewell: how a real run's processes are let go, once they have sent home what they hold."""

from __future__ import annotations

import functools
import time

from ..worker import control
from .member import Seat
from .membership_table import Roster
from .placement import Placement

SECONDS = 8.0
"""That processes have to end by themselves."""


def have_results(roster: Roster, patience: float) -> None:
    """Have everyone send its results home, but who says nothing for so many seconds.

    They may be large, and lines slow: who is in the middle of sending them is waited for.
    """
    roster.tell(control.Finish())
    for seat in roster.live():
        seat.heard = time.monotonic()
    silent: list[Seat] = []
    while any(s.snapshots is None and s.failed is None and s not in silent for s in roster.live()):
        roster.listen(0.05)
        silent = roster.silent(patience)
    roster.tell(control.Close())


def end_processes(roster: Roster, placement: Placement, *, failed: bool, begun: bool) -> None:
    """End those here; those that do not by themselves are killed."""
    if failed:
        # What was recorded is kept.
        roster.tell(control.Finish())
        patience = time.monotonic() + 1.0
        while any(s.trace is None for s in roster.live()) and time.monotonic() < patience:
            roster.listen(0.02)
    for seat in roster.seats:
        if seat.arriving:
            placement.kill(seat)  # It may not hear anything yet.
        elif seat.snapshots is None and seat.trace is None:
            roster.send(seat, control.Abort())
    roster.tell(control.Close())
    placement.end(SECONDS if begun and not failed else 1.0, functools.partial(roster.listen, 0.02))
