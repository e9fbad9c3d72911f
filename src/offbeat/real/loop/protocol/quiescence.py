"""Collective pauses in which no rank steps and no message is in flight.

A consensus model or an exact snapshot taken at any other time could miss an update in transit.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import time
from collections.abc import Callable, Generator

import torch

from ....core.messages import message
from ....util.errors import RunError
from .channel import POLL_INTERVAL, Channel, RankGone, RankLeft
from .control_messages import Copy, Counts, Paused

_PAUSE_STRIDE = 1 << 30
"""The n-th pause for a collective call has the number n * `_PAUSE_STRIDE`. A later pause for the
b-th vote on a snapshot, or *ballot* (see `SnapshotVote`), has that number plus b + 1."""
_LAST_PAUSE = 1 << 62
"""The base number of the final pause, which is higher than that of any earlier pause."""


@message
class Probe:
    """Asks whether the receiver is still training."""


@message
class StepCount:
    """The answer to a `Probe`."""

    steps: int


class Quiescence:
    """Detects quiescence by comparing the message counts at both ends of every connection."""

    def __init__(self, channel: Channel, secret: bytes) -> None:
        self._channel, self._host = channel, channel.host
        self._secret = secret
        self.before_draining: Callable[[], None] = lambda: None
        """Called first in `drain`, to complete the transfers that use torch.distributed."""
        self._pause = 0
        """The number of the latest pause, which is the same on all ranks that take part in it."""
        self._counts_by_rank: dict[int, Counts] = {}
        """The latest counts of each rank, including this one. A peer's may be for a later pause."""
        self._steps_by_rank: dict[int, int] = {}
        self._progress_at = 0.0
        """When another rank last reported a new step."""
        channel.subscribe(Probe, self._on_probe)
        channel.subscribe(StepCount, self._on_step_count)

    def _on_probe(self, rank: int, _: Probe) -> None:
        self._host.router.send_control(rank, StepCount(self._host.records.computed))

    def _on_step_count(self, rank: int, count: StepCount) -> None:
        if self._steps_by_rank.get(rank) != count.steps:
            self._steps_by_rank[rank], self._progress_at = count.steps, time.monotonic()

    def wait_for_ranks(self, find: Callable[[], bool | None], what: str) -> bool:
        """Like `Channel.wait`, but the timeout restarts whenever another rank takes a step."""
        channel = self._channel
        began = probed_at = time.monotonic()

        def find_or_probe() -> bool | None:
            nonlocal probed_at
            if (result := find()) is not None:
                return result
            now = time.monotonic()
            if now - max(began, self._progress_at) > channel.timeout:
                raise RunError(
                    f"no rank has taken a step for {channel.timeout:g} s while rank {channel.rank} "
                    f"was waiting for {what}; make this call on all ranks, or pass a longer "
                    "timeout to distribute()"
                )
            if now - probed_at > channel.timeout / 8:
                probed_at = now
                channel.send_to_others(Probe())
            return None

        return channel.wait(find_or_probe, what, interval=POLL_INTERVAL, timeout=math.inf)

    @contextlib.contextmanager
    def paused(self, what: str, ballot: int | None = None) -> Generator[None]:
        """Pause the job, so that no rank steps and no message is in flight. This is a collective.

        No rank continues until all have reached the end of the `with` block.

        Raises:
            RankGone, RankLeft: If a rank has disconnected or exited its loop. The other ranks raise
                too.
        """
        try:
            self.drain(what, needs_all=True, ballot=ballot)
            yield
        except RankGone, RankLeft:
            # Ranks that have not noticed the missing rank would wait for this one.
            self._channel.send_to_others(Paused())
            raise
        self._channel.exchange(Paused(), what)

    def pause_number(self) -> int:
        """Return an ID of the current pause that is unique across jobs and equal on all ranks."""
        digest = hashlib.sha256(self._secret + self._pause.to_bytes(8)).digest()
        return int.from_bytes(digest[:7])

    def drain(self, what: str, *, needs_all: bool = False, ballot: int | None = None) -> None:
        """Wait until no message between nodes is in flight. Nodes may still answer requests.

        No rank steps, so nodes act only on messages. Once the counts at both ends of every
        connection are equal, no message is in flight and no more will be sent. The slowest rank may
        arrive much later, so each rank sends its counts only once until all have arrived.

        Raises:
            RankLeft: If a rank has stopped training and this rank has not.
            RankGone: If a rank has disconnected and `needs_all` is set.
        """
        self.before_draining()
        # Round down: after a failure, only some ranks may have paused for a ballot.
        self._pause -= self._pause % _PAUSE_STRIDE
        self._pause += _PAUSE_STRIDE if ballot is None else ballot + 1
        channel, latest = self._channel, self._counts_by_rank

        def report(counts: Counts) -> None:
            latest[channel.rank] = counts
            channel.send_to_others(counts)

        def all_arrived() -> bool | None:
            if needs_all:
                channel.require_all(what)
            for rank in channel.others:
                while (counts := channel.take(Counts, rank)) is not None:
                    latest[rank] = counts
                if rank not in latest or latest[rank].pause < self._pause:
                    channel.require_in_loop(rank, what)
                    return None
            return True

        def is_quiescent() -> bool | None:
            if not all_arrived():
                return None
            now, reported = self._count_messages(), latest[channel.rank]
            is_same = now.sent.equal(reported.sent) and now.received.equal(reported.received)
            if not is_same or now.busy != reported.busy:
                report(now)
            # Skip ranks that have sent a `Copy` for the consensus. They saw quiescence and no
            # longer update their counts, although a later failure may cause more messages.
            live = [channel.rank, *(r for r in channel.others if not channel.has_unread(Copy, r))]
            if any(latest[rank].pause != self._pause for rank in live):
                return None
            equal = all(latest[a].sent[b] == latest[b].received[a] for a in live for b in live)
            return True if equal and not any(latest[rank].busy for rank in live) else None

        with self._host.lock:
            report(self._count_messages())
        self.wait_for_ranks(all_arrived, f"the other ranks in {what}")
        in_flight = f"in-flight messages from the other ranks in {what}"
        channel.wait(is_quiescent, in_flight, POLL_INTERVAL)

    def drain_last(self, what: str) -> None:
        """Drain after all loops have ended. Ranks that exited early may have paused less often."""
        self._pause = _LAST_PAUSE
        self.drain(what)

    def _count_messages(self) -> Counts:
        """Return how many node messages this rank has sent to and received from each rank."""
        sent = torch.zeros(self._channel.size, dtype=torch.int64)
        received = torch.zeros_like(sent)
        for (_, to), count in self._host.records.sent.items():
            sent[self._host.placement[to]] += count
        for (source, _), count in self._host.records.received.items():
            received[self._host.placement[source]] += count
        return Counts(self._pause, sent, received, self._host.reductions.busy)
