"""The executor that steps nodes in the order recorded in their journals.

All nodes run in one process. Sent messages are kept in one list per pair of nodes, and a journal
entry names the one to read by its sender and sequence number. `run` advances each node until it
needs a message that has not been sent yet, and then moves on to the next node.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor

from ...collectives import algorithm_for
from ...collectives.algorithm import Tag
from ...core.messages import codec_of
from ...core.method import Method
from ...core.node import Node
from ...core.suspensions import Gradient, GradientRequest, Group, Meet, PeerLost, Receive
from ...core.trace import DELIVERED, Trace
from ...tensors.parameters import Dense, Values, as_flat_tensor
from ...util.errors import RoleError
from ..causes import Cause, Kind
from ..clock import SECOND
from ..executor import Executor
from ..in_flight import absorb_unread
from ..node_state import NodeState, read_state, restore
from ..scheduler import Scheduler
from ..status import Snapshot
from ..tasks import Task
from .journal import (
    INSIDE_A_STEP,
    Entry,
    JournalError,
    JournalReader,
    JournalTruncated,
    damaged_mark,
    has_survived,
    journal_name,
    read_journal,
    read_machine,
    read_target_mark,
)


class ReplayScheduler(Scheduler):
    """A scheduler whose mailbox lookups succeed only where the journal says that they did."""

    executor: ReplayExecutor

    def take(self, task: Task, request: Receive[Any]) -> tuple[int, Any, int] | None:
        reader = self.executor.readers[task.node.rank]
        entry = reader.head
        if entry is None or entry.cause.kind is not Kind.MESSAGE_NOW or entry.task != task.id:
            return None
        return self.executor.take_message(task.node.rank, entry.cause)

    def has_unread_message(self, task: Task, message_type: type) -> bool:
        entry = self.executor.readers[task.node.rank].head
        return entry is not None and entry.cause.kind is Kind.CANCELLED_NOW


class ReplayExecutor(Executor):
    """Replays all nodes of a run, advancing each as far as the available messages allow.

    Args:
        method: The method of the recorded run.
        journals: The journal directory.
        gradient: Returns the gradient (d,) and loss for a request.
        settings: Returns a node's optimizer hyperparameters after the change with the given number.
        all_reduce: An algorithm from `offbeat.collectives.ALGORITHMS`.
    """

    def __init__(
        self,
        method: Method,
        journals: Path,
        gradient: Callable[[Node, GradientRequest], tuple[Values, float]],
        settings: Callable[[Node, int], Sequence[Mapping[str, Any]]] | None = None,
        all_reduce: str = "ring",
    ) -> None:
        self.trace = Trace()
        self.messages: dict[tuple[int, int], list[Any]] = {}
        """The messages by (source, destination), in order. A message that was read becomes None."""
        self.readers: dict[int, JournalReader] = {}
        self.paths: dict[int, Path] = {}
        """The journal that each node follows."""
        self.scheduler = ReplayScheduler(self, method)
        self.steps = 0
        self.computed = 0
        self.bytes_sent = 0
        self.failures: dict[int, RoleError] = {}
        """The role errors, by rank, that also occurred in the recorded run."""
        self.restored = False
        """Whether nodes begin from saved states."""
        self.at_target: dict[int, Snapshot] = {}
        """The snapshots that met the budget's target, by rank.

        A node continues past its snapshot, since a peer may have read its later messages before its
        own snapshot. The trace and the counters leave that work out.
        """
        self.marks = read_target_mark(journals)
        """The journals' lengths at the snapshots that are still to be taken, if any."""
        self._truncated: dict[int, JournalTruncated] = {}
        """Nodes whose journal ends in the middle of a step."""
        self._missing: dict[int, Path] = {}
        """The expected path of each journal that does not exist."""
        self._survived: dict[int, bool | None] = {}
        """Whether each node survived to the end. None if this must be inferred from departures."""
        self._unread: dict[int, set[Cause]] = {}
        """The unread messages that the run counted toward each node's final model."""
        self._journals = journals
        self._gradient = gradient
        self._settings = settings
        self._all_reduce = all_reduce
        self._machines: dict[int, int] = {}
        self._time: dict[int, int] = {}
        """The time of the entry that each node replayed last, in nanoseconds."""

    def add_all(self, ranks: Iterable[int], make_node: Callable[[int], Node]) -> None:
        """Add the nodes of the run. `make_node` creates one in its initial state."""
        for rank in ranks:
            self.add(make_node(rank))

    def add(self, node: Node, path: Path | None = None) -> None:
        """Add a node and read its journal. A node that never joined has no journal."""
        first_journal = self._journals / journal_name(node.rank)
        self.paths[node.rank] = path = path or first_journal
        self._survived[node.rank] = has_survived(first_journal)
        if not path.exists():
            self._missing[node.rank] = path
            return
        self.readers[node.rank] = JournalReader(node.rank, read_journal(path))
        self._machines[node.rank] = read_machine(path)
        self.scheduler.add(node)
        saved = path.with_suffix(".safetensors")
        if saved.exists():
            self._restore(read_state(saved.read_bytes(), device=node.parameters.device))
        reader = self.readers[node.rank]
        while reader.head is not None and reader.head.cause.kind is Kind.ABSENT:
            self._depart(reader, node)

    def _restore(self, state: NodeState) -> None:
        """Restore the saved state from which a node's journal starts."""
        self.restored = True
        restore(self.scheduler, state)
        for source, count in state.received.items():
            self.messages[source, state.rank] = [None] * count
        for source, number, message in state.unread:
            self.messages[source, state.rank][number] = message

    def run(self) -> None:
        """Replay every journal to its end.

        Raises:
            JournalError: If a journal is missing, corrupt or from another run.
        """
        for rank, path in self._missing.items():
            if self._survived[rank] or not self._was_lost(rank):
                raise JournalError(f"{path} is missing; only real runs record journals")
        progressed = True
        while progressed:
            progressed = False
            for reader in self.readers.values():
                progressed |= self._advance(reader)
        if not self.failures:  # After a failure, the other nodes were stopped at arbitrary points.
            self._require_complete()
        for name, length in (self.marks or {}).items():
            raise damaged_mark(self._journals, f"no step of {name} ends at entry {length}")

    def _require_complete(self) -> None:
        """Raise if a journal ended early or has entries left, unless its node failed or left."""
        for rank, error in self._truncated.items():
            if not self._was_lost(rank):
                raise error
        for reader in self.readers.values():
            if reader.head is not None and not self._is_gone(reader.rank):
                raise JournalError(
                    f"the journal of node {reader.rank} cannot be replayed past entry "
                    f"{reader.position} of {len(reader.entries)}: a message from node "
                    f"{reader.head.cause.source} is missing"
                )

    @property
    def survivors(self) -> list[Node]:
        """The nodes that were live at the end of the run."""
        nodes = sorted(self.scheduler.nodes.items())
        return [node for rank, node in nodes if not self._is_gone(rank)]

    def snapshot(self, node: Node) -> Snapshot:
        """Return a snapshot with the unread messages that the run counted toward its model."""
        unread = [
            (source, number, message)
            for _, source, number in self._unread.get(node.rank, ())
            if (message := self.messages[source, node.rank][number]) is not None
        ]
        return absorb_unread(self.scheduler.method, Snapshot.of(node), unread)

    def _is_gone(self, rank: int) -> bool:
        """Return whether a node was absent at the end of the run."""
        if (survived := self._survived[rank]) is not None:
            return not survived
        return any(
            rank in node.departed for node in self.scheduler.nodes.values() if node.rank != rank
        )

    def _advance(self, reader: JournalReader) -> bool:
        """Replay one journal as far as possible, and return whether it advanced."""
        try:
            return self._replay_available(reader)
        except RoleError as error:
            if reader.head is not None:
                raise JournalError(f"{error}; the recorded run did not fail here") from error
            self.failures[reader.rank] = error
            return True

    def _replay_available(self, reader: JournalReader) -> bool:
        """Replay steps while their messages have been sent. Return whether any step ran."""
        progressed = False
        if not reader.begun and self._has_next_messages(reader):
            reader.begun = progressed = True
            self._time[reader.rank] = 0
            self.scheduler.begin(self.scheduler.nodes[reader.rank])
            self.scheduler.drain()
        if not reader.begun:
            return False
        self._snapshot_if_marked(reader)
        while reader.head is not None and self._has_next_messages(reader):
            try:
                self._apply(reader, reader.head)
            except JournalTruncated as error:
                self._truncated[reader.rank] = error
                self.scheduler._ready.clear()  # The node's other tasks never ran.
            progressed = True
            self._snapshot_if_marked(reader)
        return progressed

    def _snapshot_if_marked(self, reader: JournalReader) -> None:
        if self.marks and self.marks.get(name := self.paths[reader.rank].name) == reader.position:
            del self.marks[name]
            self.at_target[reader.rank] = Snapshot.of(self.scheduler.nodes[reader.rank])

    def _was_lost(self, rank: int) -> bool:
        """Return whether the node did not survive, or any journal records its departure."""
        return self._is_gone(rank) or any(
            entry.cause.kind in (Kind.DEPARTURE, Kind.ABSENT) and entry.cause.source == rank
            for reader in self.readers.values()
            for entry in reader.entries
        )

    def _has_next_messages(self, reader: JournalReader) -> bool:
        """Return whether all messages that the node's next step reads have been sent."""
        return all(
            len(self.messages.get((cause.source, reader.rank), ())) > cause.sequence
            for cause in reader.needs()
        )

    def _apply(self, reader: JournalReader, entry: Entry) -> None:
        """Consume the journal's next entry, and run the task that it resumes, if any."""
        rank, cause = reader.rank, entry.cause
        self._time[rank] = entry.time
        node = self.scheduler.nodes[rank]
        if cause.kind in (Kind.DEPARTURE, Kind.ABSENT):
            self._depart(reader, node)
            return
        if cause.kind is Kind.UNREAD:
            reader.position += 1
            self._unread.setdefault(rank, set()).add(cause)
            return
        if cause.kind is Kind.RETUNED and self._settings is not None:
            reader.position += 1
            node.optimizer.retune(self._settings(node, cause.sequence))
            return
        task = self._task_to_resume(reader, entry)
        reader.position += 1
        self._resume_task(node, task, entry)
        self.scheduler.drain()

    def _task_to_resume(self, reader: JournalReader, entry: Entry) -> Task:
        """Return the task that the entry resumes. Raise JournalError if they do not match."""
        cause = entry.cause
        task = next((t for t in self.scheduler.tasks[reader.rank] if t.id == entry.task), None)
        if task is None:
            raise reader.mismatch(entry, f"there is no task {entry.task}")
        request = task.waiting
        wants_gradient = isinstance(request, GradientRequest)
        if cause.kind in INSIDE_A_STEP or (cause.kind is Kind.GRADIENT and not wants_gradient):
            raise reader.mismatch(entry, f"{task.name} awaits {request}")
        return task

    def _resume_task(self, node: Node, task: Task, entry: Entry) -> None:
        """Give a task the gradient, message or error that the entry records, or just wake it."""
        rank, cause, request = node.rank, entry.cause, task.waiting
        if cause.kind is Kind.GRADIENT:
            vector, loss = self._gradient(node, request)
            node.catch_up(cause.sequence)
            if rank not in self.at_target:
                self.computed += 1
                self.trace.rows["gradients"].append((rank, entry.time, entry.time, loss))
            self.scheduler.resume(task, Gradient(vector, request.versions, loss))
        elif cause.kind is Kind.MESSAGE:
            source, message, _ = self.take_message(rank, cause)
            self.scheduler.stop_receiving(task)
            self.scheduler.resume(task, [(source, message)])  # See `Receive` for the list.
        elif cause.kind is Kind.LOST:
            self.scheduler.stop_receiving(task)
            self.scheduler.resume(task, error=PeerLost(cause.source))
        else:
            self.scheduler.resume(task)

    def _depart(self, reader: JournalReader, node: Node) -> None:
        """Apply the next entry, which records that the node detected a peer's departure."""
        assert reader.head is not None
        _, peer, rounds = reader.head.cause
        reader.position += 1
        node.departed.add(peer)
        if rounds >= 0:
            node.rounds_of[peer] = rounds

    def put(self, to: int, source: int, message: Any) -> None:
        """Store a message until the receiver's journal reaches it."""
        self.messages.setdefault((source, to), []).append(message)

    def take_message(self, rank: int, cause: Cause) -> tuple[int, Any, int]:
        """Take the message that `cause` names. Return (source, message, sequence number)."""
        messages = self.messages[cause.source, rank]
        message, messages[cause.sequence] = messages[cause.sequence], None
        size, kind = codec_of(type(message)).size(message), self.trace.kind(type(message).__name__)
        row = (cause.source, rank, kind, size, 0, 0, self._time[rank], DELIVERED)
        if rank not in self.at_target:
            self.trace.rows["messages"].append(row)
        return cause.source, message, cause.sequence

    # The `Runtime` interface, called by nodes

    def now(self, node: Node) -> float:
        return self.readers[node.rank].take(None, Kind.CLOCK).time / SECOND

    def start(self, node: Node, name: str, coroutine: Coroutine[Any, Any, Any]) -> Task:
        return self.scheduler.start(node, name, coroutine)

    def poll(self, node: Node, wanted: Receive[Any]) -> tuple[int, Any] | None:
        cause = self.readers[node.rank].take(None, Kind.POLL).cause
        return None if cause.sequence < 0 else self.take_message(node.rank, cause)[:2]

    def stepped(self, node: Node, staleness: int, mixes: int) -> None:
        if node.rank in self.at_target:
            return
        self.steps += 1
        row = (node.rank, self._time[node.rank], node.versions[0], staleness, mixes)
        self.trace._add_step(row, node._step_worker)

    def send(self, node: Node, to: int, message: Any) -> None:
        codec = codec_of(type(message))
        if node.rank not in self.at_target:
            self.bytes_sent += codec.size(message)
        self.put(to, node.rank, codec.copy(message))

    def all_reduce(self, node: Node, values: Dense, group: Group, tag: Tag) -> Awaitable[Tensor]:
        on_one_machine = len({self._machines[rank] for rank in group}) == 1
        algorithm = algorithm_for(self._all_reduce, on_one_machine)
        return algorithm.run(node, as_flat_tensor(values).detach().clone(), group, tag)

    # The `TaskExecutor` interface, called by the scheduler

    def request_gradient(self, task: Task, request: GradientRequest) -> None:
        """Copy the parameters. The gradient is computed when replay reaches its journal entry."""
        request.snapshot = request.snapshot.clone()

    def sleep(self, task: Task, seconds: float) -> None:
        """Do nothing. The task wakes when replay reaches its journal entry."""

    def meet(self, task: Task, meet: Meet) -> None:
        raise JournalError("analytically modelled collectives cannot be replayed")

    def next_round(self, task: Task) -> bool:
        reader = self.readers[task.node.rank]
        entry = reader.head
        stopping = (Kind.PARKED, Kind.PAUSED)
        if entry is None or entry.cause.kind not in stopping or entry.task != task.id:
            return True
        reader.position += 1
        return False

    def resumed(self, task: Task, cause: Cause | None) -> None:
        immediate = (Kind.MESSAGE_NOW, Kind.LOST_NOW, Kind.CANCELLED_NOW)
        if cause is not None and cause.kind in immediate:
            self.readers[task.node.rank].take(task.id, cause.kind)
