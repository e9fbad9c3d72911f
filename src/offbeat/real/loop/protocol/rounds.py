"""Rewind a worker that is waiting for a gradient to the start of its round, to save it.

Between two steps of the user's loop, a worker is inside a round. It has requested a gradient, and
may have sent messages before that, as D-PSGD does. A restored worker restarts the round and sends
them again, so these unread messages are omitted from their receivers' saved states.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Collection, Generator, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from ....core.messages import message
from ....core.node import Node
from ....encoding import EncodingError
from ....engine.mailbox import Mailbox
from ....engine.node_state import CaptureError, NodeState, capture, read_state, restore
from ....engine.scheduler import Scheduler
from ....util.errors import RunError
from ....util.torch_private import ORIGINAL_MODULE
from .channel import Channel

MessageCounts = Mapping[tuple[int, int], int]
"""Message counts, by sender and receiver."""

_Actions = tuple[MessageCounts, tuple[int, int, int]]
"""A worker's counts at one point in its round: of messages sent, and of *irreversible* actions,
which are reading messages, mixing parameters and starting coroutines."""


@message
class Sent:
    """The messages that the sender's worker sent this round before it requested a gradient."""

    numbers: Tensor  # (k, 3) int64: the receiver and the range of sequence numbers

    def to(self, rank: int) -> range:
        """Return the sequence numbers of the messages to a node."""
        rows = self.numbers.tolist()
        return next((range(start, stop) for to, start, stop in rows if to == rank), range(0))


class RoundRewinder:
    """Captures and restores this rank's nodes.

    Under a synchronous method, the host's executor calls `round_began` and `gradient_requested`.
    The difference between the counts at those two points is what a rewind must undo.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel, self._host = channel, channel.host
        self._at_round_start: _Actions | None = None
        self._at_request: _Actions | None = None

    def round_began(self, node: Node) -> None:
        node.rng.keep()  # `rewound` returns to this random state.
        self._at_round_start, self._at_request = self._count_actions(), None

    def gradient_requested(self) -> None:
        self._at_request = self._count_actions()

    def _count_actions(self) -> _Actions:
        scheduler, rank = self._host.scheduler, self._channel.rank
        read, started = scheduler.mailboxes[rank].taken, scheduler._next_id[rank]
        return dict(self._host.records.sent), (read, scheduler.nodes[rank]._mixes, started)

    @property
    def is_in_round(self) -> bool:
        """Whether the worker has begun a round that must be rewound to save it."""
        return self._at_round_start is not None

    @property
    def is_supported(self) -> bool:
        """Whether the worker did nothing before its gradient request that cannot be rewound."""
        at_start, at_request = self._at_round_start, self._at_request
        if at_start is None or at_request is None:
            return at_start is None  # Only a worker that has not begun a round needs no request.
        (_, irreversible_at_start), (_, irreversible_at_request) = at_start, at_request
        return irreversible_at_request == irreversible_at_start

    def require_supported(self) -> None:
        if not self.is_supported:
            raise RunError(
                "this method does not support state_dict(): it receives messages or changes its "
                "parameters before requesting a round's gradient; use state_dict(exact=False)"
            )

    def sent_before_request(self) -> Sent:
        """Return the messages that a rewound worker sends again, or raise RunError."""
        self.require_supported()
        assert self._at_round_start is not None
        assert self._at_request is not None
        (sent_at_start, _), (sent_at_request, _) = self._at_round_start, self._at_request
        rows = [
            (to, sent_at_start.get((source, to), 0), count)
            for (source, to), count in sent_at_request.items()
            if source == self._channel.rank
        ]
        return Sent(torch.tensor(rows, dtype=torch.int64))

    @contextlib.contextmanager
    def rewound(self, rank: int, sent: Mapping[int, Sent]) -> Generator[None]:
        """Temporarily rewind a node to the start of its round. Requires the lock.

        Args:
            sent: The messages to omit, by sender.

        Raises:
            CaptureError: If the node has already read one of those messages.
        """
        scheduler = self._host.scheduler
        mailbox = scheduler.mailboxes[rank]
        rewound_mailbox = _mailbox_without(mailbox, rank, sent)
        with contextlib.ExitStack() as undo:
            undo.callback(scheduler.mailboxes.__setitem__, rank, mailbox)
            scheduler.mailboxes[rank] = rewound_mailbox
            if rank == self._channel.rank and self.is_in_round:
                # Reset the random state, and mark the worker's main task as not yet in its round.
                rng = scheduler.nodes[rank].rng
                role = next(task for task in scheduler.tasks[rank] if task.id == 0)
                undo.callback(rng.setstate, rng.getstate())
                undo.callback(setattr, role, "fresh", role.fresh)
                rng.setstate(rng.kept)
                role.fresh = True
            yield

    def capture(self) -> dict[int, bytes]:
        """Serialize each local node at the start of its round. Call it on all ranks during a pause.

        Raises:
            RunError: If the method's actions before its gradient request cannot be rewound.
        """
        if not self._host.scheduler.method.synchronous:
            # Rounds are independent, so messages from an abandoned round can stay in mailboxes.
            return self._host.capture()
        own_sent = self.sent_before_request()
        sent = {self._channel.rank: own_sent} | self._channel.exchange(own_sent, "state_dict()")
        captured: dict[int, bytes] = {}
        with self._host.lock:
            for rank in self._host.scheduler.nodes:
                with self.rewound(rank, sent):
                    captured[rank] = capture(self._host.scheduler, rank)
        return captured

    def restored(self, nodes: Sequence[Node], saved: Mapping[int, bytes]) -> Scheduler:
        """Return a scheduler for `replace` that holds `nodes`, each restored if it is in `saved`.

        Raises:
            CaptureError: If a state cannot be read or is from another model.
        """
        scheduler = Scheduler(self._host.executor, self._host.scheduler.method)
        for node in nodes:
            scheduler.add(node)
            if node.rank in saved:
                restore(scheduler, self.read(saved[node.rank]))
        return scheduler

    def read(self, data: bytes) -> NodeState:
        """Decode a node's state onto this rank's device. Raises CaptureError if it is corrupt."""
        scheduler = self._host.scheduler
        with self._host.lock:
            kinds = {kind for node in scheduler.nodes.values() for kind in node.states}
        device = scheduler.nodes[self._channel.rank].parameters.device
        try:
            state = read_state(data, (*kinds, *scheduler.method.messages), device)
        except EncodingError as error:
            raise CaptureError(f"the state dict is corrupt: {error}") from error
        node = scheduler.nodes.get(state.rank, scheduler.nodes[self._channel.rank])
        return replace(state, parameters=match_wrapper_prefix(state.parameters, node.layout.names))

    def replace(self, scheduler: Scheduler) -> None:
        """Switch to the restored nodes during a pause. Messages wait until `Host.begin`."""
        for rank, mailbox in scheduler.mailboxes.items():
            renumber_mailbox(mailbox, rank, self._host.records.received)
        with self._host.lock:
            self._host.replace(scheduler)
            self._at_round_start = self._at_request = None


def _mailbox_without(mailbox: Mailbox, rank: int, sent: Mapping[int, Sent]) -> Mailbox:
    """Copy node `rank`'s mailbox without the `sent` messages, which must all be unread."""
    rewound_mailbox = Mailbox()
    rewound_mailbox.counts = dict(mailbox.counts)
    omitted = {source: messages.to(rank) for source, messages in sent.items()}
    for kind, queue in mailbox.by_type.items():
        rewound_mailbox.by_type[kind] = deque(
            (source, unread, number)
            for source, unread, number in queue
            if number not in omitted.get(source, ())
        )
    removed_count = len(mailbox.unread()) - len(rewound_mailbox.unread())
    if removed_count != sum(map(len, omitted.values())):
        raise CaptureError(
            f"this method does not support state_dict(): node {rank} has read messages that "
            "other workers sent before requesting their gradients"
        )
    return rewound_mailbox


def renumber_mailbox(mailbox: Mailbox, rank: int, received: MessageCounts) -> None:
    """Renumber the messages of a restored mailbox to match this job's message counts."""
    job_counts = {source: received.get((source, rank), 0) for source in mailbox.counts}
    for kind, queue in mailbox.by_type.items():
        mailbox.by_type[kind] = deque(
            (source, unread, number + job_counts[source] - mailbox.counts[source])
            for source, unread, number in queue
        )
    mailbox.counts = {source: count for (source, to), count in received.items() if to == rank}


def match_wrapper_prefix(saved: Mapping[str, Tensor], names: Collection[str]) -> dict[str, Tensor]:
    """Rename saved parameters to have the wrapper prefix of `names`, such as DDP's `module.`."""
    new_prefix, old_prefix = _wrapper_prefix(names), _wrapper_prefix(saved)
    return {new_prefix + name.removeprefix(old_prefix): tensor for name, tensor in saved.items()}


def _wrapper_prefix(names: Collection[str]) -> str:
    """Return what DDP and `torch.compile` have put in front of all of these parameter names."""
    for prefix in ("module.", f"{ORIGINAL_MODULE.name}."):
        if names and all(name.startswith(prefix) for name in names):
            return prefix + _wrapper_prefix([name.removeprefix(prefix) for name in names])
    return ""
