"""Include in-flight messages that carry model state in a snapshot.

In gossip methods such as SGP, a message carries part of the model, so evaluating only the nodes
would miss it. `Method.absorb` adds such a message to a copy of its receiver.

Only snapshots change. Nodes keep their mailboxes, so a run that continues or resumes follows the
same trajectory as one that was never evaluated.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from ..core.method import Holder, Method
from ..core.node import Node
from .scheduler import Scheduler
from .status import Snapshot

Unread = tuple[int, int, Any]
"""The sender, the sequence number from that sender, and the message."""


def unread_model_messages(scheduler: Scheduler, rank: int) -> list[Unread]:
    """Return the messages in a node's mailbox whose types are listed in `Method.absorbs`."""
    queues = scheduler.mailboxes[rank].by_type
    return [
        (source, number, message)
        for kind in scheduler.method.absorbs
        for source, message, number in queues.get(kind, ())
    ]


def absorb_unread(method: Method, snapshot: Snapshot, unread: Iterable[Unread]) -> Snapshot:
    """Add messages to a snapshot in place and return it."""
    # Sort by sender and sequence number, so that the order of arrival does not affect the sum.
    for _, _, message in sorted(unread, key=lambda entry: entry[:2]):
        if type(message) in method.absorbs:
            method.absorb(snapshot, message)
    return snapshot


def with_in_flight(
    method: Method, nodes: Sequence[Node], in_flight: Iterable[tuple[int, int, Any]]
) -> Sequence[Holder]:
    """Return the nodes, or snapshots of them that have absorbed the messages in flight.

    Each message is given as (source, destination, message).
    """
    unread: dict[int, list[Unread]] = {}
    for number, (source, to, message) in enumerate(in_flight):
        if type(message) in method.absorbs:
            unread.setdefault(to, []).append((source, number, message))
    if not unread:
        return nodes
    snapshots = [Snapshot.of(node) for node in nodes]
    for node, snapshot in zip(nodes, snapshots, strict=True):
        snapshot.parameters = snapshot.parameters.to(node.parameters.device)
        absorb_unread(method, snapshot, unread.get(node.rank, ()))
    return snapshots
