"""Keeping: the coordinator's part in a checkpoint: pause, capture, write, proceed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from ...core.method import Method
from ...encoding import EncodingError
from ...util.notices import say
from ..engine.node_state import CaptureError
from ..members.member import Seat
from ..recording.checkpoint import CheckpointError, next_pause
from ..worker import control

MOST_ORDERS = 100
"""Pauses, each at later rounds, after which those who still wait count as waiting for good."""


class Keeper:
    """Holds a run from time to time, and has every node captured.

    Args:
        every: seconds between checkpoints; None if there are to be none.
        tell: sends a word to every live member.
        complete: makes the nodes' states, by rank, such that each can go on by itself.
        write: is given those, and writes the checkpoint; it may let the run go on before that.
        note: is told why there is none.
    """

    def __init__(
        self,
        *,
        every: float | None,
        method: Method,
        tell: Callable[[Any], None],
        complete: Callable[[dict[int, bytes]], dict[int, bytes]] = dict,
        write: Callable[[dict[int, bytes]], object],
        note: Callable[[str], None],
    ) -> None:
        self.every = every
        self._method = method
        self._tell, self._complete, self._write, self._note = tell, complete, write, note
        self._due: float | None = None
        self._use, self._refused = self.keep, self._refuse
        self._round: int | dict[int, int] | None = None
        """What workers are to be held before: a round, or each worker's; None while all go on."""
        self._order = self._begun = 0
        """The number of the last order to pause, and of the first since it was begun to hold them.

        Rounds do not tell a report of this pause from one of an earlier pause."""
        self._heeded: int | None = None
        """The order by which members are held, or about to be."""
        self._has_failed = False
        """A checkpoint could not be written."""
        self._asked = 0
        self._captured: dict[int, dict[int, Tensor]] | None = None
        """What has come, by host, since all were asked; None before that."""

    @property
    def busy(self) -> bool:
        """Whether the run is held, or about to be."""
        return self._round is not None

    def begin_if_due(self, seconds: float) -> None:
        """Hold the run if it is time, `seconds` since it began."""
        if self.every is None or self.busy:
            return
        if self._due is None or seconds >= self._due:
            if self._due is not None:
                self.begin()
            self._due = seconds + self.every

    def begin(
        self,
        use: Callable[[dict[int, bytes]], None] | None = None,
        refused: Callable[[str], None] | None = None,
    ) -> None:
        """Hold the run.

        Args:
            use: given the states in place of writing them; it lets the run go on.
            refused: told why there are none, in place of a note.
        """
        self._use, self._refused = use or self.keep, refused or self._refuse
        self._begun = self._order + 1
        self._pause(0)

    def all_quiet(self, live: Sequence[Seat]) -> None:
        """Nobody computes and all messages have arrived: ask for the states, or go on a little."""
        if self._captured is not None:
            return
        statuses = [seat.status for seat in live if seat.status is not None]
        if any(status.pausing != self._order for status in statuses):
            return  # What they last said is older than the order.
        later = next_pause(statuses, self._method)
        if later is None:
            self._captured = {}
            self._asked += 1
            self._tell(control.Capture(asked=self._asked))
        elif later != self._round and self._order - self._begun + 1 < MOST_ORDERS:
            self._pause(later)
        else:
            self._refused("a worker is blocked in the middle of a round")
            self.cancel()

    def _pause(self, at_round: int | dict[int, int]) -> None:
        self._round = at_round
        self._order += 1
        self._heeded = self._order
        self._tell(control.Pause(order=self._order, at_round=at_round))

    def captured(self, host: int, word: control.Captured) -> None:
        """A member's states have come."""
        if self._captured is None or word.asked != self._asked:
            return
        if word.refusal is not None:
            self._refused(word.refusal)
            self.cancel()
        else:
            self._captured[host] = word.nodes

    def use_if_complete(self, live: Sequence[Seat]) -> None:
        """Once all live members' states are here, make use of them."""
        if self._captured is None or any(seat.host not in self._captured for seat in live):
            return
        nodes = {
            rank: state.numpy().tobytes()
            for states in self._captured.values()
            for rank, state in sorted(states.items())
        }
        try:
            whole = self._complete(nodes)
        except (CaptureError, EncodingError) as error:
            self._refused(str(error))
            self.cancel()
            return
        self._use(whole)

    def keep(self, nodes: dict[int, bytes]) -> None:
        """Write them, and let the run go on."""
        try:
            self._write(nodes)
        except CheckpointError as error:
            if not self._has_failed:
                say(str(error))  # Now, for whoever can make room.
            self._has_failed = True
            self._note(str(error))
        if self.busy:
            self.cancel()

    def _refuse(self, why: str) -> None:
        self._note(f"checkpoint skipped: {why}")

    def forget(self) -> int | None:
        """All are given states from which they go on; by which order they are held until then."""
        heeded, self._heeded = self._heeded, None
        self._round = self._captured = None
        return heeded

    def cancel(self) -> None:
        """Let the run go on."""
        self._round = self._captured = self._heeded = None
        self._tell(control.Proceed())
