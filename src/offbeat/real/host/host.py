"""The nodes of one process in a real run.

The host's owner (a worker process of `run`, or a rank of `distribute`) calls `add`, `connect` and
`begin`. It then loops: `serve_request` waits until a role asks for a gradient, the owner computes
it, and `fulfil` hands it back. Meanwhile, messages from other processes resume roles too.

A `Host` is built from parts that each own their state:

    HostLock      the lock, and whether the process is running, finished or failed
    RealExecutor  tasks waiting for a gradient, a timer or the end of a pause
    Router        the transport, message delivery and departed peers
    Reductions    all-reduce algorithms and backends
    Records       the trace, journals and counters
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import torch
from torch import Tensor

from ...collectives import sharded_step
from ...collectives.algorithm import Tag
from ...core.method import Method
from ...core.node import Node
from ...core.suspensions import Gradient, GradientRequest, Group, Receive
from ...engine.causes import Cause, Kind
from ...engine.clock import SECOND
from ...engine.in_flight import Unread, absorb_unread, unread_model_messages
from ...engine.node_state import capture, read_state, restore
from ...engine.scheduler import Scheduler
from ...engine.status import Snapshot, Status
from ...engine.tasks import Task
from ...methods.capabilities import never_blocks
from ...system.cores import available_cores
from ...tensors.parameters import COPIED, Dense, Values, as_flat_tensor
from ...util.errors import RunError
from ..transport.shm.buffers import MIN_SHARED_BYTES
from ..transport.shm.contiguous import padding
from ..transport.shm.queues import AVAILABLE
from ..transport.transport import Transport
from ..transport.wire.tls import TLS
from .lock import HostLock
from .real import RealExecutor, Watch
from .records import Records
from .reductions import Reductions
from .router import Router
from .streams import StreamLock

if TYPE_CHECKING:
    from .process_groups import ProcessGroups

OUTBOX_LIMIT = 256 << 20
"""The number of queued outgoing bytes above which a host delays the next gradient."""
OUTBOX_TIMEOUT = 60.0
"""The longest such delay, in seconds."""


class ElasticHooks(Protocol):
    """The methods that a host calls on its `ElasticHost`."""

    def handle(self, peer: int, message: Any) -> None: ...
    def count(self, status: Status) -> None: ...
    def close(self) -> None: ...


class ExclusiveDrain:
    """A context in which only the thread that entered it steps roles, in `serve_request`.

    `distribute` uses it to keep the user's optimizer on the training thread. Other threads still
    deliver messages, but they wake that thread instead of running the roles themselves.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self._thread: int | None = None
        self._has_deferred = False

    def __enter__(self) -> None:
        self._thread = threading.get_ident()

    def __exit__(self, *_: object) -> None:
        with self._host.lock:
            self._thread = None
            self.catch_up()

    def defer_to_owner(self) -> bool:
        """If only another thread may step the roles, wake it and return True. Requires the lock."""
        if self._thread is None or self._thread == threading.get_ident():
            return False
        self._has_deferred = True
        self._host.transport.wake()
        return True

    def catch_up(self) -> None:
        """Step the roles that other threads have resumed."""
        if self._has_deferred:
            with self._host.lock:
                self._has_deferred = False
                self._host.drain()


class Host:
    """The `Runtime` of the nodes in one process. Its owner starts them and supplies gradients.

    Args:
        placement: The process index of each node.
        index: The index of this process.
        may_compute: Called for each gradient request. A rejected request is never answered.
        on_failure: Called with the first error, from the thread in which it occurred.
        on_tick: Called every 20 ms in the transport thread.
        journals: The directory for the nodes' journals, or None to write none.
        traces: Whether to record a trace.
        on_control_message: Called under the lock with each message from `Router.send_control`.
        all_reduce: An algorithm from `offbeat.collectives.ALGORITHMS`.
        machines: A machine ID for each process. By default, all share one machine.
        watch: Wraps every coroutine that starts on a node, for fault injection.
        tls: Certificates for connections between machines, which are otherwise unencrypted.
        lock: The lock to use if the nodes share an accelerator with a training loop.
    """

    def __init__(
        self,
        method: Method,
        placement: Sequence[int],
        index: int,
        *,
        listen: str | Sequence[str],
        secret: bytes,
        may_compute: Callable[[Node, GradientRequest], bool],
        on_failure: Callable[[BaseException], None],
        on_tick: Callable[[], None] = lambda: None,
        journals: Path | None = None,
        traces: bool = True,
        on_control_message: Callable[[int, Any], None] = lambda host, message: None,
        all_reduce: str = "ring",
        machines: Sequence[int] | None = None,
        watch: Watch | None = None,
        tls: TLS | None = None,
        lock: StreamLock | None = None,
    ) -> None:
        self.index = index
        self.placement = placement
        self.machines = [0] * (max(placement) + 1) if machines is None else machines
        self.after_drain: Callable[[], bool] | None = None
        """Called under the lock once all roles wait; returns whether it may have resumed any."""
        self.elastic: ElasticHooks | None = None
        self.streams = 1
        """The maximum number of TCP connections between two processes, if the owner sets it."""
        self.limits_outbox = not never_blocks(method)
        """Whether a full outbox delays the next gradient."""
        self.exclusive = ExclusiveDrain(self)
        self._control_handler = on_control_message
        self._computing = False
        """Whether the owner has taken a gradient request and not yet answered or parked it."""
        self._calls_when_consistent: list[Callable[[], None]] = []

        self.records = Records(journals, traces=traces)
        self.host_lock = HostLock(lambda: self.transport.wake(), on_failure, lock)
        self.lock, self.changed = self.host_lock.lock, self.host_lock.changed
        self.fail, self.finish = self.host_lock.fail, self.host_lock.finish
        self.executor = RealExecutor(
            method,
            self.host_lock,
            self.records,
            may_compute=may_compute,
            on_timer=lambda: self.transport.call_soon(self._wake_sleepers),
            watch=watch,
        )
        self.scheduler = self.executor.scheduler
        self.requests, self.parked = self.executor.requests, self.executor.parked
        self.router = Router(
            placement,
            index,
            self.scheduler,
            self.host_lock,
            self.records,
            listen=listen,
            secret=secret,
            tls=tls,
            drain=self.drain,
            on_tick=on_tick,
            on_control_message=self._on_control_message,
        )
        self.transport: Transport = self.router.transport
        # Bind these two methods of `Runtime` directly, so that they cost no extra call.
        self.send, self.stepped = self.router.send, self.records.step
        self.reductions = Reductions(
            all_reduce, placement, self.records, lambda: self._make_process_groups(all_reduce)
        )
        self.locate(self.machines)

    def locate(self, machines: Sequence[int]) -> None:
        """Set the machine ID of each host. The IDs are arbitrary."""
        self.machines = machines
        self.reductions.locate(machines)
        local_processes = len({h for h in self.placement if machines[h] == machines[self.index]})
        # Busy-wait only if every local process has a core, to avoid taking CPU time from others.
        self.transport.spins = local_processes <= available_cores()

    def _make_process_groups(self, backend: str) -> ProcessGroups:
        # Import lazily, because torch.distributed is slow to load.
        from .process_groups import ProcessGroups

        return ProcessGroups(
            backend,
            self.placement,
            address=self.transport.addresses[-1],
            send_control=self.router.send_control,
            send_lock=self.lock,
            on_failure=lambda text: self.fail(RunError(text)),
        )

    # Lifecycle

    def connect(
        self, addresses: Mapping[int, str], timeout: float, *, there: Collection[int] = ()
    ) -> None:
        """Connect to other hosts. `there` lists those already running, if this one joins late."""
        self.transport.connect(addresses, timeout, there=there)

    def reset(self, absent: Iterable[int]) -> None:
        """Discard all nodes and their pending work; then call `add` and `begin` again."""
        with self.lock:
            self.host_lock.running = False
            self.executor.reset()
            self.router.reset(absent)
            self._calls_when_consistent.clear()
            self.records.reset()
            self.reductions.reset()

    def replace(self, restored: Scheduler) -> None:
        """Switch to the nodes of `restored`. Incoming messages are queued until `begin`."""
        with self.lock:
            self.host_lock.running = self._computing = False
            self.scheduler.replace(restored)
            self.requests.clear()

    def add(self, node: Node, saved: bytes | None = None) -> None:
        """Add a node, restoring it if `saved` is a state from `capture`.

        Raises:
            EncodingError, CaptureError: If `saved` cannot be read or is from a different model.
        """
        self.records.open(node.rank, self.machines[self.index], saved)
        with self.lock:
            self.scheduler.add(node)
            if saved is not None:
                restore(self.scheduler, read_state(saved, device=node.parameters.device))
            if self.elastic is not None:
                node.departed.clear()  # A peer may have failed during the checkpoint.
            for peer in self.router.departed:
                self.scheduler.lose(node.rank, peer)

    def begin(self, began: int) -> None:
        """Start the roles; `began` is the run's time 0 on the monotonic clock, in nanoseconds."""
        with self.lock:
            self.records.began = began
            self.host_lock.running = True
            for node in list(self.scheduler.nodes.values()):
                self.scheduler.begin(node)
            self.drain()
            self.router.deliver_early()

    def pause(self, at_round: int | dict[int, int] = 0, request_id: int = 0) -> None:
        """Pause each worker before its first round at or after `at_round`.

        A mapping gives the round for each rank. Workers paused at an earlier round run until the
        new one. Servers and background tasks keep running. `status` then reports `request_id`.
        """
        with self.lock:
            self.executor.pause(at_round, request_id)
            self.drain()

    def proceed(self) -> None:
        """Resume the paused workers."""
        with self.lock:
            self.executor.proceed()
            self.drain()

    def stop(self) -> None:
        """Answer no further gradient request; messages are still served."""
        with self.lock:
            self.executor.stop()

    def leave(self) -> None:
        """Depart at the worker's next round, or immediately if it is parked or paused."""
        with self.lock:
            self.executor.leave()

    def close(self, timeout: float = 5.0) -> None:
        """Disconnect from the other hosts gracefully, and close every role."""
        if self.host_lock.failure is None:
            self.transport.close(timeout)
        self.abort()

    def abort(self) -> None:
        self.transport.abort()
        with self.lock:
            self.reductions.reset()
            self.scheduler.close()
            self.records.close()
            if self.elastic is not None:
                self.elastic.close()

    # Stepping roles

    def drain(self, notify: bool = True) -> None:
        """Step all runnable roles, then call `after_drain` if `notify`. Requires the lock."""
        if self.exclusive.defer_to_owner():
            return
        try:
            self.scheduler.drain()
            # Fail the run if a role has modified a tensor whose memory is still being sent.
            pool = self.transport.pool
            if pool.zero_copy_sends and (problem := pool.changed_after_send()) is not None:
                raise RunError(f"{type(self.scheduler.method).__name__}: {problem}")
        except RunError as error:
            self.fail(error)
        if self.requests:
            self.changed.notify_all()
        if self._calls_when_consistent:
            self._call_if_consistent()
        if notify and self.after_drain is not None and self.after_drain():
            self.drain(notify=False)

    def _wake_sleepers(self) -> None:
        with self.lock:
            self.executor.wake_sleepers()
            self.drain()

    def _on_control_message(self, host: int, message: Any) -> None:
        # Handle backend messages without the lock, whose holder may be waiting for the backend.
        if not self.reductions.handle(message):
            with self.lock:
                if self.elastic is not None:
                    self.elastic.handle(host, message)
                self._control_handler(host, message)
                self.changed.notify_all()

    # Status and node state

    @property
    def elapsed(self) -> int:
        """Nanoseconds since the run began."""
        return time.perf_counter_ns() - self.records.began

    @property
    def is_idle(self) -> bool:
        """Whether no gradient or backend reduction is pending, and no sleeping task will wake."""
        computing = self._computing or self.reductions.busy
        return self.host_lock.running and self.executor.is_idle and not computing

    @property
    def events(self) -> int:
        """The number of gradients computed plus the number of messages received."""
        return self.records.computed + self.records.received.total()

    def training_nodes(self) -> list[Node]:
        """Return the nodes here, except a worker that is still waiting for a peer's state."""
        nodes = self.scheduler.nodes.values()
        return [node for node in nodes if node.elastic is None or not node.elastic.joining]

    def status(self) -> Status:
        with self.lock:
            nodes = self.training_nodes()
            status = Status(
                idle=self.is_idle,
                parked=bool(self.parked),
                stuck=bool(nodes) and self.executor.is_stuck,
                waiting=[task.describe() for task in self.scheduler.waiting()],
                sent=dict(self.records.sent),
                received=dict(self.records.received),
                rounds={node.rank: node.round for node in nodes if not node.is_server},
                pausing=self.executor.pausing,
                paused={task.node.rank for task in self.executor.paused},
                computed=self.records.computed,
                latest=self.records.latest,
                steps=self.records.steps,
                bytes_sent=self.records.bytes_sent,
                departed=set(self.router.departed),
            )
            if self.elastic is not None:
                self.elastic.count(status)
            return status

    def snapshots(self, *, clone: bool = True) -> list[Snapshot]:
        """Without `clone`, the snapshots are valid only while the caller holds the lock."""
        with self.lock:
            return [Snapshot.of(node, clone=clone) for node in self.training_nodes()]

    def capture(self) -> dict[int, bytes]:
        """Return the serialized state of each local node, by rank. All workers must be paused.

        Raises:
            CaptureError, EncodingError: If a node cannot be captured in its current state.
        """
        with self.lock:
            for rank in self.scheduler.nodes:
                # If this process fails after the final checkpoint, this state is its result.
                self._record_unread(rank)
            return {node.rank: capture(self.scheduler, node.rank) for node in self.training_nodes()}

    def retune(self, settings: Sequence[Mapping[str, Any]], change: int) -> None:
        """Change the worker's hyperparameters, and record the change's number in the journal."""
        with self.lock:
            self.records.note(self.index, 0, Cause(Kind.RETUNED, -1, change))
            self.scheduler.nodes[self.index].optimizer.retune(settings)

    @property
    def is_consistent(self) -> bool:
        """Whether no other process can be updating the parameters of a local node.

        That happens only while a worker is in `apply_mean` (`in_step`) and shares one copy of the
        parameters with others, each of which updates its own `part`. See `sharded_step`.
        """
        nodes = self.scheduler.nodes.values()
        return not any(node.in_step and node.part is not None for node in nodes)

    def final_snapshots(self, *, clone: bool = True) -> list[Snapshot]:
        """Return `snapshots` that include the model state in unread messages."""
        clone = clone or bool(self.scheduler.method.absorbs)  # Absorbing changes a snapshot.
        with self.lock:
            return [
                absorb_unread(self.scheduler.method, snapshot, self._record_unread(snapshot.rank))
                for snapshot in self.snapshots(clone=clone)
            ]

    def _record_unread(self, rank: int) -> list[Unread]:
        """Return the unread messages that count toward the final model, and journal them."""
        unread = unread_model_messages(self.scheduler, rank)
        for source, number, _ in unread:
            self.records.note(rank, 0, Cause(Kind.UNREAD, source, number))
        return unread

    def when_consistent(self, call: Callable[[], None]) -> None:
        """Invoke `call` under the lock as soon as `is_consistent` is true."""
        with self.lock:
            self._calls_when_consistent.append(call)
            self._call_if_consistent()

    def _call_if_consistent(self) -> None:
        while self._calls_when_consistent and self.is_consistent:
            self._calls_when_consistent.pop(0)()

    # Gradients

    def _is_full(self) -> bool:
        """Return whether so much data is waiting to be sent that the next gradient must wait."""
        return self.transport.outbox_bytes > OUTBOX_LIMIT and self.limits_outbox

    def _take_request(self, timeout: float | None) -> tuple[Task, GradientRequest] | None:
        with self.lock:
            if not self.requests:
                self.changed.wait_for(self._has_request_or_ended, timeout)
            if not self.requests or self.host_lock.finished or self.host_lock.failure is not None:
                return None
            task, request = self.requests.popleft()
            self._computing = True
            return task, request

    def serve_request(
        self, timeout: float | None = None, until: Callable[[], object] = lambda: False
    ) -> tuple[Task, GradientRequest] | None:
        """Wait for a gradient request. Return None if the host ends or `timeout` seconds pass.

        To avoid a thread switch, the calling thread polls the transport itself. It must not receive
        asynchronous exceptions. While the gradient is computed, the transport is polled only at
        intervals of tens of milliseconds, unless a message could matter before it is done.

        Args:
            until: Ends the wait when true. Checked after every message, tick and `wake`.
        """
        began = time.monotonic()
        deadline = math.inf if timeout is None else began + timeout

        def is_wait_over() -> object:
            self.exclusive.catch_up()
            if self.requests and not self._is_full():
                return True
            if self.host_lock.finished or self.host_lock.failure is not None or until():
                return True
            now = time.monotonic()
            return now > deadline or (self.requests and now >= began + OUTBOX_TIMEOUT)

        while True:
            seconds_left: float | None = 0.0
            must_wait = not self.requests or self._is_full()
            if must_wait and not self.transport.serve(is_wait_over) and not until():
                # The transport has stopped, so wait on the condition variable instead.
                seconds_left = None if timeout is None else max(0.0, deadline - time.monotonic())
            pending = self._take_request(seconds_left)
            # The request that ended the wait may have been parked since, if the budget ran out.
            if pending or self.host_lock.has_ended() or until() or time.monotonic() > deadline:
                break
        if pending is not None and self._can_defer_polling(*pending):
            self.transport.stand_by()  # Poll only occasionally until this thread returns.
        else:
            self.transport.hand_over()  # The transport thread polls from now on.
        return pending

    def _has_request_or_ended(self) -> bool:
        return bool(self.requests) or self.host_lock.has_ended()

    def _can_defer_polling(self, task: Task, request: GradientRequest) -> bool:
        """Return whether no incoming or outgoing message matters until the gradient is done."""
        if len(self.scheduler.nodes) > 1 or self.transport.outbox_bytes:
            return False
        return self.executor.is_snapshot_stable(task.node, request)

    def fulfil(
        self,
        task: Task,
        request: GradientRequest,
        vector: Values,
        loss: float,
        began: int = 0,
        number: int = -1,
    ) -> bool:
        """Deliver a gradient to the role that requested it, and step all runnable roles.

        Returns False if the request was cancelled or discarded in the meantime.

        Args:
            began: The value of `elapsed` when the gradient began, for the trace.
            number: The number of gradients granted to all workers before this one, if known.
        """
        with self.lock:
            self._computing = False
            if task.waiting is not request:
                return False
            self.records.gradient(task.node.rank, began, loss)
            task.node.catch_up(number)
            gradient = Gradient(vector, request.versions, loss)
            self.scheduler.resume(task, gradient, cause=Cause(Kind.GRADIENT, sequence=number))
            self.drain()
            return True

    def park(self, task: Task) -> None:
        """Leave a task's gradient request unanswered because the budget is exhausted."""
        with self.lock:
            self._computing = False
            self.executor.park(task)

    # The `Runtime` interface, called by nodes under the lock

    def now(self, node: Node) -> float:
        elapsed = self.elapsed
        self.records.note(node.rank, 0, Cause(Kind.CLOCK), elapsed)
        return elapsed / SECOND

    def start(self, node: Node, name: str, coroutine: Coroutine[Any, Any, Any]) -> Task:
        return self.scheduler.start(node, name, coroutine)

    def poll(self, node: Node, wanted: Receive[Any]) -> tuple[int, Any] | None:
        entry = self.scheduler.poll(node, wanted)
        if entry is None:
            self.records.note(node.rank, 0, Cause(Kind.POLL))
            return None
        source, message, number = entry
        self.scheduler.mark_side_effect()
        self.records.note(node.rank, 0, Cause(Kind.POLL, source, number))
        return source, message

    def all_reduce(
        self, node: Node, values: Dense, group: Group, tag: Tag, *, read_only: bool = False
    ) -> Awaitable[Tensor]:
        # Copy the input if another task of the node could modify it during the reduction.
        if len(self.scheduler.tasks[node.rank]) != 1:
            values = as_flat_tensor(values).detach().clone()
        return self.reductions.all_reduce(node, values, group, tag, read_only=read_only)

    async def apply_mean(self, node: Node, gradient: Gradient, group: Group, tag: Tag) -> None:
        """Step with the group's mean gradient. With shared parameters, update only one shard."""
        if node.part is None:
            read_only = node.optimizer.only_reads
            mean = await self.all_reduce(node, gradient.dense, group, tag, read_only=read_only)
            node._step(mean, (gradient.version,))
        else:
            await sharded_step(node, gradient, group, tag)

    def buffer(
        self, like: Tensor, size: int | None = None, at: int = 0, given: bool = False
    ) -> Tensor:
        """See `Executor.buffer`. A large CPU tensor is allocated in shared memory."""
        shape = like.shape if size is None else torch.Size([size])
        count, itemsize = shape.numel(), like.itemsize
        # Smaller tensors are cheaper to copy, through the C extension's queues or else a socket.
        min_bytes = COPIED if AVAILABLE else MIN_SHARED_BYTES
        if not like.is_cpu or count * itemsize < min_bytes:
            return like.new_empty(shape)
        # Start at the page offset that the tensor will have in the result of `concatenate`.
        offset = padding(at * itemsize) // itemsize
        memory = self.transport.pool.tensor(offset + count, like.dtype, given=given)
        return memory if offset == 0 and len(shape) == 1 else memory[offset:].view(shape)

    def is_ready(self, x: Tensor) -> bool:
        return self.transport.pool.place(x) is not None

    def is_given(self, received: Tensor) -> bool:
        return self.transport.is_given(received)

    def concatenate(self, pieces: Sequence[Tensor], read_only: bool = False) -> Tensor:
        stitched = self.transport.concatenate(pieces, read_only=read_only)
        return torch.cat(list(pieces)) if stitched is None else stitched
