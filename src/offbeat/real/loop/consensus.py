"""Compute the consensus model of all ranks.

`consensus()` and the end of a block use this while no rank steps. Every rank sends its nodes'
parameters to all others, and each evaluates `method.model` on the same copies, so all get the same
result. A large model is processed in slices, to bound the memory.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Sequence

import torch
from torch import Tensor

from ... import methods
from ...core.method import Method, ModelLost, ServerMethod
from ...encoding import decode, encode
from ...engine.in_flight import unread_model_messages
from ...engine.status import Snapshot
from ...system.allocator import release_freed_memory
from ...tensors.parameters import CUT_MULTIPLE, PiecewiseVector
from .protocol.channel import Channel
from .protocol.control_messages import Copied, Copy
from .protocol.transfer import copy_to_shared_buffer
from .state_dict import as_bytes, as_tensor

MAX_GATHERED_BYTES = 16 << 20
"""The maximum bytes of parameters, summed over all nodes, that a rank holds at a time."""


def consensus_model(
    channel: Channel, what: str, without: Collection[int] = ()
) -> tuple[Sequence[Tensor], set[int]]:
    """Return a new tensor for each consensus parameter, and the contributing nodes.

    This is a collective. The nodes in `without` receive the model but do not contribute. `what`
    names the call in error messages.

    Raises:
        RunError: If a rank that the model needs has failed or timed out.
    """
    host, method = channel.host, channel.host.scheduler.method
    worker = host.scheduler.nodes[channel.rank]
    layout, template = worker.layout, worker.parameters
    # The number of elements per node, rounded down to a multiple of `CUT_MULTIPLE`.
    slice_size = (
        max(1, MAX_GATHERED_BYTES // (worker.size * template.itemsize * CUT_MULTIPLE))
        * CUT_MULTIPLE
    )
    if layout.size <= slice_size or not _is_elementwise(method):
        model, ranks = _gather_model(channel, host.final_snapshots(), what, without)
        return [view.to(template, copy=True) for view in layout.views(model)], ranks
    release_freed_memory()
    tensors = [template.new_empty(shape) for shape in layout.shapes]
    result = PiecewiseVector(layout=layout, tensors=tensors, new=lambda: torch.empty_like(template))
    contributions, ranks = _local_contributions(channel), set[int]()
    for start in range(0, layout.size, slice_size):
        slices: list[Snapshot] = []
        for offset, whole in contributions:
            # A server holds only the elements from `offset` on, so its slice may be empty.
            values = whole.parameters[max(0, start - offset) : max(0, start + slice_size - offset)]
            slices.append(
                dataclasses.replace(whole, parameters=copy_to_shared_buffer(channel, values))
            )
        model, ranks = _gather_model(channel, slices, what, without)
        parts = result.parts(start, start + slice_size)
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


def _local_contributions(channel: Channel) -> list[tuple[int, Snapshot]]:
    """Return the offset and the values of each local node's part of the model, avoiding copies."""
    host, scheduler = channel.host, channel.host.scheduler
    method, shards = scheduler.method, scheduler.nodes[channel.rank].shards
    contributions: list[tuple[int, Snapshot]] = []
    with host.lock:
        has_unread = any(unread_model_messages(scheduler, rank) for rank in scheduler.nodes)
        # `final_snapshots` copies the nodes, to add the unread messages that carry parameters.
        for node in host.final_snapshots() if has_unread else scheduler.nodes.values():
            offset, values, states = 0, node.parameters, {}
            if not isinstance(method, ServerMethod):
                # Push-sum weights are the only worker state that built-in models read.
                states = {k: v for k, v in node.states.items() if k is methods.sgp.PushSum}
            elif node.is_server:
                offset = shards[node.rank - channel.size].span.start
                values = method.part_of_model(node)
            elif type(method).model is ServerMethod.model:
                values = values[:0]  # The model consists of the servers' parameters alone.
            contributions.append((offset, Snapshot(node.rank, node.is_server, values, states)))
    return contributions


def _gather_model(
    channel: Channel, local_snapshots: Sequence[Snapshot], what: str, without: Collection[int]
) -> tuple[Tensor, set[int]]:
    """Exchange the nodes' copies with all ranks. Return their model and the contributing nodes."""
    copies = {snapshot.rank: snapshot for snapshot in local_snapshots}
    types = tuple({t for snapshot in copies.values() for t in snapshot.states})
    for snapshot in copies.values():
        states = as_tensor(encode(list(snapshot.states.values())))
        channel.send_to_others(Copy(snapshot.rank, snapshot.parameters, states))
    for rank in channel.all_others:
        with channel.tolerating_failure():
            for _ in range(channel.host.placement.count(rank)):
                received = channel.receive(Copy, rank, f"rank {rank}'s parameters in {what}")
                decoded = decode(as_bytes(received.states), types, "cpu")
                states = {type(state): state for state in decoded}
                is_server = received.rank >= channel.size
                copies[received.rank] = Snapshot(
                    received.rank, is_server, received.parameters, states
                )
    contributors = _received_by_all(copies.keys(), channel, what)
    contributors = contributors.difference(without) or contributors  # Never exclude all nodes.
    try:
        model = channel.host.scheduler.method.model([copies[rank] for rank in sorted(contributors)])
    except ModelLost:
        missing_nodes = set(range(len(channel.host.placement))) - contributors
        raise channel.loss_of(max(missing_nodes)) from None
    return model, contributors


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
