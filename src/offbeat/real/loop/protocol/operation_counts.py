"""Uneven inputs: ranks that run out of data keep taking part in the others' communication.

As in `DistributedDataParallel.join`, a rank *joins* when it runs out of data. Until one has, this
protocol sends no messages. Afterwards, ranks that still train announce each operation to the
joined ranks, which perform it without a gradient.

An *operation* is a step of the method, or a *reduction*: an all-reduce of `.grad` before the step.
This module only counts them. `UnevenInputs` drives a join: it calls `begin`, performs operations
while a rank is `ahead`, and calls `end`.
"""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from ....core.messages import message
from .channel import Channel
from .control_messages import Joined, Overflow


@message
class Progress:
    """The operations that the sender has begun, and its current hyperparameters."""

    steps: int
    reductions: int
    settings: Tensor  # uint8: encoded


class OperationCounts:
    """Counts a synchronous method's steps and gradient reductions, and tracks the joined ranks.

    Args:
        settings: Returns this rank's encoded hyperparameters.
    """

    def __init__(self, channel: Channel, settings: Callable[[], Tensor]) -> None:
        self._channel, self._settings = channel, settings
        self.steps = self.reductions = 0
        self._own_joined = Joined(0, 0)
        self._furthest: Progress | None = None
        self._joined_ranks: set[int] = set()
        channel.subscribe(Joined, self._on_joined, queue=True)
        channel.subscribe(Progress, self._on_progress)

    def _on_joined(self, rank: int, joined: Joined) -> None:
        self._joined_ranks.add(rank)
        if _total(joined) < _total(self):
            self._send_progress(rank)

    def _on_progress(self, rank: int, progress: Progress) -> None:
        if self._furthest is None or _total(progress) > _total(self._furthest):
            self._furthest = progress

    def announce(self, *, steps: int = 0, reductions: int = 0) -> None:
        """Count an operation that this rank is about to perform."""
        self.steps += steps
        self.reductions += reductions
        if self._joined_ranks:
            with self._channel.host.lock:
                for rank in self._joined_ranks:
                    self._send_progress(rank)

    def begin(self) -> None:
        """Tell the other ranks that this one has no more data."""
        self._own_joined = Joined(self.steps, self.reductions)
        self._channel.send_to_others(self._own_joined)

    def ahead(self) -> Progress | None:
        """Return the progress of a rank that has begun more operations than this one."""
        furthest = self._furthest
        return furthest if furthest is not None and _total(furthest) > _total(self) else None

    def is_complete(self) -> bool:
        """Return whether no rank is still training and this one has caught up."""
        channel, joined = self._channel, self._joined_messages()
        return all(
            _total(joined[rank]) <= _total(self) if rank in joined else channel.has_left(rank)
            for rank in channel.others
        )

    def end(self) -> tuple[int | None, bool]:
        """Finish a complete join.

        Returns:
            The last rank to run out of data (None if inputs were even), and whether any rank
            missed a reduction, and thus the step that followed it.
        """
        channel = self._channel
        with channel.host.lock:
            joined = self._joined_messages()
            # Drop each rank's `Joined`, and the overflow flags from the steps before it.
            for rank, received in joined.items():
                unread = channel.unread[rank]
                for earlier in list(unread)[: unread.index(received) + 1]:
                    if isinstance(earlier, Joined | Overflow):
                        unread.remove(earlier)
            self._joined_ranks = set(self._joined_messages())
        joined[channel.rank] = self._own_joined
        if len({_total(received) for received in joined.values()}) == 1:
            return None, False  # All ranks performed the same number of operations.
        last = max(joined, key=lambda rank: (_total(joined[rank]), rank))
        has_missed_reduction = len({received.reductions for received in joined.values()}) > 1
        return last, has_missed_reduction

    def _joined_messages(self) -> dict[int, Joined]:
        """Return each rank's oldest `Joined`. A fast rank may be in the next join already."""
        with self._channel.host.lock:
            unread = self._channel.unread  # Read newest first, so that older messages overwrite.
            return {r: each for r in unread for each in reversed(unread[r]) if type(each) is Joined}

    def _send_progress(self, rank: int) -> None:
        progress = Progress(self.steps, self.reductions, self._settings())
        self._channel.host.router.send_control(rank, progress)


def _total(counts: OperationCounts | Joined | Progress) -> int:
    return counts.steps + counts.reductions
