"""Message delivery with timed sizes and work at both ends.

The simulator uses this instead of `Post` if the cluster sets a model size or processing costs.
Messages are then timed at that model's size, and both ends spend processor time on them.
"""

from __future__ import annotations

from collections import defaultdict, deque
from typing import Any

from ...core.messages import codec_of
from ...core.trace import DELIVERED
from ..delivery import Post
from ..transfer_queues import Transfer
from .costs import Costs


class TimedPost(Post):
    """Holds each message until its sender has finished the work that precedes it.

    `Post` calls the overrides below: `_submit` when a message is sent, `_record` when it arrives or
    is lost, and `_drop_waiting` when its sender crashes or rejoins.
    """

    def __init__(self, costs: Costs, *args: Any) -> None:
        super().__init__(*args)
        self.size_of = costs.model.message_bytes
        self._costs = costs
        self._held: defaultdict[int, deque[Transfer]] = defaultdict(deque)
        """For each sender, the transfers that wait for earlier work, such as an optimizer step."""

    @property
    def under_way(self) -> list[tuple[int, int, Any]]:
        held = [(t.source, t.to, t.message) for queue in self._held.values() for t in queue]
        return super().under_way + held

    def _submit(self, transfer: Transfer) -> None:
        held = self._held[transfer.source]
        transfer.sent = self._costs.ready(transfer.source)
        if held or transfer.sent > self.clock.now:
            held.append(transfer)
            self.clock.at(transfer.sent, self._release, held)
        else:
            super()._submit(transfer)

    def _release(self, held: deque[Transfer]) -> None:
        while held and held[0].sent <= self.clock.now:
            super()._submit(held.popleft())

    def _record(self, transfer: Transfer, outcome: int) -> None:
        super()._record(transfer, outcome)
        if outcome == DELIVERED:
            payload = transfer.size - codec_of(type(transfer.message)).header.size
            self._costs.transferred(transfer.source, payload, transfer.begun)
            self._costs.transferred(transfer.to, payload, transfer.begun)
            self._costs.received(transfer.to, payload)

    def _drop_waiting(self, source: int) -> None:
        super()._drop_waiting(source)
        held = self._held[source]
        self.lost += [(source, transfer.to, transfer.message) for transfer in held]
        held.clear()
        self._costs.processors.pop(source, None)

    def pending_until(self, rank: int, other: int) -> int | None:
        due = [transfer.sent for transfer in self._held[rank] if transfer.to == other]
        return due[-1] + 1 if due else super().pending_until(rank, other)
