"""All-reduce over gloo or NCCL process groups.

A backend blocks forever if a member fails. Members therefore exchange ordinary messages before and
after each reduction. Waiting for those detects a failure, and the backend only starts once all
members have arrived. The number and order of these messages, and the order of summation, match
`shared_all_reduce`. The journals are therefore the same, and replay is bitwise identical.

The messages of one reduction are: an exchange among all members, which shows that all have arrived;
then the backend's reduction, in a `Runner` thread; then an exchange of empty "done" messages. A
backend cannot resume a role, so the runner sends its member's first "done" message, which resumes
the role of the next member in the ring.
"""

from __future__ import annotations

import functools
import secrets
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import pairwise
from queue import SimpleQueue
from typing import Any

import torch
from torch import Tensor, distributed

from ...collectives import Chunk, chunk_bounds
from ...collectives.algorithm import Tag
from ...collectives.exchange import exchange
from ...core.messages import message
from ...core.node import Node, stable_hash
from ...core.suspensions import Group, PeerLost
from ...system.nccl import nccl_backend
from ...tensors.vectors import mean_of
from ...util.torch_private import gloo_options
from ..transport.wire.addresses import socket_address
from .streams import has_streams, own_stream, synchronize

CONNECT_TIMEOUT = timedelta(seconds=60)
"""The timeout for the members of a process group to connect, once all have arrived."""
TRANSFER_TIMEOUT = timedelta(days=1)
"""The timeout for a transfer, long enough for any link. The transport detects failed members."""
FAILURE_TIMEOUT = 60.0
"""Seconds after which a backend error ends the run, unless the groups have been reset."""


@message
class StoreUpdate:
    """A key and value that a member has set in the store of a process group."""

    group: int
    key: Tensor  # uint8, text
    value: Tensor  # uint8


class BackendFailed(Exception):
    """A backend call failed, usually because of a peer failure that the transport has not seen."""


class Store(distributed.Store):
    """The rendezvous store of one process group, replicated on every member."""

    def __init__(self) -> None:
        super().__init__()
        self.publish: Callable[[str, bytes], None] = lambda key, value: None
        """Sends a key and value to the other members."""
        self._values: dict[str, bytes] = {}
        self._changed = threading.Condition()

    def put(self, key: str, value: bytes) -> None:
        """Store a key and value locally."""
        with self._changed:
            self._values[key] = value
            self._changed.notify_all()

    # The `Store` interface, called by backends

    def set(self, key: str, value: str | bytes) -> None:
        data = value.encode() if isinstance(value, str) else bytes(value)
        self.put(key, data)
        self.publish(key, data)

    def get(self, key: str) -> bytes:
        self.wait([key])
        return self._values[key]

    def check(self, keys: list[str]) -> bool:
        return all(key in self._values for key in keys)

    def wait(self, keys: list[str], timeout: timedelta = CONNECT_TIMEOUT) -> None:
        with self._changed:
            if not self._changed.wait_for(lambda: self.check(keys), timeout.total_seconds()):
                raise RuntimeError(f"timed out waiting for process group key {keys[0]}")


class Runner:
    """A thread that runs jobs in order. A backend that hangs does not keep the process alive."""

    def __init__(self) -> None:
        self.jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        """None ends the thread."""
        threading.Thread(target=self._work, name="offbeat-collectives", daemon=True).start()

    def _work(self) -> None:
        while (job := self.jobs.get()) is not None:
            job()
            del job  # Release the vectors without waiting for the next job.


class ProcessGroup:
    """A backend process group, created by `make` on first use. `runner` runs its collectives."""

    def __init__(self, make: Callable[[], Any], index: int, size: int, runner: Runner) -> None:
        self._make, self._index, self._size, self.runner = make, index, size, runner
        self._backend: Any = None

    def end(self) -> None:
        """Stop the runner and abort any collective in progress."""
        self.runner.jobs.put(None)
        abort = getattr(self._backend, "abort", lambda: None)  # There may be no backend yet.
        if isinstance(self._backend, distributed.ProcessGroupGloo):
            abort()
        else:  # NCCL's abort waits for the other ranks.
            threading.Thread(target=abort, daemon=True).start()

    def mean(self, x: Tensor) -> Tensor:
        """Return the mean of all members' vectors (d,). Each reduces one chunk and sends it to all.

        Raises:
            RuntimeError: If a member has failed.
        """
        if has_streams(x.device):
            torch.accelerator.set_stream(own_stream(x.device, "collectives"))
        if self._backend is None:
            self._backend = self._make()
        n, here = self._size, self._index
        bounds = chunk_bounds(len(x), n)
        sizes = [stop - start for start, stop in pairwise(bounds)]
        own_sizes = [sizes[here]] * n
        terms = x.new_empty(n, sizes[here])  # This member's chunk of every member's vector.
        self._backend.alltoall_base(terms.view(-1), x, own_sizes, sizes).wait()
        # Sum in the same order as the ring algorithm, starting at the chunk's owner.
        mean = mean_of([*terms[here:], *terms[:here]])
        result = torch.empty_like(x)
        self._backend.alltoall_base(result, mean.repeat(n), sizes, own_sizes).wait()
        synchronize(x.device)
        return result


@dataclass(frozen=True, eq=False)
class _Call:
    """One member's part in a collective."""

    node: Node
    x: Tensor  # (d,)
    group: Group
    tag: Tag
    mean: Future[Tensor] = field(default_factory=Future[Tensor])

    @property
    def done(self) -> Chunk:
        """The completion message, which members send in the same order as `exchange`."""
        return Chunk(self.x.new_empty(0), *self.tag)


class ProcessGroups:
    """The process groups to which one host belongs.

    Args:
        backend: A backend from `offbeat.collectives.BACKENDS`.
        placement: The host of each node.
        address: This host's transport address, such as unix:/tmp/it or tcp:10.0.0.1:4000.
        send_control: Sends a control message to another host.
        send_lock: The lock to hold when sending from a local node.
        on_failure: Called with a one-line backend error that no peer failure explains.
    """

    def __init__(
        self,
        backend: str,
        placement: Sequence[int],
        *,
        address: str,
        send_control: Callable[[int, Any], None],
        send_lock: Any,
        on_failure: Callable[[str], None],
    ) -> None:
        self._backend = backend
        self._placement = placement
        self._ip = ip_of(address)
        self._send_control, self._send_lock, self._on_failure = send_control, send_lock, on_failure
        self._groups: dict[int, ProcessGroup] = {}
        self._stores: dict[int, Store] = {}
        """The store of each group, including groups that only other members have created so far."""
        self._reset = threading.Event()
        self._epoch = secrets.randbits(62)
        """A random ID that changes at each reset. The first member's ID is part of a group's ID."""
        self._in_progress: set[_Call] = set()

    @property
    def busy(self) -> bool:
        """Whether a collective is in progress."""
        return bool(self._in_progress)

    def can_run(self, group: Group, tag: Tag) -> bool:
        """Return whether the backend can run this collective.

        NCCL deadlocks unless all ranks use the same order, which keyed collectives do not ensure.
        """
        return self._backend == "gloo" or tag[0] == stable_hash((group, None))  # The key is None.

    async def all_reduce(self, node: Node, x: Tensor, group: Group, tag: Tag) -> Tensor:
        """Return the mean of `x` (any shape) over a group. `x` must not change in the meantime.

        Raises:
            PeerLost: If a member has departed.
        """
        # Wait for all members, and agree on the ID of their process group.
        arrivals = await exchange(node, Chunk(torch.tensor([self._epoch]), *tag), group, tag)
        first_member_epoch = int(arrivals[0].values)
        process_group = self._group(node, group, tag[0], first_member_epoch)
        call = _Call(node, x.detach().reshape(-1), group, tag)
        self._in_progress.add(call)
        synchronize(x.device)  # The runner reads `call.x` on another stream.
        process_group.runner.jobs.put(functools.partial(self._run, process_group, call))
        n, here = len(group), group.index(node.rank)
        # Once the previous member is done, this member's result is at most a transfer away, so
        # `result` can block for it.
        await node.recv(Chunk, source=group[here - 1], tag=tag)
        try:
            mean = call.mean.result()
        except BackendFailed:
            for member in group:
                if member in node.departed:
                    raise PeerLost(member) from None
            # Wait until the transport detects the failure, which raises `PeerLost`. Discard the
            # messages of members that completed before it.
            while True:
                await node.recv(Chunk, tag=tag, departures=True)
        # Exchange the "done" messages. The first must precede any other message to the next member.
        self._send_done(call)
        for step in range(2, n):
            node.send(group[(here + step) % n], call.done)
            await node.recv(Chunk, source=group[(here - step) % n], tag=tag)
        return mean.view(x.shape)

    def _run(self, process_group: ProcessGroup, call: _Call) -> None:
        """Run one reduction. Called in the group's runner thread."""
        reset = self._reset
        try:
            mean = process_group.mean(call.x)
        except Exception as error:
            self._in_progress.discard(call)
            call.mean.set_exception(BackendFailed())
            # If a peer has failed, recovery resets the groups. Otherwise report the error.
            if not reset.wait(FAILURE_TIMEOUT):
                self._on_failure(f"{self._backend}: {' '.join(str(error).split())}")
            return
        # Set the result before taking the lock, whose holder may be waiting for the result.
        call.mean.set_result(mean)
        with self._send_lock:
            self._send_done(call)

    def _send_done(self, call: _Call) -> None:
        """Tell the next member that the reduction is done, once: from the role or the runner."""
        if call in self._in_progress:
            self._in_progress.remove(call)
            following = (call.group.index(call.node.rank) + 1) % len(call.group)
            call.node.send(call.group[following], call.done)

    def handle(self, message: object) -> bool:
        """Handle a store update, and return whether the message was one. Thread-safe."""
        if type(message) is not StoreUpdate:
            return False
        key, value = (bytes(field.tolist()) for field in (message.key, message.value))
        self._stores.setdefault(message.group, Store()).put(key.decode(), value)
        return True

    def reset(self) -> None:
        """Abort and discard all groups, because the membership may change."""
        self._reset.set()
        self._reset = threading.Event()
        for group in self._groups.values():
            group.end()
        self._groups.clear()
        self._stores.clear()
        self._in_progress.clear()
        self._epoch = secrets.randbits(62)

    def _group(self, node: Node, group: Group, key: int, epoch: int) -> ProcessGroup:
        """Return the process group for these members and key, creating it on first use."""
        group_id = stable_hash((tuple(group), key, epoch))
        if group_id not in self._groups:
            other_hosts = [self._placement[rank] for rank in group if rank != node.rank]

            def publish(key: str, value: bytes) -> None:
                update = StoreUpdate(group_id, _as_tensor(key.encode()), _as_tensor(value))
                for host in other_hosts:
                    self._send_control(host, update)

            store = self._stores.setdefault(group_id, Store())
            store.publish = publish
            index, size = group.index(node.rank), len(group)
            factory, device = BACKEND_FACTORIES[self._backend], node.parameters.device
            make = functools.partial(factory, store, index, size, self._ip, device, None)
            # NCCL groups share one thread, so that all ranks issue their operations in one order.
            existing = None if self._backend == "gloo" else next(iter(self._groups.values()), None)
            runner = Runner() if existing is None else existing.runner
            self._groups[group_id] = ProcessGroup(make, index, size, runner)
        return self._groups[group_id]


def ip_of(address: str) -> str:
    """Return the IP address on which Gloo must listen, given the transport's address."""
    _, target = socket_address(address)
    return target[0] if isinstance(target, tuple) else "127.0.0.1"


def _gloo(
    store: Any, index: int, size: int, ip: str, device: torch.device, timeout: timedelta | None
) -> Any:
    gloo_class = distributed.ProcessGroupGloo
    connect_timeout = timeout or CONNECT_TIMEOUT
    backend = gloo_class(
        store, index, size, gloo_options([gloo_class.create_device(hostname=ip)], connect_timeout)
    )
    backend.set_timeout(timeout or TRANSFER_TIMEOUT)
    return backend


def _nccl(
    store: Any, index: int, size: int, ip: str, device: torch.device, timeout: timedelta | None
) -> Any:
    return nccl_backend(store, index, size, device, timeout or TRANSFER_TIMEOUT)


BACKEND_FACTORIES: dict[str, Callable[..., Any]] = {"gloo": _gloo, "nccl": _nccl}


def _as_tensor(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)
