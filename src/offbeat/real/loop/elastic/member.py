"""One process of a job with `min_workers`, and its part in the job's log.

Ranks agree on the membership only through the log. This process appends its events: it has
registered, needs a verdict for a reduction, has lost a connection or has reached a barrier. Each
entry of any process may have effects on this one: a verdict, a completed barrier or a removal.

A *verdict* says whether a reduction counts or must be retried, and with which ranks; see `Quorum`.
The processes that start the job are its *founders*, and those that enter later are *joiners*. An
*incarnation* numbers the successive processes of one rank. The *host* is the runtime that runs this
process's worker.
"""

from __future__ import annotations

import functools
import os
import secrets
import time
from collections.abc import Callable
from pathlib import Path

import torch
from torch.distributed import DistError, Store

from ....collectives.elastic import Request, Verdict
from ....collectives.elastic.quorum import ADMIT
from ....encoding import decode, encode
from ....methods.elastic import min_workers_of
from ....tensors.parameters import Layout
from ....util.errors import RunError
from ....util.notices import say
from ...host.elastic import ElasticHost
from ...rendezvous.rendezvous import Rendezvous, machine
from ...rendezvous.store import set_once
from ...rendezvous.torchrun import waiting_for
from ...transport.wire.addresses import address_towards, new_socket_prefix
from ..options import Options
from ..protocol.channel import POLL_INTERVAL
from ..protocol.rank_host import RankHost
from ..startup import JobSettings
from ..worker.siblings import Siblings
from .connections import Connections, Peers
from .log import MISSED_HEARTBEATS, JobLog
from .membership_state import FINISHED_REASON, Barrier, Effect, MembershipState, Process, Removal
from .shards import Endpoint

HEARTBEAT_TIMEOUT = 30.0
"""Seconds after which a silent rank is removed, and a job starts without its missing ranks."""


class Member:
    """Appends this process's events to the job's log, and carries out the effects on it.

    Args:
        connect: Opens a connection to the store.
        steps: Returns the number of steps that the job has completed.
        siblings: The processes of this worker, if it is sharded.
    """

    def __init__(
        self,
        job: Rendezvous,
        connect: Callable[[], Store],
        options: Options,
        settings: JobSettings,
        *,
        record: Path | None,
        device: torch.device,
        steps: Callable[[], int],
        siblings: Siblings | None = None,
    ) -> None:
        self._shard, shards, token = 0, 1, secrets.token_hex(8)
        if siblings is not None:
            self._shard, shards, token = siblings.rank, siblings.size, siblings.share(token)
        self.rank, self._steps = job.rank, steps
        self._heartbeat_timeout = options.patience or min(HEARTBEAT_TIMEOUT, options.timeout / 2)
        self.rank_host = _open_host(job, options, settings, record, device)
        self._host, self._channel = self.rank_host.host, self.rank_host.channel
        endpoint = Endpoint(machine(), options.access.published(self._host.transport.addresses))
        self.elastic = ElasticHost(self._host, self._request)
        self._connections = Connections(self._channel, self.elastic, endpoint)
        self.on_admit: Callable[[Verdict], None] = lambda verdict: None
        """Called under the lock just before this rank sends its state to the verdict's joiners."""
        self.is_joiner = False
        """Whether this process entered a job that was already training."""
        self.is_too_late = False
        """Whether this process was removed because the other ranks had finished."""
        self._process: Process | None = None
        """This process in the log's state, once it has registered."""
        self._earlier_peers: Peers = {}
        """The processes that registered before this one."""
        self._barrier: Barrier | None = None
        self.log = JobLog(
            connect,
            MembershipState(job.size, min_workers_of(options.method) or job.size, shards),
            job.rank,
            shard=self._shard,
            token=token,
            lock=self._host.lock,
            heartbeat=self._heartbeat_timeout / MISSED_HEARTBEATS,
            on_effects=self._on_effects,
            on_error=self._on_error,
        )
        self._host.router.on_departure = self._on_departure

    # Entering the job

    def enter(self) -> None:
        """Register, connect to the other ranks and wait until the job is running."""
        # Hold the lock, so that a later rank gets no reply until its incarnation is known here.
        with waiting_for(self.rank, "the job's log"), self._host.lock:
            self.log.register(*self._connections.own)
        self._channel.require_alive()
        self._connections.dial(self._earlier_peers)
        self.log.append("connected")
        self._await_start()
        with self._host.lock:
            self._connections.locate(self.log.state.endpoints(self._shard))

    def _await_start(self) -> None:
        """Wait until this process is a joiner of a running job, or a founder of a new one.

        Rank 0 starts a new job once all ranks are connected. After the heartbeat timeout,
        `min_workers` ranks are enough.
        """
        process, state, began = self._process, self.log.state, time.monotonic()
        assert process is not None

        def can_start() -> bool | None:
            is_overdue = time.monotonic() - began >= self._heartbeat_timeout
            needed = state.min_workers if is_overdue else state.size
            is_ready = process.role == "connected" and len(state.with_role("connected")) >= needed
            has_started = process.role in ("founder", "joiner")
            return (is_ready and self.rank == 0) or has_started or None  # None means keep waiting.

        what = f"at least {state.min_workers} ranks (min_workers), including rank 0, to start"
        try:
            self._channel.wait(can_start, what, POLL_INTERVAL)
        except RunError:
            self._connections.require_reachable(state.registrations.keys())
            raise
        self.is_joiner = process.role == "joiner"
        if self.is_joiner:
            return
        if self.rank == 0:
            if state.starts:
                say("all ranks were lost, so training restarts from rank 0's model")
            elif self._host.records.folder is not None:
                from ..step.gradient_log import keep_earlier_record  # It imports replay.

                keep_earlier_record(self._host.records.folder)  # No rank writes before the start.
            self.log.append("start")
        self._await_barrier(what)

    # Events of this process

    def barrier(self, what: str, *, is_finite: bool) -> Barrier:
        """Wait for the training ranks and restrict the channel to them."""
        self.log.append("arrive", self._steps(), is_finite)
        return self._await_barrier(f"the other ranks to call {what} after the same step")

    def finish(self, *, is_finite: bool) -> Barrier:
        """Stop training, and wait like `barrier` until all ranks have."""
        self.log.append("done", is_finite)
        return self._await_barrier("the other ranks to finish training", float("inf"))

    def _await_barrier(self, what: str, timeout: float | None = None) -> Barrier:
        barrier = self._channel.wait(lambda: self._barrier, what, timeout=timeout)
        with self._host.lock:
            self._barrier = None
            self._connections.restrict_to(barrier.incarnations)
        return barrier

    def shortfall(self) -> str | None:
        """Describe the shortage of workers that blocks reductions, or return None."""
        with self._host.lock:
            quorum = self.log.state.quorum
            is_healthy = self._host.host_lock.failure is None
            return quorum.shortfall() if is_healthy and quorum and quorum.blocked else None

    def _request(self, request: Request) -> None:
        self.log.append("request", request, self._steps() + 1)

    def _on_departure(self, rank: int) -> None:
        self.log.append("lost", rank, self.elastic.incarnations[rank])

    # Effects of the log's entries

    def _on_effects(self, effects: list[Effect]) -> None:
        """Carry out the effects of one entry. The log calls this under the lock."""
        state = self.log.state
        if self._process is None and (process := state.find(self.rank, self.log.token)) is not None:
            self._on_registered(process)
        if state.quorum is not None and state.quorum.loading:
            # A joiner is still receiving its state, so restart the timeouts. Heartbeats detect a
            # transfer that is stuck.
            self._channel.last_transfer_at = time.monotonic()
        for effect in effects:
            if isinstance(effect, Removal):
                self._on_removal(effect)
            elif effect.process is self._process and effect.shard in (None, self._shard):
                self._on_delivery(effect.content)

    def _on_registered(self, process: Process) -> None:
        peers = self.log.state.endpoints(self._shard)
        del peers[self.rank]
        self._process, self._earlier_peers = process, peers
        self.elastic.identify(process.incarnation)

    def _on_delivery(self, content: Barrier | Verdict) -> None:
        """Wake the thread that waits in a barrier, or pass a verdict on to the worker."""
        if isinstance(content, Barrier):
            self._barrier = content
            self._host.changed.notify_all()
        else:
            self._host.transport.call_soon(functools.partial(self._deliver, content))

    def _deliver(self, verdict: Verdict) -> None:
        with self._host.lock:
            if verdict.tag == ADMIT and verdict.accepted:
                self.on_admit(verdict)
            self.elastic.deliver(verdict)

    def _on_removal(self, removal: Removal) -> None:
        """Fail if this process was removed, and otherwise disconnect from the one that was."""
        process, reason, can_rejoin = removal
        text = f"rank {process.rank} was removed from the job: {reason}"
        if process.token == self.log.token:
            self.is_too_late = reason == FINISHED_REASON
            self._host.fail(RunError(f"{text}; restart it to rejoin" if can_rejoin else text))
        elif process.rank != self.rank:
            self.elastic.evict(process.rank, process.incarnation)
            # Only the first shard of the first member prints the notice.
            quorum = self.log.state.quorum
            if quorum is not None and quorum.members[:1] == (self.rank,) and not self._shard:
                say(text)

    def _on_error(self, error: Exception) -> None:
        if isinstance(error, DistError):
            reason = str(error).strip().partition("\n")[0]
            error = RunError(
                f"rank {self.rank} lost the store at MASTER_ADDR and MASTER_PORT, which must stay "
                f"up with min_workers; catch this error and save optimizer.state_dict(), then "
                f"restart the store and all ranks ({reason})"
            )
        if not self.log.state.is_finished:
            self._host.fail(error)


def _open_host(
    job: Rendezvous,
    options: Options,
    settings: JobSettings,
    record: Path | None,
    device: torch.device,
) -> RankHost:
    """Return a host that listens for other ranks. Their machines are not known yet."""
    access, machines = options.access, [0] * job.size
    interface = access.listen(address_towards(os.environ["MASTER_ADDR"]))
    listen = [f"{new_socket_prefix()}/{job.rank}", interface]
    secret = access.job_secret(_job_nonce(job, settings), job.store)
    return RankHost(job, options, listen, machines, secret, record, device, settings.all_reduce)


def _job_nonce(job: Rendezvous, settings: JobSettings) -> bytes:
    """Return the random bytes from which the job's secret is derived. Rank 0 stores them once.

    Raises:
        RunError: If this process does not match the job in the store.
    """
    with waiting_for(job.rank, "rank 0 to start the job"):
        if job.rank == 0:
            set_once(job.store, "terms", encode((secrets.token_bytes(32), job.size, settings)))
        nonce, size, first_settings = decode(job.store.get("terms"), types=(JobSettings, Layout))
    try:
        if size != job.size:
            raise RunError(f"the world size is {size} on rank 0 and {job.size} on rank {job.rank}")
        settings.require_equal(first_settings, job.rank)
    except RunError as error:
        raise RunError(
            f"this process does not match the job in the store: {error}; for a new job, start a "
            "new store"
        ) from None
    return nonce
