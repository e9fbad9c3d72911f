"""Compute the consensus model of all ranks."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Sequence

import torch
from torch import Tensor

from .. import methods
from ..core.method import Method, ModelLost, ServerMethod
from ..encoding import decode, encode
from ..runtime.engine.in_flight import unread_model_messages
from ..runtime.engine.status import Snapshot
from ..system.allocator import release_freed_memory
from ..tensors.parameters import ALIGNED, PiecewiseVector
from .protocol.channel import Channel
from .protocol.control_messages import Copied, Copy
from .protocol.transfer import shareable
from .state_dict import as_bytes, as_tensor

GATHERED = 16 << 20
"""The maximum bytes of parameters, summed over all nodes, that a rank holds at a time."""


def consensus_model(
    channel: Channel, what: str, without: Collection[int] = ()
) -> tuple[Sequence[Tensor], set[int]]:
    """Return a new tensor for each consensus parameter, and the contributing nodes.

    This is a collective. The nodes in `without` receive the model but do not contribute.

    Raises:
        RunError: If a rank that the model needs has failed or timed out.
    """
    host, method = channel.host, channel.host.scheduler.method
    worker = host.scheduler.nodes[channel.rank]
    layout, like = worker.layout, worker.parameters
    width = max(1, GATHERED // (worker.size * like.itemsize * ALIGNED)) * ALIGNED
    if layout.size <= width or not _is_elementwise(method):
        model, ranks = _gathered_model(channel, host.final_snapshots(), what, without)
        return [view.to(like, copy=True) for view in layout.views(model)], ranks
    release_freed_memory()
    tensors = [like.new_empty(shape) for shape in layout.shapes]
    result = PiecewiseVector(layout=layout, tensors=tensors, new=lambda: torch.empty_like(like))
    contributions, ranks = _contributions(channel), set[int]()
    for start in range(0, layout.size, width):
        slices: list[Snapshot] = []
        for offset, whole in contributions:
            values = whole.parameters[max(0, start - offset) : max(0, start + width - offset)]
            slices.append(dataclasses.replace(whole, parameters=shareable(channel, values)))
        model, ranks = _gathered_model(channel, slices, what, without)
        parts = result.parts(start, start + width)
        for part, values in zip(parts, model.split([len(part) for part in parts]), strict=True):
            part.copy_(values)
    return tensors, ranks


def _is_elementwise(method: Method) -> bool:
    """Return whether `method.model` is built in, and thus known to work on slices."""
    hooks = (method.model, getattr(method, "part_of_model", method.model))
    fields = (getattr(method, field.name) for field in dataclasses.fields(method))
    return all(hook.__module__.startswith("offbeat.") for hook in hooks) and all(
        _is_elementwise(value) for value in fields if isinstance(value, Method)
    )


def _contributions(channel: Channel) -> list[tuple[int, Snapshot]]:
    """Return the offset and the values of each local node's part of the model, avoiding copies."""
    host, scheduler = channel.host, channel.host.scheduler
    method, shards = scheduler.method, scheduler.nodes[channel.rank].shards
    found: list[tuple[int, Snapshot]] = []
    with host.lock:
        has_unread = any(unread_model_messages(scheduler, rank) for rank in scheduler.nodes)
        for node in host.final_snapshots() if has_unread else scheduler.nodes.values():
            offset, values, states = 0, node.parameters, {}
            if not isinstance(method, ServerMethod):
                # Push-sum weights are the only worker state that built-in models read.
                states = {k: v for k, v in node.states.items() if k is methods.sgp.PushSum}
            elif node.is_server:
                offset = shards[node.rank - channel.size].span.start
                values = method.part_of_model(node)
            elif type(method).model is ServerMethod.model:
                values = values[:0]
            found.append((offset, Snapshot(node.rank, node.is_server, values, states)))
    return found


def _gathered_model(
    channel: Channel, own: Sequence[Snapshot], what: str, without: Collection[int]
) -> tuple[Tensor, set[int]]:
    copies = {snapshot.rank: snapshot for snapshot in own}
    types = tuple({t for snapshot in copies.values() for t in snapshot.states})
    for snapshot in copies.values():
        states = as_tensor(encode(list(snapshot.states.values())))
        channel.send_to_others(Copy(snapshot.rank, snapshot.parameters, states))
    for rank in channel.all_others:
        with channel.tolerating_failure():
            for _ in range(channel.host.placement.count(rank)):
                received = channel.receive(Copy, rank, f"rank {rank}'s parameters in {what}")
                held = decode(as_bytes(received.states), types, "cpu")
                states = {type(state): state for state in held}
                is_server = received.rank >= channel.size
                copies[received.rank] = Snapshot(
                    received.rank, is_server, received.parameters, states
                )
    common = _received_by_all(copies.keys(), channel, what)
    common = common.difference(without) or common
    try:
        model = channel.host.scheduler.method.model([copies[rank] for rank in sorted(common)])
    except ModelLost:
        raise channel.loss_of(max(set(range(len(channel.host.placement))) - common)) from None
    return model, common


def _received_by_all(nodes: Collection[int], channel: Channel, what: str) -> set[int]:
    """Return the nodes whose copy reached every rank. A failed rank may have reached only some."""
    common = set(nodes)
    if channel.host.scheduler.method.survives_loss:
        channel.send_to_others(Copied(torch.tensor(sorted(nodes))))
        for rank in channel.all_others:
            with channel.tolerating_failure():
                received = channel.receive(
                    Copied, rank, f"rank {rank}'s list of received models in {what}"
                )
                common &= set(received.nodes.tolist())
    return common
