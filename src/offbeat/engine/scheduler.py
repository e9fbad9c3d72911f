"""The scheduler, which steps the roles of any number of nodes and owns their mailboxes.

`TaskExecutor` hides the differences between runtimes: time, the network and where gradients are
computed. The scheduler itself never blocks.

A role is one of a method's long-running coroutines, such as a worker's loop over `step`. Each await
on a node operation yields a request. `_advance` answers it at once if it can. Otherwise the task
waits until the runtime calls `resume`, `deliver` or `lose`, and then `drain`.
"""

from __future__ import annotations

import sys
import traceback
from collections import deque
from collections.abc import Coroutine
from typing import Any

from ..core.method import Method, NextRound
from ..core.node import Node
from ..core.suspensions import GradientRequest, Meet, PeerLost, Receive, Sleep
from ..methods.elastic import supports_min_workers
from ..util.errors import Failure, RoleError, RunError, user_code_location
from .causes import CANCELLED, Cause, Kind
from .executor import TaskExecutor
from .mailbox import Mailbox
from .tasks import Finished, Task

# These aliases are for the hot path, where looking up an enum member costs as much as a call.
_MESSAGE, _MESSAGE_NOW = Kind.MESSAGE, Kind.MESSAGE_NOW
MAX_SPINS = 1000
"""Rounds that a role may run without suspending before it is reported as an infinite loop."""
_RECOVERY_HINT = (
    "; set min_workers (--method.min_workers) to continue with the remaining workers, or use "
    "`offbeat run --checkpoint` to roll back and restart"
)


class Scheduler:
    """Steps coroutines. `drain()` runs until every role is waiting for an external event."""

    def __init__(self, executor: TaskExecutor, method: Method) -> None:
        self.executor = executor
        self.method = method
        self.nodes: dict[int, Node] = {}
        self.tasks: dict[int, list[Task]] = {}
        self.mailboxes: dict[int, Mailbox] = {}
        self._receivers: dict[int, list[Task]] = {}
        """Each node's tasks that are waiting for a message, oldest first."""
        self._ready: deque[tuple[Task, Any, BaseException | None, Cause | None]] = deque()
        """The tasks to step next, each with the value or error to resume it with, and the cause."""
        self._current: Task | None = None
        self._draining = False
        self._next_id: dict[int, int] = {}

    # Nodes and tasks

    def add(self, node: Node) -> None:
        """Register a node. Call `begin` to start its roles."""
        self.nodes[node.rank] = node
        self.tasks[node.rank] = []
        self.mailboxes.setdefault(node.rank, Mailbox())
        self._receivers[node.rank] = []
        self._next_id[node.rank] = 0

    def begin(self, node: Node) -> None:
        for name, coroutine in self.method.roles(node).items():
            self._start(node, name, coroutine, is_role=True)

    def start(self, node: Node, name: str, coroutine: Coroutine[Any, Any, Any]) -> Task:
        """Run a coroutine concurrently with a node's roles."""
        self.mark_side_effect()
        return self._start(node, name, coroutine, is_role=False)

    def _start(
        self, node: Node, name: str, coroutine: Coroutine[Any, Any, Any], *, is_role: bool
    ) -> Task:
        coroutine = self.executor.watched(node, coroutine)
        task = Task(node, name, coroutine, self._next_id[node.rank], is_role)
        self._next_id[node.rank] += 1
        self.tasks[node.rank].append(task)
        self._ready.append((task, None, None, None))
        return task

    def cancel(self, task: Task) -> None:
        """Stop a task that is not running and that nothing awaits, unless it has finished."""
        if task.outcome is None:
            self.stop_receiving(task)
            self.tasks[task.node.rank].remove(task)
            task.waiting, task.outcome = None, (None, None)
            task.close()

    def stop_receiving(self, task: Task) -> None:
        """Deliver no more messages to a task, if it is waiting for one."""
        if task in (receivers := self._receivers[task.node.rank]):
            receivers.remove(task)

    def remove(self, rank: int) -> list[tuple[int, Any]]:
        """Close a departed node's tasks and return its unread messages."""
        self.nodes.pop(rank, None)
        for task in self.tasks.pop(rank, []):
            task.waiting = None
            task.outcome = (None, None)
            task.close()
        self._receivers.pop(rank, None)
        return self.mailboxes.pop(rank, Mailbox()).unread()

    def close(self) -> None:
        """Close all remaining coroutines."""
        for tasks in self.tasks.values():
            for task in tasks:
                task.close()

    def replace(self, other: Scheduler) -> None:
        """Close all roles and take over the nodes of `other`, which must not have begun."""
        self.close()
        self._ready.clear()
        self.nodes, self.tasks, self.mailboxes = other.nodes, other.tasks, other.mailboxes
        self._receivers, self._next_id = other._receivers, other._next_id

    def waiting(self) -> list[Task]:
        return [task for tasks in self.tasks.values() for task in tasks if task.outcome is None]

    # External events

    def resume(
        self,
        task: Task,
        value: Any = None,
        error: BaseException | None = None,
        cause: Cause | None = None,
    ) -> None:
        """Schedule a task to resume with a value or an error. It runs at the next `drain`."""
        if task.outcome is None:
            task.waiting = None
            task.fresh = False
            self._ready.append((task, value, error, cause))

    def proceed(self, task: Task) -> None:
        """Resume a role that the executor paused between two rounds."""
        self.resume(task, cause=Cause(Kind.PROCEEDED))
        task.fresh = True

    def mark_side_effect(self) -> None:
        """Record that the running role has had a side effect, so its round cannot be repeated."""
        if self._current is not None:
            self._current.fresh = False

    def deliver(self, to: int, source: int, message: Any) -> None:
        """Deliver a message to a task that is waiting for it, or else to the mailbox.

        The message also cancels any gradient request whose `cancel_on` is its type.
        """
        node = self.nodes.get(to)
        if node is None:
            return
        mailbox, receivers = self.mailboxes[to], self._receivers[to]
        number = mailbox.count(source)
        # A waiting task has no matching message in the mailbox, so this preserves the order.
        for index, task in enumerate(receivers):
            wanted: Receive[Any] = task.waiting
            if wanted.message_type is type(message) and wanted.accepts(source, message):
                del receivers[index]
                mailbox.taken += 1
                cause = Cause(_MESSAGE, source, number) if self.executor.needs_causes else None
                self.resume(task, [(source, message)], None, cause)
                break
        else:
            mailbox.put(source, message, number)
        for task in self.tasks[to]:
            request = task.waiting
            if type(request) is GradientRequest and request.cancel_on is type(message):
                self.executor.cancelled(task, request)
                self.resume(task, cause=CANCELLED)

    def lose(self, rank: int, peer: int) -> None:
        """Notify a node that a peer has departed. Tasks waiting for that peer get PeerLost."""
        node = self.nodes.get(rank)
        if node is None:
            return
        if peer not in node.departed:
            node.departed.add(peer)
            self.executor.noticed(node, peer)
        for task in list(self._receivers[rank]):
            if task.waiting.source == peer or task.waiting.departures:
                self._receivers[rank].remove(task)
                self.resume(task, error=PeerLost(peer), cause=Cause(Kind.LOST, peer))

    def give_up(self, task: Task) -> None:
        """End a task's wait for a message with PeerLost, although its sender has not departed."""
        peer = task.waiting.source
        self._receivers[task.node.rank].remove(task)
        self.resume(task, error=PeerLost(peer), cause=Cause(Kind.LOST, peer))

    def forget(self, peer: int) -> list[tuple[int, int, Any]]:
        """Remove a peer's unread messages and return them as (source, destination, message)."""
        return [
            (peer, rank, message)
            for rank, mailbox in self.mailboxes.items()
            for message in mailbox.discard(peer)
        ]

    def poll(self, node: Node, wanted: Receive[Any]) -> tuple[int, Any, int] | None:
        return self.mailboxes[node.rank].take(wanted)

    # Stepping

    def drain(self) -> None:
        """Run ready tasks until all are suspended."""
        if self._draining:
            return
        self._draining = True
        try:
            while self._ready:
                self._advance(*self._ready.popleft())
        finally:
            self._current = None
            self._draining = False

    def _advance(
        self, task: Task, value: Any, error: BaseException | None, cause: Cause | None
    ) -> None:
        """Resume a task with `value` or `error`, and run it until it has to wait or it ends.

        In the loop, `continue` answers a request immediately. Any other path leaves the task
        waiting for the executor, a message or another task.
        """
        if task.outcome is not None:
            return
        if self.executor.observes_tasks:
            self.executor.resumed(task, cause)
        self._current = task
        send = task.coroutine.send
        spins = 0  # Iterations that neither suspended nor read a message.
        while spins <= MAX_SPINS:
            try:
                if error is None:
                    request = send(value)
                else:
                    request, error = task.coroutine.throw(error), None
            except StopIteration as stop:
                self._finish(task, stop.value, None)
                return
            except RunError:
                raise
            except (Exception, SystemExit) as raised:
                self._handle_exception(task, raised)
                return
            value = None
            kind = type(request)
            if kind is GradientRequest:
                cancel_on = request.cancel_on
                if cancel_on is not None and self.has_unread_message(task, cancel_on):
                    self.executor.resumed(task, Cause(Kind.CANCELLED_NOW))
                    spins += 1
                    continue
                task.waiting = request
                self.executor.request_gradient(task, request)
                return
            if kind is Receive:
                rank = task.node.rank
                entry = self.take(task, request)  # (source, message, sequence number)
                if entry is not None:
                    task.fresh = False
                    self.executor.resumed(task, Cause(_MESSAGE_NOW, entry[0], entry[2]))
                    # Clear `entry`, so that only the role keeps the message's memory alive.
                    value, spins, entry = [(entry[0], entry[1])], 0, None
                    continue
                if request.source is not None and request.source in task.node.departed:
                    task.fresh = False
                    self.executor.resumed(task, Cause(Kind.LOST_NOW, request.source))
                    error = PeerLost(request.source)
                    continue
                task.waiting = request
                self._receivers[rank].append(task)
            elif kind is NextRound:
                spins += 1
                task.fresh = True
                # Only a worker's main role can be paused or stopped between rounds.
                if request.beside or self.executor.next_round(task):
                    continue
                task.waiting = request
                return
            elif kind is Meet:
                task.waiting = request
                self.executor.meet(task, request)
            elif kind is Sleep:
                task.waiting = request
                self.executor.sleep(task, request.seconds)
            elif kind is Task:
                if request.outcome is not None:
                    value, error = request.outcome
                    continue
                task.waiting = request
                request.watchers.append(task)
            elif kind is Finished:
                value = request.result
                continue
            else:
                self._raise_unsupported_await(task, request)
            if task.waiting is not None and task.id == 0 and self.executor.observes_tasks:
                self.executor.waited(task)
            return
        raise RoleError(
            f"{type(self.method).__name__} on node {task.node.rank} ({task.name}) loops forever "
            "without suspending; await node.gradient(), node.recv(...) or node.sleep(...) in it, "
            "and receive any messages that cancel its gradients"
        )

    def take(self, task: Task, request: Receive[Any]) -> tuple[int, Any, int] | None:
        """Remove and return a mailbox entry that matches the request. Replay overrides this."""
        return self.mailboxes[task.node.rank].take(request)

    def has_unread_message(self, task: Task, message_type: type) -> bool:
        """Return whether the task's node has an unread message of this type."""
        return bool(self.mailboxes[task.node.rank].by_type.get(message_type))

    def _finish(self, task: Task, value: Any, error: BaseException | None) -> None:
        task.outcome = (value, error)
        self.tasks[task.node.rank].remove(task)
        for watcher in task.watchers:
            self.resume(watcher, value, error)

    def _handle_exception(self, task: Task, raised: BaseException) -> None:
        """Pass a task's exception to the tasks that await it, or else raise it as `RoleError`."""
        if task.watchers or (isinstance(raised, PeerLost) and not task.is_role):
            # A background task that lost a peer may be awaited later, so keep its exception too.
            self._finish(task, None, raised)
            return
        method = type(self.method).__name__
        where = f"{method} on node {task.node.rank} ({task.name})"
        if isinstance(raised, PeerLost):
            peer_kind = "server" if raised.peer in task.node.servers else "worker"
            reason = f"{peer_kind} {raised.peer} {self.executor.absence(raised.peer)}"
            if not self.method.survives_loss:
                reason += f", and {method} does not tolerate node failure"
            if supports_min_workers(self.method):
                reason += _RECOVERY_HINT
            raise RoleError(f"{where} cannot continue: {reason}") from raised
        frame = self._frame_to_report(raised)
        in_method = f" ({frame.filename.rsplit('/', 1)[-1]}:{frame.lineno})"
        place = user_code_location(raised) or in_method
        text = f"{where} raised {type(raised).__name__}: {raised}{place}"
        raise RoleError(text, failure=Failure.EXCEPTION) from raised

    def _frame_to_report(self, raised: BaseException) -> traceback.FrameSummary:
        """Return the innermost frame in the method's file, or else the innermost frame."""
        frames = traceback.extract_tb(raised.__traceback__)
        method_file = getattr(sys.modules.get(type(self.method).__module__), "__file__", None)
        return next(
            (frame for frame in reversed(frames) if frame.filename == method_file), frames[-1]
        )

    def _raise_unsupported_await(self, task: Task, request: Any) -> None:
        method = type(self.method).__name__
        raise RoleError(
            f"{method} on node {task.node.rank} ({task.name}) awaited {request!r}; a role may "
            "await only node operations: gradient, recv, all_reduce, barrier, sleep, start"
        )
