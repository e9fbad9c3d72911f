"""The updates of a `LiveSimulation`, and the simulation that collects them."""

from __future__ import annotations

import math
from collections import deque
from contextlib import AbstractContextManager
from dataclasses import dataclass

from torch import Tensor

from ..core.node import Node, Recorded
from ..core.senders import NO_WORKER
from ..engine.causes import Cause
from ..engine.clock import SECOND
from ..engine.tasks import Task
from ..experiments.experiment import Experiment
from ..experiments.tracked import TrainingState
from ..runs.run import Run
from ..training.tracking import Tracker
from .simulation import Simulation


@dataclass(frozen=True, kw_only=True, eq=False)
class Update:
    """One optimizer step of a node, or one `node.load(taken_at=...)`, in a `LiveSimulation`.

    Its tensors are copies. If there are several servers, those of a server cover only its shard.

    Args:
        node: the rank of the node that took the step. Workers come first, then servers.
        worker: the worker that caused it, or None if no single worker did. A server's step belongs
            to a worker if all messages that it has read since its last step came from that worker.
        seconds: the simulated time.
        samples: the samples in all gradients that have been completed so far.
        epoch: the same in epochs.
        staleness: the staleness of the gradient, or the mean if the step combines several.
        loss: the latest minibatch loss of `worker`, or NaN if there is none.
        gradient: the gradient (d,) as passed to the optimizer, before any `delay`. None for a load.
        parameters: the node's model (d,) right after the step; x / w under push-sum.
        recorded: the latest values of the node's `record` calls, up to its next `await`.
    """

    node: int
    worker: int | None
    seconds: float
    samples: int
    epoch: float
    staleness: float
    loss: float
    gradient: Tensor | None
    parameters: Tensor
    recorded: dict[str, float]


class ObservedSimulation(Simulation):
    """A simulation that queues an `Update` for each step, and computes nothing between events.

    `LiveSimulation` uses `events`, `updates` and the public members below, within `activated`.
    """

    def __init__(self, experiment: Experiment) -> None:
        super().__init__(experiment)
        self.gradients.allow_pauses()
        self.updates: deque[Update] = deque()
        self._losses: dict[int, float] = {}
        """The latest minibatch loss of each worker."""
        self._unrecorded: tuple[Node, Update] | None = None
        """The latest update, while its node may still call `record` for it."""

    def activated(self, generators: AbstractContextManager[None]) -> AbstractContextManager[None]:
        """Return a context with the run's settings, and with these generators."""
        return self._apply_run_settings(generators)

    @property
    def tracker(self) -> Tracker:
        """The object that evaluates any parameters, and turns them into a model."""
        return self._evaluations.tracker

    def present_model(self) -> Tensor:
        """Return the parameters (d,) that an evaluation would use now."""
        return self._evaluations.present_model()

    def present_state(self) -> TrainingState:
        return self._evaluations.present_state()

    def run_so_far(self) -> Run:
        return self._result.so_far()

    def next_update(self) -> Update:
        self._add_recorded()
        return self.updates.popleft()

    def resumed(self, task: Task, cause: Cause | None) -> None:
        super().resumed(task, cause)
        self._add_recorded()

    def _record_gradient(self, rank: int, began: int, loss: float) -> None:
        super()._record_gradient(rank, began, loss)
        self._losses[rank] = loss

    def _place(self, rank: int, start: Tensor) -> Node:
        node = super()._place(rank, start)
        node._on_step = self._queue
        return node

    def _queue(self, node: Node, staleness: list[int], gradient: Tensor | None) -> None:
        self._add_recorded()
        worker, samples = node._step_worker, self._budget.samples
        parameters = node.parameters if node.is_server else self.method.worker_model(node)
        update = Update(
            node=node.rank,
            worker=None if worker == NO_WORKER else worker,
            seconds=self.clock.now / SECOND,
            samples=samples,
            epoch=samples / self.setup.epoch_size,
            staleness=sum(staleness) / len(staleness) if staleness else math.nan,
            loss=self._losses.get(worker, math.nan),
            gradient=gradient,
            parameters=parameters.detach().clone(),
            recorded={},
        )
        self.updates.append(update)
        self._unrecorded = node, update

    def _add_recorded(self) -> None:
        if self._unrecorded is not None:
            node, update = self._unrecorded
            update.recorded.update(node.states.get(Recorded, Recorded()).values)
            self._unrecorded = None
