"""Replay of a run with `min_workers`, in which several processes may hold a rank in turn.

Each such process is an *incarnation* of the rank, with its own journal. When one journal ends, the
node is rebuilt and follows the next. The quorum is not replayed: its decisions, called verdicts,
are read from the files that `verdicts.py` describes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from ...collectives.elastic import COORDINATOR
from ...core.method import Method
from ...core.node import Node
from ...methods.elastic import min_workers_of
from ..causes import Cause, Kind
from ..elastic import ElasticWorker
from ..node_state import NodeState
from .journal import Entry, JournalError, JournalReader, has_survived
from .replay_executor import ReplayExecutor
from .verdicts import VERDICTS_SUFFIX, Incarnation, read_incarnations


def executor_type(method: Method) -> type[ReplayExecutor]:
    return ReplayExecutor if min_workers_of(method) is None else ElasticReplayExecutor


class ElasticReplayExecutor(ReplayExecutor):
    """Follows the journals of each rank one after another. Messages are numbered per connection.

    Senders append to a list in `_connections`. The base class reads from `messages[source, to]`, so
    `_connect` points that entry at the list of the current connection.
    """

    def add_all(self, ranks: Iterable[int], make_node: Callable[[int], Node]) -> None:
        """Start each rank's first incarnation. A rank without a recording counts as missing."""
        self._make_node = make_node
        self._later_recordings = {rank: read_incarnations(self._journals, rank) for rank in ranks}
        self._peers: dict[int, list[int]] = {}
        """For each node, the incarnation of every rank that it currently knows."""
        self._connections = defaultdict[tuple[int, int, int, int], list[Any]](list)
        """Messages by (source, its incarnation, destination, its incarnation)."""
        for rank, remaining in self._later_recordings.items():
            if remaining:
                self._start_incarnation(rank, remaining.pop(0))
            else:
                self._missing[rank] = self._journals / f"node-{rank}{VERDICTS_SUFFIX}"
                self._survived[rank] = has_survived(self._missing[rank])

    def _start_incarnation(self, rank: int, recording: Incarnation) -> None:
        """Rebuild a rank's node for its next incarnation, and start on that journal."""
        self.scheduler.remove(rank)
        self._truncated.pop(rank, None)
        self.failures.pop(rank, None)
        node, header = self._make_node(rank), recording.header
        for source in (COORDINATOR, *node.workers):
            self.messages[source, rank] = []
        self.add(node, recording.journal)
        if rank in self._missing:
            raise JournalError(f"{recording.journal} is missing")
        # Requests to the quorum are dropped, since its verdicts were recorded.
        node.elastic = ElasticWorker(
            self.scheduler, node, lambda _: None, header.joining, slice_bytes=header.slice_bytes
        )
        self._machines = dict(enumerate(header.machines))
        self._peers[rank] = header.peers
        self.messages[COORDINATOR, rank] += recording.verdicts
        for peer in node.workers:
            # Messages from the node's saved state precede those that the peer sends in the replay.
            restored = self.messages[peer, rank]
            connection = self._connect(rank, peer)
            connection[:0] = restored
        # Apply what the process learned about its peers before its roles began.
        reader = self.readers[rank]
        while (entry := reader.head) and entry.cause.kind in (Kind.ABSENT, Kind.RECONNECTED):
            self._apply(reader, entry)

    def _connection(self, viewer: int, source: int, to: int) -> list[Any]:
        """Return the messages from `source` to `to`, for the incarnations that `viewer` knows."""
        known = self._peers[viewer]
        return self._connections[source, known[source], to, known[to]]

    def _connect(self, rank: int, peer: int) -> list[Any]:
        """Make `rank` read from the incarnation of `peer` that it knows. Return those messages."""
        self.messages[peer, rank] = messages = self._connection(rank, peer, rank)
        return messages

    def _restore(self, state: NodeState) -> None:
        """Restore a saved state without its departed peers, as `Host.add` did in the run."""
        super()._restore(replace(state, departed=()))

    def _advance(self, reader: JournalReader) -> bool:
        """Replay as far as possible, and start the next incarnation when this journal ends."""
        progressed, remaining = super()._advance(reader), self._later_recordings[reader.rank]
        if reader.head is None and remaining:
            self._start_incarnation(reader.rank, remaining.pop(0))
            return True
        return progressed

    def _apply(self, reader: JournalReader, entry: Entry) -> None:
        """Apply an entry. One of kind RECONNECTED switches to a peer's new incarnation."""
        rank, (kind, peer, incarnation) = reader.rank, entry.cause
        if kind is not Kind.RECONNECTED:
            super()._apply(reader, entry)
            return
        reader.position += 1
        self.scheduler.nodes[rank].departed.discard(peer)
        self._peers[rank][peer] = incarnation
        self._connect(rank, peer)

    def put(self, to: int, source: int, message: Any) -> None:
        """Store a sent message, unless the sender considers the receiver departed."""
        if to not in self.scheduler.nodes[source].departed:
            self._connection(source, source, to).append(message)

    def take_message(self, rank: int, cause: Cause) -> tuple[int, Any, int]:
        """Take a peer's message, or a recorded verdict if the sender is the coordinator."""
        if cause.source != COORDINATOR:
            return super().take_message(rank, cause)
        verdicts = self.messages[COORDINATOR, rank]
        if cause.sequence >= len(verdicts):
            raise JournalError(f"{self.paths[rank].with_suffix(VERDICTS_SUFFIX)} is truncated")
        return COORDINATOR, verdicts[cause.sequence], cause.sequence
