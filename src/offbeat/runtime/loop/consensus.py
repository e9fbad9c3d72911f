"""Compute the consensus model of all ranks."""

from __future__ import annotations

from collections.abc import Collection

import torch
from torch import Tensor

from ...encoding import decode, encode
from ..engine.status import Snapshot
from .protocol.channel import Channel
from .protocol.control_messages import Copied, Copy
from .state_dict import as_bytes, as_tensor


def common_model(channel: Channel, what: str) -> Tensor:
    """The common parameters (d,); a collective, for the sake of `what`.

    Raises:
        RunError: a rank that the model needs is gone, or does not come.
    """
    copies = {snapshot.rank: snapshot for snapshot in channel.host.final_snapshots()}
    types = tuple({t for snapshot in copies.values() for t in snapshot.states})
    for snapshot in copies.values():
        states = as_tensor(encode(list(snapshot.states.values())))
        channel.tell_others(Copy(snapshot.rank, snapshot.parameters, states))
    for rank in channel.all_others:
        with channel.bearing_loss():
            for _ in range(channel.host.placement.count(rank)):
                said = channel.await_word(Copy, rank, f"rank {rank}'s parameters in {what}")
                held = decode(as_bytes(said.states), types, "cpu")
                states = {type(state): state for state in held}
                is_server = said.rank >= channel.size
                copies[said.rank] = Snapshot(said.rank, is_server, said.parameters, states)
    of_all = _everybodys(copies.keys(), channel, what)
    return channel.host.scheduler.method.model([copies[rank] for rank in sorted(of_all)])


def _everybodys(nodes: Collection[int], channel: Channel, what: str) -> set[int]:
    """Those nodes of which every rank has a copy: one may have died when some had its own."""
    common = set(nodes)
    if channel.host.scheduler.method.survives_loss:
        channel.tell_others(Copied(torch.tensor(sorted(nodes))))
        for rank in channel.all_others:
            with channel.bearing_loss():
                said = channel.await_word(
                    Copied, rank, f"rank {rank}'s list of received models in {what}"
                )
                common &= set(said.nodes.tolist())
    return common
