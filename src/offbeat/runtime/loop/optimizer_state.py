"""Exchange optimizer state between ranks and copy it back to the user's optimizer."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Self

from torch import Tensor, nn
from torch.optim import Optimizer

from ...core.node import Node
from ...encoding import EncodingError, decode, encode
from .protocol.channel import Channel
from .protocol.control_messages import Memory
from .state_dict import as_bytes, as_tensor

LONGEST_PART = 1 << 31
"""Bytes; a frame that is much longer is refused."""


@dataclass
class Memories:
    """Of one or several optimizers that have stepped."""

    states: dict[str, dict[str, Any]] = field(default_factory=dict[str, dict[str, Any]])
    """Of each parameter, by name."""
    groups: dict[int, dict[str, Any]] = field(default_factory=dict[int, dict[str, Any]])
    """What an optimizer counts among the settings of each parameter group of the user's."""

    @classmethod
    def of(cls, nodes: Iterable[Node]) -> Self:
        found = cls()
        for node in nodes:
            optimizer = node._optimizer
            if optimizer is None or not optimizer.has_stepped:
                continue
            for name, state in optimizer.remembered_by_name().items():
                # What lies in a node's memory must not be there for ever.
                found.states[name] = {
                    key: value.detach().clone() if isinstance(value, Tensor) else value
                    for key, value in state.items()
                }
            found.groups |= optimizer.counted()
        return found

    def add(self, other: Memories) -> None:
        self.states |= other.states
        self.groups |= other.groups

    def written(self) -> tuple[list[bytes], list[str]]:
        """In parts, one for each parameter; and the parameters whose states cannot be written."""
        parts, left_out = [encode(({}, self.groups))], list[str]()
        for name, state in self.states.items():
            on_cpu = {k: v.cpu() if isinstance(v, Tensor) else v for k, v in state.items()}
            try:
                part = encode(({name: on_cpu}, {}))
            except EncodingError:
                part = b""
            if 0 < len(part) <= LONGEST_PART:
                parts.append(part)
            else:
                left_out.append(name)
        return parts, left_out

    @classmethod
    def read(cls, part: bytes) -> Self:
        return cls(*decode(part))


def memories(channel: Channel) -> Memories:
    """Of whoever has stepped: this rank's worker, or the servers; a collective if there are any.

    Raises:
        RunError: a rank that the method needs is gone, or does not come.
    """
    nodes = channel.host.scheduler.nodes.values()
    found = Memories.of(node for node in nodes if not node.is_server)
    if channel.host.scheduler.method.server_count:
        own = Memories.of(node for node in nodes if node.is_server)
        _tell(channel, own, "its server's optimizer")
        found.add(own)
        for rank in channel.all_others:
            with channel.bearing_loss():
                found.add(_told_by(rank, channel, f"the optimizer state of rank {rank}'s servers"))
    return found


def remember_alike(
    channel: Channel, optimizer: Optimizer, named: Sequence[tuple[str, nn.Parameter]]
) -> None:
    """Have every rank's optimizer remember what rank 0's does; a collective.

    Raises:
        RunError: rank 0 is gone, or does not come.
    """
    if channel.rank == 0:
        states = {name: optimizer.state[p] for name, p in named if p in optimizer.state}
        _tell(channel, Memories(states), "its optimizer")
        return
    found = _told_by(0, channel, "rank 0's optimizer state")
    for _, parameter in named:
        optimizer.state.pop(parameter, None)
    take_over(optimizer, named, found)


def _tell(channel: Channel, own: Memories, whose: str) -> None:
    parts, left_out = own.written()
    if left_out:
        print(
            f"offbeat: rank {channel.rank} cannot send {whose} state for {', '.join(left_out)} to "
            "the other ranks: it is too large or not serializable",
            flush=True,
        )
    while parts:
        part = as_tensor(parts.pop())
        channel.tell_others(Memory(len(parts), part))


def _told_by(rank: int, channel: Channel, what: str) -> Memories:
    found, to_come = Memories(), 1
    while to_come:
        said = channel.await_word(Memory, rank, what)
        found.add(Memories.read(as_bytes(said.part)))
        to_come = said.to_come
    return found


def take_over(
    optimizer: Optimizer, named: Iterable[tuple[str, nn.Parameter]], found: Memories
) -> None:
    """Let the user's optimizer have these states in place of its own, on its own parameters."""
    # They count where they step.
    whole = {
        parameter
        for group in optimizer.param_groups
        if group.get("fused") or group.get("capturable")
        for parameter in group["params"]
    }
    for name, parameter in named:
        if name in found.states:
            optimizer.state[parameter] = {
                key: _on(parameter, value, counts=parameter in whole)
                for key, value in found.states[name].items()
            }
    for position, counted in found.groups.items():
        optimizer.param_groups[position].update(counted)


def _on(parameter: nn.Parameter, value: Any, *, counts: bool) -> Any:
    """On the parameter's device, if need be its `counts` too, which most keep on the CPU."""
    if not isinstance(value, Tensor) or (value.dim() == 0 and not counts):
        return value
    return value.to(parameter.device)
