"""A node's queue of received, unread messages."""

from __future__ import annotations

from collections import deque
from typing import Any

from ..core.suspensions import Receive


class Mailbox:
    """A node's unread messages, grouped by type and in arrival order."""

    __slots__ = ("by_type", "counts", "taken")

    def __init__(self) -> None:
        self.by_type: dict[type, deque[tuple[int, Any, int]]] = {}
        """A queue of (source, message, sequence number) for each message type."""
        self.counts: dict[int, int] = {}
        """The number of messages received from each node."""
        self.taken = 0
        """The number of messages that roles have read."""

    def count(self, source: int) -> int:
        """Count a message from `source` and return its zero-based sequence number."""
        number = self.counts.get(source, 0)
        self.counts[source] = number + 1
        return number

    def put(self, source: int, message: Any, number: int) -> None:
        queue = self.by_type.get(type(message))
        if queue is None:
            queue = self.by_type[type(message)] = deque()
        queue.append((source, message, number))

    def take(self, wanted: Receive[Any]) -> tuple[int, Any, int] | None:
        """Remove and return the oldest matching (source, message, sequence number), if any."""
        queue = self.by_type.get(wanted.message_type)
        if not queue:
            return None
        if wanted.source is None and wanted.tag is None:
            self.taken += 1
            return queue.popleft()
        sender = wanted.source  # Testing it first saves a call for each other neighbor's message.
        for index, (source, message, _) in enumerate(queue):
            if (sender is None or source == sender) and wanted.accepts(source, message):
                self.taken += 1
                entry = queue[index]
                del queue[index]
                return entry
        return None

    def unread(self) -> list[tuple[int, Any]]:
        return [(source, message) for q in self.by_type.values() for source, message, _ in q]

    def discard(self, source: int) -> list[Any]:
        """Remove and return all unread messages from one sender."""
        discarded: list[Any] = []
        for message_type, queue in self.by_type.items():
            discarded += [message for sender, message, _ in queue if sender == source]
            self.by_type[message_type] = deque(entry for entry in queue if entry[0] != source)
        return discarded
