"""Connect a worker with `min_workers` to its peers as they fail and restart."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

from ...collectives import BACKENDS
from ...collectives.elastic import COORDINATOR, Request, Verdict, worker
from ...collectives.elastic.quorum import PROBE
from ...core.messages import message
from ...core.method import Method, NextRound
from ...core.node import Node
from ...core.suspensions import GradientRequest
from ...engine.causes import Cause, Kind
from ...engine.elastic import Companion, ElasticWorker
from ...engine.recording.verdicts import Header, VerdictLog
from ...engine.scheduler import Scheduler
from ...engine.status import Status
from ...engine.tasks import Task
from ...methods.elastic import min_workers_of
from ..transport.wire.handshake import PeerTimeoutError
from .host import Host

DIAL_TIMEOUT = 5.0
"""Seconds for one attempt to connect to a peer."""
RETRY_INTERVAL = 0.05
SILENCE_TIMEOUT = 5.0
"""When one connection breaks, others that were silent for this many seconds count as down too."""


def require_cancellable(method: Method, all_reduce: str) -> None:
    """Raise ValueError if the method has `min_workers` and the backend cannot retry a reduction."""
    if min_workers_of(method) is not None and all_reduce in BACKENDS:
        raise ValueError(
            f"all_reduce is {all_reduce}, which cannot continue when a worker fails; use ring with "
            "min_workers"
        )


@message
class Hello:
    """The first message in each direction of a connection that is made during a run."""

    incarnation: int
    is_reply: bool


class ElasticHost:
    """Carries requests and verdicts for a host's only worker, and reconnects restarted peers.

    The worker sends *requests* to the quorum, which decides the membership and answers with
    *verdicts*. A process's *incarnation* is the number of earlier processes with the same rank.

    Args:
        send: Passes a request to the quorum without blocking.
    """

    def __init__(self, host: Host, send: Callable[[Request], None]) -> None:
        self._host, self._send, self._rank = host, send, host.index
        self.incarnations = [0] * len(host.placement)
        """The incarnation of each peer's latest connection, and of this process, by rank."""
        self._evicted: set[tuple[int, int]] = set()
        """The (rank, incarnation) of each process that was removed from the run."""
        self._requests_sent = self._verdicts_received = 0
        self._log: VerdictLog | None = None
        # Every peer counts as departed until its `Hello` arrives.
        host.router.departed = set(host.placement) - {host.index}
        host.elastic = self

    def identify(self, incarnation: int) -> None:
        """Set this process's incarnation."""
        self.incarnations[self._rank] = self._host.records.incarnation = incarnation

    def add(
        self,
        node: Node,
        saved: bytes | None = None,
        *,
        joining: bool,
        on_one_machine: bool,
        companion: Companion | None = None,
    ) -> None:
        """Add the worker to the host. `on_one_machine` must be the same for the whole run."""
        host = self._host
        machines = [0 if on_one_machine else rank for rank in node.workers]
        with host.lock:
            host.reductions.locate(machines)
            host.add(node, saved)
            journal = host.records.journal_path(node.rank)
            # Replay omits the `Companion` state, so the number of messages must not depend on its
            # size. A recorded job that has a companion therefore sends the state in one message.
            slice_bytes = None if journal and companion else worker.SLICE_BYTES
            node.elastic = ElasticWorker(
                host.scheduler, node, self.send_request, joining, slice_bytes=slice_bytes
            )
            node.elastic.companion = companion
            if journal is not None:
                header = Header(
                    host.records.incarnation, joining, self.incarnations, machines, slice_bytes
                )
                self._log = VerdictLog(journal, header)

    def close(self) -> None:
        if self._log is not None:
            self._log.close()

    # Requests and verdicts

    def send_request(self, request: Request) -> None:
        self._requests_sent += 1
        self._send(request)

    def deliver(self, verdict: Verdict) -> None:
        """Pass a verdict to the worker. Answer a probe here, by listing the unreachable peers."""
        host = self._host
        with host.lock:
            if host.host_lock.has_ended():
                return
            self._verdicts_received += 1
            if verdict.tag == PROBE:
                unheard = host.router.departed | host.transport.silent(SILENCE_TIMEOUT)
                self.send_request(
                    Request("report", epoch=verdict.epoch, unheard=tuple(sorted(unheard)))
                )
                return
            if self._log is not None:
                self._log.append(verdict)
            host.scheduler.deliver(self._rank, COORDINATOR, verdict)
            host.drain()

    def count(self, status: Status) -> None:
        """Add requests and verdicts to the message counts from which quiescence is detected."""
        status.sent[self._rank, COORDINATOR] = self._requests_sent
        status.received[COORDINATOR, self._rank] = self._verdicts_received

    # Connections

    def connect(self, peers: Mapping[int, tuple[int, str]], timeout: float) -> None:
        """Connect to running peers, given as (incarnation, address), unless they are evicted.

        This dials each peer and sends a `Hello`. The peer counts as departed until `handle` gets
        its reply in the transport thread.

        Raises:
            PeerTimeoutError: If a peer is neither reachable nor evicted within `timeout` seconds.
        """
        host, deadline = self._host, time.monotonic() + timeout
        for peer, (incarnation, address) in peers.items():
            has_dialed, reason = False, "no reply"
            while peer in host.router.departed and (peer, incarnation) not in self._evicted:
                if time.monotonic() > deadline or host.host_lock.has_ended():
                    raise PeerTimeoutError(
                        f"cannot connect to worker {peer} at {address}: {reason}"
                    )
                try:
                    if not has_dialed:
                        host.connect({peer: address}, DIAL_TIMEOUT, there=(peer,))
                        has_dialed = True
                        hello = Hello(host.records.incarnation, is_reply=False)
                        host.router.send_control(peer, hello)
                except ConnectionError as error:
                    reason = str(error).rpartition(f"{address}: ")[2]
                with host.lock:
                    if peer in host.router.departed:
                        host.changed.wait(RETRY_INTERVAL)

    def handle(self, peer: int, message: Any) -> None:
        """Accept a restarted or new peer if the message is its `Hello`. Requires the lock.

        Messages are numbered per connection, so this resets the counts for the peer and discards
        the unread messages of its predecessor.
        """
        if not isinstance(message, Hello):
            return
        host, rank = self._host, self._rank
        self.incarnations[peer] = message.incarnation
        host.router.departed.discard(peer)
        del host.records.sent[rank, peer], host.records.received[peer, rank]
        if rank in host.scheduler.nodes:
            host.scheduler.nodes[rank].departed.discard(peer)
            host.scheduler.forget(peer)
            host.scheduler.mailboxes[rank].counts.pop(peer, None)
            host.records.note(rank, 0, Cause(Kind.RECONNECTED, peer, message.incarnation))
        if (peer, message.incarnation) in self._evicted:
            self.evict(peer, message.incarnation)
        elif not message.is_reply:
            host.router.send_control(peer, Hello(host.records.incarnation, is_reply=True))

    def evict(self, peer: int, incarnation: int) -> None:
        """Disconnect from a process that was removed from the run but may still be alive."""
        host = self._host
        self._evicted.add((peer, incarnation))

        def disconnect() -> None:
            if self.incarnations[peer] == incarnation and peer not in host.router.departed:
                host.transport.disconnect(peer)

        host.transport.call_soon(disconnect)


def abandon_round(scheduler: Scheduler, node: Node) -> None:
    """Stop a worker permanently and skip its uncommitted reductions, so that it can be captured."""
    tasks: list[Task] = list(scheduler.tasks[node.rank])
    main_role = tasks[0]
    # If the role waits for a gradient, it repeats the round on resume. If it waits inside the
    # round, as for a reduction, it skips to the next one.
    if isinstance(main_role.waiting, GradientRequest):
        node.requests -= 1
    elif not isinstance(main_role.waiting, NextRound):
        node.round += 1
    for task in tasks:
        scheduler.cancel(task)
    _forget_tasks(node, tasks)
    scheduler.mailboxes[node.rank].by_type.clear()


def _forget_tasks(node: Node, tasks: list[Task]) -> None:
    """Remove these tasks from any dict in the method's state, such as its pending reductions."""
    for state in node.states.values():
        for pending in getattr(state, "__dict__", {}).values():
            if isinstance(pending, dict):
                for key in [k for k, v in pending.items() if isinstance(v, Task) and v in tasks]:
                    del pending[key]
