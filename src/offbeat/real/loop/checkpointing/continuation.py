"""Carry the method's state from one `distribute` block to the next with the same optimizer.

A *block* lasts from a `distribute` call until its optimizer is closed. A script may open one per
epoch, and expects outer momentum and the like to persist. So a finishing block attaches its
`final_states` to the optimizer, as a `Continuation`. In the next block, the ranks
`agree_on_continuation` on whether to resume exactly, to keep only the outer momentum, or to start
afresh.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

import torch
from torch import Tensor
from torch.optim import Optimizer

from ....core.messages import codec_of
from ....core.node import Node
from ....engine.node_state import NodeState, restore, state_of
from ....tensors.parameters import Layout
from ....util.errors import CaptureError, RunError
from ....util.notices import say
from ...rendezvous.rendezvous import Rendezvous
from ..model.dtensors import local
from ..model.inner_optimizer import unpack_combined
from ..model.trained_parameters import TrainedParameters
from ..protocol.rank_host import RankHost
from ..protocol.rounds import Sent, renumber_mailbox
from ..startup import JobSettings
from ..step.nodes import applies_mean_gradient

_ATTRIBUTE = "_offbeat_continuation"
"""The optimizer attribute that holds a `Continuation`. Copies and state dicts omit it."""


@dataclass(kw_only=True)
class Continuation:
    """The state of this rank's nodes at the end of a block."""

    settings: JobSettings
    block: str
    """Identifies the block. The same on all ranks."""
    states: dict[int, NodeState] | str
    """The state of each node, or the reason why it could not be captured."""
    checksum: int
    """The checksum of the consensus model that the block left in the module."""
    elapsed: int
    """The nanoseconds on the run's clock, from which the next block continues."""

    @staticmethod
    def take(optimizer: Optimizer, settings: JobSettings) -> Continuation | None:
        """Remove the previous block's state from the optimizer; return it if the method matches."""
        previous: Continuation | None = vars(unpack_combined(optimizer)[0]).pop(_ATTRIBUTE, None)
        is_same_method = previous is not None and previous.settings.method == settings.method
        return previous if is_same_method else None

    def keep(self, optimizer: Optimizer) -> None:
        """Attach this state to the optimizer, or to the first one in a `Combined`."""
        vars(unpack_combined(optimizer)[0])[_ATTRIBUTE] = self

    def resume(self, rank_host: RankHost) -> None:
        """Load the state into nodes that have not started."""
        assert not isinstance(self.states, str)
        scheduler = rank_host.host.scheduler
        with rank_host.host.lock:
            for rank, state in self.states.items():
                restore(scheduler, state)
                renumber_mailbox(scheduler.mailboxes[rank], rank, rank_host.host.records.received)

    def transfer_momentum(self, node: Node) -> None:
        """Copy the outer momentum, by name, to a worker that started from other parameters."""
        assert not isinstance(self.states, str)
        state, old_layout = self.states[node.rank], self.settings.layout
        for name in state.outer.keys() & node._outer.keys():
            outer, (buffers,) = node._outer[name], state.outer[name].optimizer.buffers
            if buffers and (saved := buffers.get("momentum_buffer")) is not None:
                momentum = torch.zeros_like(outer.parameters)
                _copy_by_name(saved, old_layout, momentum, node.layout)
                outer._optimizer.load_states([{"momentum_buffer": momentum}])
        # Some methods keep their momentum in a state object instead of an outer optimizer.
        for method_state in state.states:
            old = getattr(method_state, "momentum", None)
            new = getattr(node.states.get(type(method_state)), "momentum", None)
            if isinstance(old, Tensor) and isinstance(new, Tensor):
                _copy_by_name(old, old_layout, new, node.layout)


def _copy_by_name(old: Tensor, old_layout: Layout, new: Tensor, layout: Layout) -> None:
    """Copy the values of each parameter that has the same name and shape in both flat vectors."""
    if old_layout == layout:
        new.copy_(old)
    elif (len(old), len(new)) == (old_layout.size, layout.size):
        saved = dict(zip(old_layout.names, old_layout.views(old), strict=True))
        for name, view in zip(layout.names, layout.views(new), strict=True):
            if name in saved and saved[name].shape == view.shape:
                view.copy_(saved[name])


def checksum(trained: TrainedParameters) -> int:
    """Hash the trained parameters, to detect whether the script changes them between blocks."""
    kind = f"{trained.dtype} {trained.device}"
    return checksum_of_values(trained.named, zlib.crc32(kind.encode()))


def checksum_of_values(named: Iterable[tuple[str, Tensor]], value: int = 0) -> int:
    """Return the CRC-32 of the parameters' bytes on this rank, starting from `value`."""
    for _, parameter in named:
        if (tensor := local(parameter)).numel():
            value = zlib.crc32(tensor.cpu().reshape(-1).view(torch.uint8).numpy().data, value)
    return value


def agree_on_continuation(
    job: Rendezvous,
    previous: Continuation | None,
    settings: JobSettings,
    trained: TrainedParameters,
    *,
    synchronous: bool,
    is_recorded: bool,
) -> tuple[Continuation | None, bool]:
    """Return the state to continue from, and whether to resume exactly. This is a collective."""
    # Each rank offers "BLOCK:ROUND" if it can resume exactly, "BLOCK:" if it can keep only the
    # outer momentum, and ":" if it has no usable state. The state is usable if all ranks name the
    # same block, and the resume is exact if they also name the same round.
    offer = ":"
    states = {} if previous is None else previous.states
    if isinstance(states, str):
        say(f"rank {job.rank} could not keep the state of the previous block: {states}")
    elif previous is not None and job.rank in states and not is_recorded:
        offer = f"{previous.block}:"
        earlier = previous.settings
        is_same_setup = (earlier.layout, earlier.seed) == (settings.layout, settings.seed)
        if is_same_setup and previous.checksum == checksum(trained):
            offer += str(states[job.rank].round if synchronous else 0)
    offers = set(job.exchange("previous block", offer).values())
    is_usable = offer != ":" and len({text.partition(":")[0] for text in offers}) == 1
    is_exact = len(offers) == 1 and not offer.endswith(":")
    if previous is not None and not is_exact and job.rank == 0:
        reason = "the parameters, seed or step counts differ, so only outer momentum is kept"
        if not is_usable:
            reason = "this block is recorded" if is_recorded else "not all ranks have its state"
        say(f"{settings.method} restarts instead of continuing the previous block: {reason}")
    return (previous if is_usable else None), is_exact


def final_states(rank_host: RankHost) -> dict[int, NodeState] | str | None:
    """Return this rank's node states after all loops have ended. This is a collective.

    The result is None if the method has no state to carry over. If the state cannot be captured,
    the result is an error message, which is reported only if another block follows.
    """
    method = rank_host.host.scheduler.method
    # Under `keeps_pace`, the method's state only orders the steps within one block.
    if method.keeps_pace or applies_mean_gradient(method):
        return None
    try:
        return dict(_rewound_states(rank_host))
    except (RunError, CaptureError) as error:
        return str(error)


def _rewound_states(rank_host: RankHost) -> Iterator[tuple[int, NodeState]]:
    """Yield each node's state as of the start of its unfinished round; see `RoundRewinder`."""
    channel, scheduler = rank_host.channel, rank_host.host.scheduler
    sent = {channel.rank: Sent(torch.empty(0, 3, dtype=torch.int64))}
    if rank_host.rewinder.is_in_round:
        # Workers will repeat this round and resend its messages. Tell each other which ones those
        # are, so that the receivers omit them from their states.
        try:
            sent[channel.rank] = rank_host.rewinder.sent_before_request()
        finally:  # The other ranks wait for this message.
            channel.send_to_others(sent[channel.rank])
        for rank in channel.all_others:
            sent[rank] = channel.receive(Sent, rank, f"rank {rank}'s last round")
    for rank in scheduler.nodes:
        with rank_host.host.lock, rank_host.rewinder.rewound(rank, sent):
            # The user's optimizer carries the inner optimizer's state.
            state = state_of(scheduler, rank, with_optimizer=False)
            unread = tuple(
                (source, number, codec_of(type(message)).copy(message))
                for source, number, message in state.unread
            )
        yield rank, replace(state, departed=(), unread=unread)
