"""One process of a job with `min_workers`: registration, connections and barriers."""

from __future__ import annotations

import functools
import os
import secrets
import time
from collections.abc import Callable
from pathlib import Path

import torch
from torch.distributed import DistError, Store

from ...collectives.elastic import Request, Verdict
from ...collectives.elastic.quorum import ADMIT
from ...encoding import decode, encode
from ...methods.elastic import min_workers_of
from ...runtime.host.elastic import ElasticHost, Hello
from ...runtime.rendezvous.access import UNREACHABLE
from ...runtime.rendezvous.rendezvous import Rendezvous, machine, numbered, reachable
from ...runtime.rendezvous.store import set_once
from ...runtime.rendezvous.torchrun import awaited
from ...tensors.parameters import Layout
from ...transport.wire.addresses import address_towards, socket_names
from ...util.errors import RunError
from ...util.notices import noticed, say
from ..options import Options
from ..protocol.channel import POLL_INTERVAL
from ..protocol.rank_host import RankHost
from ..startup import JobSettings
from ..worker.siblings import Siblings
from .log import MISSED_HEARTBEATS, JobLog
from .membership_state import FINISHED, Barrier, Effect, MembershipState, Process, Removal
from .shards import Endpoint

HEARTBEAT_TIMEOUT = 30.0
"""Seconds after which a silent rank is removed, and a job starts without its missing ranks."""


class Member:
    """Connects a rank's host to the job's log.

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
        self.rank, self._size, self._steps = job.rank, job.size, steps
        self._heartbeat_timeout = options.patience or min(HEARTBEAT_TIMEOUT, options.timeout / 2)
        access, machines = options.access, [0] * job.size
        interface = access.listen(address_towards(os.environ["MASTER_ADDR"]))
        listen = [f"{socket_names()}/{job.rank}", interface]
        secret = access.job_secret(_nonce(job, settings))
        self.rank_host = RankHost(
            job, options, listen, machines, secret, record, device, settings.all_reduce
        )
        self._addresses = access.published(self.rank_host.host.transport.addresses)
        self._host, self._channel = self.rank_host.host, self.rank_host.channel
        self.elastic = ElasticHost(self._host, self._request)
        self.on_admit: Callable[[Verdict], None] = lambda verdict: None
        """Called under the lock just before this rank sends its state to the verdict's joiners."""
        self.is_joiner = self.is_too_late = False
        self._own: Process | None = None
        self._earlier: dict[int, tuple[int, Endpoint]] = {}
        """The incarnation and endpoint of each peer that registered before this process."""
        self._connected: set[int] = set()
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
        self._channel.subscribe(Hello, self._on_hello)

    def enter(self) -> None:
        """Register, connect to the other ranks and wait until the job is running."""
        host, channel, log = self._host, self._channel, self.log
        # Hold the lock, so that a later rank gets no reply until its incarnation is known here.
        with awaited(self.rank, "the job's log"), host.lock:
            log.register(machine(), self._addresses)
        channel.require_alive()
        self._connect()
        log.append("connected")
        own, began = self._own, time.monotonic()
        assert own is not None

        def can_start() -> bool | None:
            needed = (
                self._size
                if time.monotonic() - began < self._heartbeat_timeout
                else log.state.min_workers
            )
            is_ready = own.role == "connected" and len(log.state.with_role("connected")) >= needed
            return (is_ready and self.rank == 0) or own.role in ("founder", "joiner") or None

        what = f"at least {log.state.min_workers} ranks (min_workers), including rank 0, to start"
        try:
            channel.wait(can_start, what, POLL_INTERVAL)
        except RunError:
            self._require_reachable()
            raise
        self.is_joiner = own.role == "joiner"
        if not self.is_joiner:
            if self.rank == 0:
                if log.state.starts:
                    say("all ranks were lost, so training restarts from rank 0's model")
                log.append("start")
            self._await_barrier(what)
        with host.lock:
            known = {rank: end.machine for rank, (_, end) in self._registered().items()}
            host.locate(numbered({rank: known.get(rank, "") for rank in range(self._size)}))

    def _registered(self) -> dict[int, tuple[int, Endpoint]]:
        return {
            rank: (process.incarnation, endpoint)
            for rank, process in self.log.state.processes.items()
            if (endpoint := process.shards.endpoints.get(self._shard)) is not None
        }

    def _connect(self) -> None:
        ends = {rank: endpoint for rank, (_, endpoint) in self._earlier.items()}
        machines = {rank: end.machine for rank, end in ends.items()} | {self.rank: machine()}
        addresses = reachable(self.rank, machines, {r: end.addresses for r, end in ends.items()})
        for rank, (incarnation, _) in self._earlier.items():
            address = addresses[rank]
            try:
                with noticed(f"rank {self.rank} cannot reach rank {rank} at {address}"):
                    self.elastic.connect({rank: (incarnation, address)}, self._channel.timeout)
            except ConnectionError as error:
                self._channel.require_alive()
                raise RunError(f"rank {self.rank} {error}; {UNREACHABLE}") from None

    def _require_reachable(self) -> None:
        """Raise RunError if a rank has registered but never had a connection to this one."""
        with self._host.lock:
            never_connected = self._host.router.departed - self._connected
            stuck = sorted(never_connected & self.log.state.registrations.keys())
            if stuck and self._host.host_lock.failure is None:
                dialed = {rank: end.addresses for rank, (_, end) in self._earlier.items()}
                caller, callee = stuck[0], self.rank
                if caller in dialed:
                    caller, callee = callee, caller
                address = dialed.get(callee, self._addresses).split()[-1]
                raise RunError(
                    f"rank {caller} reached the store, but not rank {callee} at {address}; "
                    f"{UNREACHABLE}"
                ) from None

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
            known = enumerate(self.elastic.incarnations)
            self._channel.absent = {r for r, n in known if barrier.incarnations.get(r) != n}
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

    def _on_hello(self, rank: int, _: Hello) -> None:
        self._connected.add(rank)
        self._channel.unread.pop(rank, None)
        self._channel.absent.add(rank)

    def _on_effects(self, effects: list[Effect]) -> None:
        state = self.log.state
        if self._own is None and (own := state.find(self.rank, self.log.token)) is not None:
            self._own, self._earlier = own, self._registered()
            del self._earlier[self.rank]
            self.elastic.identify(own.incarnation)
        if state.quorum is not None and state.quorum.loading:
            # Heartbeats detect a transfer that is stuck.
            self._channel.last_transfer_at = time.monotonic()
        for effect in effects:
            if isinstance(effect, Removal):
                self._on_removal(*effect)
            elif effect.process is not self._own or effect.shard not in (None, self._shard):
                continue
            elif isinstance(effect.content, Barrier):
                self._barrier = effect.content
                self._host.changed.notify_all()
            else:
                self._host.transport.call_soon(functools.partial(self._deliver, effect.content))

    def _deliver(self, verdict: Verdict) -> None:
        with self._host.lock:
            if verdict.tag == ADMIT and verdict.accepted:
                self.on_admit(verdict)
            self.elastic.deliver(verdict)

    def _on_removal(self, process: Process, reason: str) -> None:
        text = f"rank {process.rank} was removed from the job: {reason}"
        if process.token == self.log.token:
            self.is_too_late = reason == FINISHED
            self._host.fail(RunError(text if ";" in reason else f"{text}; restart it to rejoin"))
        elif process.rank != self.rank:
            self.elastic.evict(process.rank, process.incarnation)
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


def _nonce(job: Rendezvous, settings: JobSettings) -> bytes:
    """Return the job's nonce. Raises RunError unless this process matches the job in the store."""
    with awaited(job.rank, "rank 0 to start the job"):
        if job.rank == 0:
            set_once(job.store, "terms", encode((secrets.token_bytes(32), job.size, settings)))
        nonce, size, first = decode(job.store.get("terms"), types=(JobSettings, Layout))
    try:
        if size != job.size:
            raise RunError(f"the world size is {size} on rank 0 and {job.size} on rank {job.rank}")
        settings.require_equal(first, job.rank)
    except RunError as error:
        raise RunError(
            f"this process does not match the job in the store: {error}; for a new job, start a "
            "new store"
        ) from None
    return nonce
