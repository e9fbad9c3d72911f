"""Monitor: the nodes of one process under one lock, and what arrives for them.

The thread that computes gradients steps the roles that they answer; the transport's thread steps
the roles that messages answer; both hold the lock while they do.
"""

from __future__ import annotations

import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...core.messages import codec_of, unpack
from ...core.method import Method
from ...core.node import Node
from ...core.suspensions import GradientRequest
from ...core.trace import DELIVERED, FAULT_KINDS, LOST
from ...system.condition import Changed
from ...system.cores import cores_here
from ...system.huge_pages import HugePages
from ...transport.transport import Transport
from ...transport.wire.tls import TLS
from ...util.errors import RunError
from ..engine.executor import Executor
from ..engine.scheduler import Scheduler
from ..engine.tasks import Task
from .control import COORDINATOR
from .records import Records
from .reductions import Reductions

if TYPE_CHECKING:
    from .process_groups import ProcessGroups

Watch = Callable[[Node, Coroutine[Any, Any, Any]], Coroutine[Any, Any, Any]]
ENVELOPE = struct.Struct("<IIq")
_NO_NODE = 0xFFFF_FFFF
"""In place of a node: for the receiving host itself."""


class Monitor(Executor):
    """The nodes of one process.

    Args:
        placement: the host of each node.
        index: this host.
        may_compute: asked at each gradient request, with the node and its request; a request that
            it refuses is never answered.
        journals: a folder in which each node's journal is kept; none if not given.
        traces: whether a trace is kept.
        on_failure: told what ended a role, from whichever thread it happened in.
        on_word: told, under the lock, what another host told this one by `tell`.
        all_reduce: the algorithm of collectives, of `offbeat.collectives.ALGORITHMS`.
        machines: the machine of each host, by any number; all are on one if not given.
        watch: wraps every coroutine that begins on a node here (`offbeat.testing.chaos`).
        tls: certificates, for connections between machines; they are not encrypted if None.
        returns: whether a host that is lost, with these nodes, comes back; then nobody here
            learns of its loss.
        on_order: told, in the transport's thread, what the run's coordinator says.
        on_orphaned: told, in the transport's thread, that the coordinator is gone.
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
        on_tick: Callable[[], None] | None = None,
        journals: Path | None = None,
        traces: bool = True,
        on_word: Callable[[int, Any], None] = lambda host, message: None,
        all_reduce: str = "ring",
        machines: Sequence[int] | None = None,
        watch: Watch | None = None,
        tls: TLS | None = None,
        returns: Callable[[Sequence[int]], bool] = lambda ranks: False,
        on_order: Callable[[memoryview], None] = lambda payload: None,
        on_orphaned: Callable[[], object] = lambda: None,
    ) -> None:
        self.index = index
        self.placement = placement
        self.scheduler = Scheduler(self, method)
        self.records = Records(journals, traces=traces)
        self.lock = threading.RLock()
        self.changed = Changed(self.lock)
        self.requests: deque[tuple[Task, GradientRequest]] = deque()
        self.parked: list[Task] = []
        self.paused: list[Task] = []
        """Workers that wait between two rounds for `proceed`."""
        self.heard: dict[int, deque[Any]] = {}
        """What other hosts have told this one, beside all nodes and journals."""
        self.leaving = False
        self.stopped = False
        self.finished = False
        self.failure: BaseException | None = None
        self.computing: int | None = None
        self.departed: set[int] = set()
        self._may_compute = may_compute
        self._on_failure = on_failure
        self._on_word = on_word
        self.machines = [0] * (max(placement) + 1) if machines is None else machines
        self._watch = watch
        self._returns = returns
        self._on_order, self._on_orphaned = on_order, on_orphaned
        self._timers: list[tuple[int, int, Task]] = []
        self._running = False
        self._pause_at: int | dict[int, int] | None = None
        self._order = 0
        self._early: list[tuple[int, int, Any, int]] = []
        self._tick = on_tick
        self._when_whole: list[Callable[[], None]] = []
        self._pages: HugePages | None = None
        self.transport = Transport(
            index,
            listen,
            secret,
            self._on_frame,
            self._on_lost,
            on_error=self.fail,
            on_tick=self._on_tick,
            tick=0.02,
            tls=tls,
            terse=(COORDINATOR,),
        )
        self.reductions = Reductions(
            all_reduce, placement, self.records, lambda: self._process_groups(all_reduce)
        )
        self.locate(self.machines)

    def locate(self, machines: Sequence[int]) -> None:
        """Learn the machine of each host, by any number."""
        self.machines = machines
        self.reductions.locate(machines)
        here = len({h for h in self.placement if machines[h] == machines[self.index]})
        if self._pages is None:
            self._pages = HugePages.of_one_of(here)
        # With fewer cores it would be somebody else's time.
        self.transport.spins = here <= cores_here()

    def _process_groups(self, backend: str) -> ProcessGroups:
        # Imported where it is wanted: torch.distributed takes a while.
        from .process_groups import ProcessGroups

        return ProcessGroups(
            backend,
            self.placement,
            address=self.transport.addresses[-1],
            tell=self.tell,
            acting=self.lock,
            on_failure=lambda text: self.fail(RunError(text)),
        )

    def fail(self, error: BaseException) -> None:
        """End this host's part: a role failed or the transport did."""
        with self.lock:
            if self.failure is not None or self.finished:
                return
            self.failure = error
            self.changed.notify_all()
        self.transport.wake()
        self._on_failure(error)

    def _drain(self) -> None:
        try:
            self.scheduler.drain()
            pool = self.transport.pool
            if pool.originals and (changed := pool.changed_after_send()) is not None:
                raise RunError(f"{type(self.scheduler.method).__name__}: {changed}")
        except RunError as error:
            self.fail(error)
        if self.requests:
            self.changed.notify_all()
        if self._when_whole:
            self._call_if_whole()

    @property
    def is_whole(self) -> bool:
        """Whether no other process may be changing parameters of nodes here."""
        nodes = self.scheduler.nodes.values()
        return not any(node.in_step and node.part is not None for node in nodes)

    def _call_if_whole(self) -> None:
        while self._when_whole and self.is_whole:
            self._when_whole.pop(0)()

    @property
    def elapsed(self) -> int:
        """Nanoseconds since the run began."""
        return time.monotonic_ns() - self.records.began

    def _has_ended(self) -> bool:
        return self.finished or self.failure is not None

    def tell(self, host: int, message: Any) -> None:
        """Send a message to another host itself."""
        packed, *tensors = codec_of(type(message)).parts(message)
        envelope = ENVELOPE.pack(self.index, _NO_NODE, self.elapsed)
        self.transport.send(host, envelope + packed, *tensors)

    # Events from the transport's thread

    def _on_frame(self, host: int, parts: list[memoryview]) -> None:
        if host == COORDINATOR:
            self._on_order(parts[0])
            return
        try:
            source, to, sent = ENVELOPE.unpack_from(parts[0])
            message = unpack(parts, ENVELOPE.size)
        except (struct.error, ValueError, IndexError) as error:
            self.fail(RunError(f"process {host} sent a malformed message: {error}"))
            return
        # Only the message refers to its memory now, and only who takes it to the message.
        del parts[:]
        if to == _NO_NODE and self.reductions.hears(message):
            return
        with self.lock:
            if to == _NO_NODE:
                self.heard.setdefault(host, deque()).append(message)
                self._on_word(host, message)
                self.changed.notify_all()
                return
            if self._running:
                self._receive(source, to, message, sent)
                del message
                self._drain()
            else:
                self._early.append((source, to, message, sent))

    def _receive(self, source: int, to: int, message: Any, sent: int) -> None:
        self.records.received[source, to] += 1
        node = self.scheduler.nodes.get(to)
        self.records.message(source, to, message, sent, LOST if node is None else DELIVERED)
        if node is not None:
            if not node.parameters.is_cpu:
                message = codec_of(type(message)).to(message, node.parameters.device)
            self.scheduler.deliver(to, source, message)

    def _on_lost(self, host: int, graceful: bool) -> None:
        if host == COORDINATOR:
            self._on_orphaned()
            return
        kind = FAULT_KINDS.index("leave" if graceful else "crash")
        ranks = [rank for rank, at in enumerate(self.placement) if at == host]
        if graceful or not self._returns(ranks):
            self.lose(ranks, kind)

    def lose(self, ranks: Sequence[int], kind: int) -> None:
        """Nodes have departed: tell every node here."""
        with self.lock:
            if self.finished:
                return
            for rank in ranks:
                self.departed.add(rank)
                self.records.fault(rank, kind)
                self.retire(rank)
            self.changed.notify_all()

    def retire(self, rank: int) -> None:
        """A node takes no further part: nobody here awaits it any more."""
        with self.lock:
            for own in list(self.scheduler.nodes):
                self.scheduler.lose(own, rank)
            if self._running:
                self._drain()

    def _on_tick(self) -> None:
        if self._pages is not None:
            self._pages.tick()
        if self._tick is not None:
            self._tick()
