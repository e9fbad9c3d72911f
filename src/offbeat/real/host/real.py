"""The task executor of a real process: gradient requests, timers and pauses.

`Host` takes gradient requests from `requests`. A worker can also be *paused* between two rounds
until `proceed`, as for a checkpoint, or *parked*, which means that it gets no more gradients.
"""

from __future__ import annotations

import heapq
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from torch import Tensor

from ...core.method import Method
from ...core.node import Node
from ...core.suspensions import GradientRequest, Meet
from ...engine.causes import WOKEN, Cause, Kind
from ...engine.clock import nanoseconds
from ...engine.executor import TaskExecutor
from ...engine.scheduler import Scheduler
from ...engine.tasks import Task
from ...system.waiting import sleep_until
from ...util.errors import RunError
from .lock import HostLock
from .records import Records

Watch = Callable[[Node, Coroutine[Any, Any, Any]], Coroutine[Any, Any, Any]]


class RoundObserver(Protocol):
    """Follows a worker's progress through its rounds."""

    def round_began(self, node: Node) -> None: ...
    def gradient_requested(self) -> None: ...


class RealExecutor(TaskExecutor):
    """Holds the tasks that are waiting for a gradient, a timer or the end of a pause.

    Callers hold the host's lock, and drain the scheduler after a call that resumes tasks. The
    task with ID 0 is a node's main role, which runs its `step` or `serve`.

    Args:
        may_compute: Decides whether a gradient request is served; if not, its task is parked.
        on_timer: Called from a timer thread when `wake_sleepers` is due.
        watch: Wraps every coroutine that starts on a node.
    """

    def __init__(
        self,
        method: Method,
        host_lock: HostLock,
        records: Records,
        *,
        may_compute: Callable[[Node, GradientRequest], bool],
        on_timer: Callable[[], object],
        watch: Watch | None,
    ) -> None:
        self.needs_causes = records.folder is not None
        # Journals need the cause of each resumption, and traces need the start and end of waits.
        self.observes_tasks = self.needs_causes or records.traces
        self.scheduler = Scheduler(self, method)
        self.requests: deque[tuple[Task, GradientRequest]] = deque()
        self.parked: list[Task] = []
        """Workers that will get no more gradients, for example because the budget is exhausted."""
        self.paused: list[Task] = []
        """Workers that wait between two rounds for `proceed`."""
        self.observer: RoundObserver | None = None
        self.on_meet: Callable[[Task, Meet], None] | None = None
        """Carries out a collective without messages between nodes."""
        self.copies_snapshots = True
        """False if the other tasks of a node are known not to change its parameters."""
        self.explain_absence: Callable[[int], str | None] = lambda rank: None
        """Returns a more specific reason for a node's absence than the default, if one is known."""
        self._host_lock, self._records = host_lock, records
        self._may_compute, self._on_timer, self._watch = may_compute, on_timer, watch
        self._timers: list[tuple[int, int, Task]] = []
        """A heap of sleeping tasks, as (due time in nanoseconds, tie-break value, task)."""
        self._stopped = self._leaving = False
        self._pause_at: int | dict[int, int] | None = None
        self._request_id = 0
        self._shared_copies: dict[int, Tensor] = {}
        """Each worker's copy of the shared parameters, which its gradients reuse, by rank."""

    def reset(self) -> None:
        """Remove all nodes and their tasks."""
        for rank in list(self.scheduler.nodes):
            self.scheduler.remove(rank)
        for pending in (self.requests, self.parked, self.paused, self._timers, self._shared_copies):
            pending.clear()
        self._stopped, self._pause_at = False, None

    def stop(self) -> None:
        """Park every worker, now or at its next request."""
        self._stopped = True
        self.parked += [task for task, _ in self.requests]
        self.parked += self.paused
        for pending in (self.requests, self.paused, self._timers):
            pending.clear()
        self._host_lock.changed.notify_all()

    def leave(self) -> None:
        """Finish the host as soon as a worker is between two rounds or parked."""
        self._leaving = True
        if self.parked or self.paused:
            self._host_lock.finish()

    @property
    def is_idle(self) -> bool:
        """Whether no gradient is requested and no sleeping task will wake."""
        # Sleeping tasks do not count once a worker is parked, as when the budget is exhausted.
        asleep = bool(self._timers) and not self.parked
        return not self.requests and not asleep

    @property
    def is_stuck(self) -> bool:
        """Whether a worker is waiting but neither parked nor paused."""
        return any(
            task.id == 0
            and not task.node.is_server
            and task not in self.parked
            and task not in self.paused
            for task in self.scheduler.waiting()
        )

    # Gradient requests

    def request_gradient(self, task: Task, request: GradientRequest) -> None:
        if self.observer is not None:
            self.observer.gradient_requested()
        if self._stopped or not self._may_compute(task.node, request):
            self.park(task)
        else:
            if self.copies_snapshots and not self.is_snapshot_stable(task.node, request):
                request.snapshot = self._copy_of_snapshot(task.node, request)
            self.requests.append((task, request))

    def _copy_of_snapshot(self, node: Node, request: GradientRequest) -> Tensor:
        """Copy a request's snapshot. Reuse the last copy if no gradient can still be reading it."""
        alone = len(self.scheduler.tasks[node.rank]) == 1
        if not (alone and request.snapshot is node.parameters and request.cancel_on is None):
            return request.snapshot.clone()
        if node.rank in self._shared_copies:
            return self._shared_copies[node.rank].copy_(request.snapshot)
        return self._shared_copies.setdefault(node.rank, request.snapshot.clone())

    def cancelled(self, task: Task, request: GradientRequest) -> None:
        if (task, request) in self.requests:
            self.requests.remove((task, request))

    def is_snapshot_stable(self, node: Node, request: GradientRequest) -> bool:
        """Return whether the request's snapshot cannot change until the gradient is delivered."""
        alone = len(self.scheduler.tasks[node.rank]) == 1
        return alone and node.shared is None and request.cancel_on is None

    def park(self, task: Task) -> None:
        self.parked.append(task)
        if self._leaving:
            self._host_lock.finished = True
        self._host_lock.changed.notify_all()

    # Timers

    def sleep(self, task: Task, seconds: float) -> None:
        due = self._records.elapsed + nanoseconds(seconds)
        heapq.heappush(self._timers, (due, id(task), task))
        end = time.perf_counter() + seconds
        threading.Thread(target=self._run_timer, args=(end,), daemon=True).start()

    def _run_timer(self, end: float) -> None:
        sleep_until(end)  # A `threading.Timer` can fire early, when no task is due yet.
        self._on_timer()

    def wake_sleepers(self) -> None:
        while self._timers and self._timers[0][0] <= self._records.elapsed:
            _, _, task = heapq.heappop(self._timers)
            if not self._stopped:
                self.scheduler.resume(task, cause=WOKEN)

    # Rounds and pauses

    def next_round(self, task: Task) -> bool:
        if self.observer is not None:
            self.observer.round_began(task.node)
        if self._leaving or self._stopped:
            self._records.note(task.node.rank, task.id, Cause(Kind.PARKED))
            self.park(task)
            return False
        if self._pause_at is not None and self._must_pause(task.node):
            self._records.note(task.node.rank, task.id, Cause(Kind.PAUSED))
            self.paused.append(task)
            return False
        return True

    def pause(self, at_round: int | dict[int, int], request_id: int) -> None:
        """Set the round before which workers pause, and resume those paused earlier."""
        self._pause_at, self._request_id = at_round, request_id
        self._resume_paused()

    def proceed(self) -> None:
        self._pause_at = None
        self._resume_paused()

    @property
    def pausing(self) -> int | None:
        """The `request_id` of the pause in effect, if any."""
        return None if self._pause_at is None else self._request_id

    def _resume_paused(self) -> None:
        for task in [task for task in self.paused if not self._must_pause(task.node)]:
            self.paused.remove(task)
            self.scheduler.proceed(task)

    def _must_pause(self, node: Node) -> bool:
        """Return whether the worker must pause before its current round."""
        pause_at = self._pause_at
        if pause_at is None:
            return False
        return node.round >= (pause_at if isinstance(pause_at, int) else pause_at.get(node.rank, 0))

    # Other scheduler events

    def meet(self, task: Task, meet: Meet) -> None:
        if self.on_meet is None:
            raise RunError("modelled collectives are available only in the simulator")
        self.on_meet(task, meet)

    # The scheduler calls these overrides of `TaskExecutor`, which documents them.

    def waited(self, task: Task) -> None:
        if self._records.traces:
            self._records.begin_wait(task.node.rank)

    def resumed(self, task: Task, cause: Cause | None) -> None:
        records = self._records
        if records.journals and cause is not None:
            records.note(task.node.rank, task.id, cause)
        if records.waiting_since and task.id == 0:
            records.end_wait(task.node.rank)

    def noticed(self, node: Node, peer: int) -> None:
        # Also record the departed peer's round count, which affects peer selection.
        kind = Kind.DEPARTURE if self._host_lock.running else Kind.ABSENT
        self._records.note(node.rank, 0, Cause(kind, peer, node.rounds_of.get(peer, -1)))

    def watched(self, node: Node, coroutine: Coroutine[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
        return coroutine if self._watch is None else self._watch(node, coroutine)

    def absence(self, rank: int) -> str:
        return self.explain_absence(rank) or super().absence(rank)
