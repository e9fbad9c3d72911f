"""Periodic evaluation of the model during a real run."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from torch import Tensor

from ....core.method import ModelLost
from ....engine.in_flight import absorb_unread
from ....engine.node_state import read_state
from ....engine.status import Snapshot, Status
from ....experiments.stops import Stop
from ....runs.run import Metrics
from ....training.checkpoint import Checkpoint
from ....training.experiment_setup import ExperimentSetup, Progress
from ....training.loss_checks import checked_loss, loss_checks_for
from ....training.tracking import Tracker
from ..worker import control
from .member import Member

NEAR_TARGET = 1.5
"""Below this multiple of the budget's training loss, the coordinator polls more often."""


class MetTarget(NamedTuple):
    """The snapshots that met the budget's target. The run discards all work after them."""

    limit: Stop
    """Which target they met: "accuracy" or "train_loss"."""
    taken_ns: dict[int, int]
    """When each process took its snapshots, by host index."""
    journal_lengths: dict[str, int]


def saved_snapshots(
    checkpoint: Checkpoint, ranks: Iterable[int], setup: ExperimentSetup
) -> list[Snapshot]:
    """Return the snapshots of the given ranks from a checkpoint.

    Raises:
        CheckpointError, EncodingError: If a node's state cannot be read.
    """
    method = setup.experiment.method
    states = (read_state(checkpoint.node(rank)) for rank in ranks)
    return [
        absorb_unread(method, state.snapshot(is_server=state.rank in setup.servers), state.unread)
        for state in states
    ]


class Evaluations:
    """Periodically requests snapshots of all nodes and evaluates them.

    The coordinator broadcasts the request from `begin_if_due`, passes each process's answer to
    `receive`, and polls `measure_if_complete`. Training continues in the meantime.

    If the budget has a training loss, more snapshots are checked between the evaluations. These get
    a row only if they meet it.
    """

    def __init__(self, setup: ExperimentSetup, progress: Progress | None) -> None:
        self.metrics: list[Metrics] = []
        self.is_stop_requested = False
        """Whether `progress` has raised StopIteration."""
        self.met_target: MetTarget | None = None
        """Set if the last row met the budget's target, unless that row is from a checkpoint."""
        self._checks = loss_checks_for(setup)
        self._requested_at = 0
        """The number of gradients that had begun at the latest request."""
        self._evaluated_model = setup.initial
        """The model (d,) evaluated in the last row of `metrics`."""
        self._restored_checkpoint: Checkpoint | None = None
        """The checkpoint that was restored, until the next evaluation."""
        self._has_rolled_back = False
        self._base_counts = (0, 0, 0)
        """Samples, steps and bytes that are not included in the live processes' counters."""
        self._setup = setup
        self._tracker = Tracker(setup)
        self._progress = progress
        self._interval_samples = setup.experiment.evaluation_interval
        self._batch_size = setup.batch_size
        self._due_at_samples = self._interval_samples
        self._request_id = 0
        self._answers: dict[int, control.Snapshots] = {}
        """Each process's answer to the latest request, by host index."""
        self._pending: tuple[float, int] | None = None
        """The time and sample count of the pending snapshot request, or None."""

    @property
    def busy(self) -> bool:
        """Whether a snapshot request is pending."""
        return self._pending is not None

    @property
    def is_near_target(self) -> bool:
        checks = self._checks
        return bool(checks and checks.last and checks.last[1] < NEAR_TARGET * checks.target)

    def begin_if_due(self, gradients: int, seconds: float) -> control.TakeSnapshots | None:
        """Return the request to broadcast if an evaluation or a check is due by now."""
        samples = gradients * self._batch_size
        is_check_due = self._checks and gradients > max(self._checks.due, self._requested_at)
        if self.busy or not (is_check_due or samples >= self._due_at_samples):
            return None
        self._requested_at = gradients
        self._request_id += 1
        self._answers.clear()
        self._pending = (seconds, samples)
        return control.TakeSnapshots(request_id=self._request_id)

    def receive(self, host: int, message: control.Snapshots) -> None:
        if message.request_id == self._request_id:
            self._answers[host] = message

    def measure_if_complete(self, live: Sequence[Member]) -> None:
        """Evaluate the snapshots once every live process has sent them."""
        if self._pending is None or any(member.host not in self._answers for member in live):
            return
        seconds, samples = self._pending
        self._pending = None
        answers = {member.host: self._answers.pop(member.host) for member in live}
        nodes = [node.snapshot() for answer in answers.values() for node in answer.nodes]
        if self._setup.experiment.method.shares_parameters and nodes:
            if not len(nodes[0].parameters):
                return  # Only the first worker sends them, and it has just departed. Ask again.
            nodes = [replace(node, parameters=nodes[0].parameters) for node in nodes]
        if is_row_due := samples >= self._due_at_samples:
            self._due_at_samples = self._setup.experiment._evaluation_after(samples)
        statuses = [answer.status for answer in answers.values()]
        budget = self._setup.experiment.budget
        if budget.accuracy or budget.train_loss:  # This row may end the run and its trace.
            seconds = max([seconds, *(answer.taken_ns / 1e9 for answer in answers.values())])
        with suppress(ModelLost):
            if is_row_due or self._passes_check(nodes, statuses):
                self.measure(seconds, nodes, statuses)
                self._end_if_at_target(answers)

    def measure_initial(self) -> None:
        self.measure(0.0, self._setup.initial_snapshots(), [])
        self._end_if_at_target({})

    def _passes_check(self, nodes: Sequence[Snapshot], statuses: Sequence[Status]) -> bool:
        """Schedule the next check, and return whether the training loss should end the run."""
        checks, setup = self._checks, self._setup
        _, steps, _ = self.counts(statuses)
        if checks is None or steps == checks.steps:
            return False
        setup.states.adopt(nodes)
        loss = checked_loss(checks, setup, setup.experiment.method.model(nodes))
        return checks.record(self._requested_at, steps, loss)

    def _end_if_at_target(self, answers: Mapping[int, control.Snapshots]) -> None:
        if limit := self._setup.experiment.budget.target_reached(self.metrics[-1]):
            self.met_target = met = MetTarget(limit, {}, {})
            for host, answer in answers.items():
                met.taken_ns[host] = answer.taken_ns
                met.journal_lengths.update(answer.journal_lengths)

    def measure(
        self, seconds: float, nodes: Sequence[Snapshot], statuses: Sequence[Status]
    ) -> Tensor:
        """Append a row to `metrics` and return the evaluated model (d,).

        Raises:
            ModelLost: If the nodes that hold the model are gone.
        """
        return self._measure(seconds, nodes, self.counts(statuses))

    def _measure(
        self, seconds: float, nodes: Sequence[Snapshot], counts: tuple[int, int, int]
    ) -> Tensor:
        self._setup.states.adopt(nodes)
        row, self._evaluated_model = self._setup.measure(nodes, seconds, *counts)
        self._restored_checkpoint = None
        self.metrics.append(row := self._tracker.extend(row, self._evaluated_model, nodes))
        if self._progress is not None:
            try:
                self._progress(row)
            except StopIteration:
                self.is_stop_requested = True
        return self._evaluated_model

    def last_model(self) -> Tensor:
        """Return the last known model (d,), for use when the nodes with a newer one are gone.

        This is the model of the last row. A checkpoint that was just restored is evaluated first.
        """
        if (checkpoint := self._restored_checkpoint) is not None:
            nodes = saved_snapshots(checkpoint, checkpoint.nodes, self._setup)
            counts = (checkpoint.samples, checkpoint.steps, checkpoint.bytes)
            return self._measure(checkpoint.seconds, nodes, counts)
        return self._evaluated_model

    @property
    def has_lost_all_progress(self) -> bool:
        """Whether the run rolled back to the start and has made no progress since."""
        return self._has_rolled_back and self.metrics[-1].samples == 0

    def counts(self, statuses: Sequence[Status]) -> tuple[int, int, int]:
        """Return the total samples, steps and bytes, including those of departed processes."""
        samples, steps, bytes_sent = self._base_counts
        return (
            samples + sum(status.computed for status in statuses) * self._batch_size,
            steps + sum(status.steps for status in statuses),
            bytes_sent + sum(status.bytes_sent for status in statuses),
        )

    def departed(self, status: Status | None) -> None:
        """Add the last reported counters of a departed process to the totals."""
        if status is not None:
            self._base_counts = self.counts([status])

    def reset_counts_to(self, checkpoint: Checkpoint | None) -> None:
        """Restart the totals from `checkpoint`, or from zero, when processes are restored."""
        if checkpoint is None:
            self._base_counts = (0, 0, 0)
        else:
            self._base_counts = (checkpoint.samples, checkpoint.steps, checkpoint.bytes)

    def roll_back(self, checkpoint: Checkpoint | None) -> None:
        """Roll the metrics back to `checkpoint`, or to the start, and drop any pending request."""
        self._has_rolled_back = True
        self.met_target, self._requested_at = None, 0
        self._checks = loss_checks_for(self._setup)
        self.reset_counts_to(checkpoint)
        self.metrics[:] = self.metrics[:1] if checkpoint is None else checkpoint.metrics
        self._evaluated_model, self._restored_checkpoint = self._setup.initial, checkpoint
        self._setup.states.adopted = None
        samples = 0 if checkpoint is None else checkpoint.tickets * self._batch_size
        self._due_at_samples = (1 + samples // self._interval_samples) * self._interval_samples
        self._pending = None
