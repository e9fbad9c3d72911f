"""The handshake by which a rank exits its training loop while others continue.

The rank sends `Left`. Each peer that still trains stops making new requests to it, and sends
`RequestsDone`. The rank answers the remaining requests and sends `RepliesDone`, after which the
peer treats it as departed.

A *role* is the coroutine that runs a node's rounds. `scheduler.lose` tells a node that a peer has
departed, which ends its waits for that peer. `host.drain` runs the nodes that can continue.
"""

from __future__ import annotations

import contextlib
import math
import time

from ....util.errors import RunError
from ...transport.wire.liveness import HEARTBEAT_SECONDS
from .channel import POLL_INTERVAL, Channel
from .control_messages import Finished, Left, RepliesDone, RequestsDone

DRAIN_TIMEOUT = 10.0
"""Seconds for which an exited rank delays `RepliesDone` while its background tasks finish."""


class Departures:
    """Tells local nodes which ranks have exited their loops, and announces this rank's exit."""

    def __init__(self, channel: Channel) -> None:
        self._channel, self._host = channel, channel.host
        self._unnotified_exits: set[tuple[int, int]] = set()
        """The (local server, exited rank) pairs for which the server has not been notified yet."""
        self._early_messages: list[tuple[int, Left | RepliesDone]] = []
        """Messages that arrived before the local roles began."""
        self._reasons: dict[int, str] = {}
        """The explanation of each rank's departure, where one is known."""
        self._host.router.on_departure = self._note_silence
        channel.subscribe(Left, self._handle, queue=True)
        channel.subscribe(RepliesDone, self._handle)

    def handle_early(self) -> None:
        """Handle the messages that arrived before the roles began. Requires the lock."""
        early, self._early_messages = self._early_messages, []
        for rank, message in early:
            self._handle(rank, message)

    def _handle(self, rank: int, message: Left | RepliesDone) -> None:
        """Take this rank's next step in the handshake with an exiting rank."""
        if not self._host.host_lock.running:
            self._early_messages.append((rank, message))
        elif isinstance(message, Left) and not self._channel.loop_ended:
            method = self._host.scheduler.method
            # If the method needs every worker, the exiting rank may still have to complete a
            # reduction. It then counts as departed only once it sends `RepliesDone`.
            if method.survives_loss or not method.synchronous:
                self._exclude_from_exchanges(rank, message.rounds)
            self._host.router.send_control(rank, RequestsDone())
        elif isinstance(message, Left):  # This rank has exited too, so only its servers still care.
            self._queue_exit_notice(rank)
            self._host.drain()
        elif not self._channel.loop_ended:  # RepliesDone
            for node in self._host.scheduler.nodes.values():
                if not node.is_server:
                    self._host.scheduler.lose(node.rank, rank)
            self._queue_exit_notice(rank)
            self._host.drain()

    def _exclude_from_exchanges(self, rank: int, rounds: int) -> None:
        """Exclude a rank from new exchanges. It still answers those that have begun."""
        for node in self._host.scheduler.nodes.values():
            if self._host.scheduler.method.synchronous:
                node.rounds_of[rank] = rounds
            node.departed.add(rank)
            self._host.executor.noticed(node, rank)

    def _queue_exit_notice(self, rank: int) -> None:
        """Queue a notice for each local server that this rank's worker sends no more requests."""
        nodes = self._host.scheduler.nodes.values()
        self._unnotified_exits |= {(node.rank, rank) for node in nodes if node.is_server}

    def notify_servers(self) -> bool:
        """Notify local servers of exited workers, and return whether any was notified.

        A server that needs every worker is notified only once another worker begins a round with
        it. That never happens if all workers run the same number of rounds. Requires the lock.
        """
        if not self._unnotified_exits:
            return False
        scheduler, notified = self._host.scheduler, set[tuple[int, int]]()
        for server, rank in self._unnotified_exits:
            role = next((task for task in scheduler.tasks[server] if task.id == 0), None)
            is_between_rounds = role is not None and role.fresh
            is_idle = is_between_rounds and not scheduler.mailboxes[server].unread()
            if scheduler.method.survives_loss or not is_idle:
                notified.add((server, rank))
        self._unnotified_exits -= notified
        for server, rank in sorted(notified):
            scheduler.lose(server, rank)
        return bool(notified)

    def explain_absence(self, rank: int) -> str | None:
        """Return the phrase that follows "rank N" in an error about a departed rank, if known."""
        if self._channel.has_left(rank):
            return "has exited its training loop (all ranks must take the same number of steps)"
        return self._reasons.get(rank)

    def _note_silence(self, rank: int) -> None:
        """Record whether a lost connection followed the peer's silence or a pause of this rank."""
        peer_silence, pause = self._host.transport.silence_before_loss(rank)
        if peer_silence:
            self._reasons[rank] = f"is gone: it was silent for {peer_silence:.0f} s"
        elif pause > 2 * HEARTBEAT_SECONDS:
            self._reasons[rank] = f"is gone: it left while this rank was paused for {pause:.0f} s"

    def leave_loop(self) -> None:
        """Announce this rank's exit, and serve the other ranks until all have exited their loops.

        There is no timeout, because under an asynchronous method some ranks finish much earlier
        than others. Disconnects are still detected.
        """
        channel, host = self._channel, self._host
        worker = host.scheduler.nodes[channel.rank]
        channel.loop_ended = True
        channel.send_to_others(Left(worker.round))
        host.stop()
        with host.lock:
            for rank in (channel.rank, *filter(channel.has_left, channel.others)):
                self._queue_exit_notice(rank)
            host.drain()
        began = time.monotonic()

        def all_left() -> bool | None:
            """Complete the due handshakes. Return True once all ranks have exited or failed."""
            has_background_tasks = any(not task.is_role for task in host.scheduler.waiting())
            if not has_background_tasks or time.monotonic() - began > DRAIN_TIMEOUT:
                for rank in channel.others:
                    if channel.take(RequestsDone, rank) is not None:
                        host.router.send_control(rank, RepliesDone())
            unfinished = {rank for rank in channel.all_others if not channel.has_left(rank)}
            failed = unfinished & host.router.departed
            if failed and not host.scheduler.method.survives_loss:
                raise channel.loss_of(min(failed))
            return True if unfinished == failed else None

        size = channel.size
        others = f"the {size - 1} other ranks" if size > 2 else f"rank {1 - channel.rank}"
        channel.wait(all_left, f"{others} to finish training", POLL_INTERVAL, math.inf)

    def disconnect(self) -> None:
        """Close the host once no other rank needs it."""
        self._channel.send_to_others(Finished())
        for rank in self._channel.others:
            # Stay connected until every rank has finished or disconnected.
            with contextlib.suppress(RunError):
                self._channel.receive(Finished, rank, f"rank {rank} to finish")
        self._host.finish()
        self._host.close()
