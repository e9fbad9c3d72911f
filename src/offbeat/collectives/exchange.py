"""Messages to many nodes: gossip, all-gather and all-to-all."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ..core.node import Node
from ..core.suspensions import Group
from .algorithm import Tag


def send_weighted(node: Node, message: object, weights: Mapping[int, float]) -> None:
    """Send `weight * message` to each rank, in order. Ranks of equal weight share a frozen copy."""
    copies: dict[float, object] = {}
    for rank, weight in weights.items():
        scale = float(weight)  # A user's topology may return NumPy scalars or tensors.
        if scale not in copies:
            copies[scale] = node.freeze(message, scale=scale)
        node.send(rank, copies[scale])


async def exchange[M](node: Node, own: M, group: Group, tag: Tag | None = None) -> list[M]:
    """All-gather `own` and return the messages of all members in group order.

    If `tag` is given, only messages with that tag are received.
    """
    return await exchange_each(node, [own] * len(group), group, tag)


async def exchange_each[M](
    node: Node, outgoing: Sequence[M], group: Group, tag: Tag | None = None
) -> list[M]:
    """Like `exchange`, but with a separate message for each member, including this node.

    In round s, member i sends to i + s and receives from i - s. This avoids congesting one receiver
    while others are idle.
    """
    n, index = len(group), group.index(node.rank)
    messages = list(outgoing)
    for s in range(1, n):
        receiver, sender = (index + s) % n, (index - s) % n
        node.send(group[receiver], outgoing[receiver])
        message_type = type(outgoing[receiver])
        _, messages[sender] = await node.recv(message_type, source=group[sender], tag=tag)
    return messages
