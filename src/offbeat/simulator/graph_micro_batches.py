"""Compute gradients of several micro-batches on lanes.

The serial backend reads micro-batches only when their gradient is due, so that it holds one at a
time. A callback that edits the data before then must have the same effect here.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from torch import nn

from ..training.determinism import seed_python_generators
from ..training.experiment_setup import ExperimentSetup
from ..training.gradient_backends import EvaluatorError, PendingGradient
from ..training.graphs.computations import Accumulation
from ..training.graphs.inputs import Inputs
from ..training.proof import Proof
from .graph_backend import LaneEvaluator

MAX_LOADED_BYTES = 256 << 20
"""The size of a gradient's micro-batches up to which they are all read before its first pass."""


class MicroBatchGraphEvaluator(LaneEvaluator):
    """Starts a gradient in `ask` if graphs gather its samples, and otherwise in `answer`."""

    def __init__(self, setup: ExperimentSetup, module: nn.Module, proof: Proof | None) -> None:
        self._serial = setup.accumulating_evaluator(module)
        super().__init__(setup, Accumulation(self._serial), proof)
        self._asked_in: dict[PendingGradient, object] = {}
        self._turn = setup.user_code.cached(object)
        """Returns the same object until the user's code may have run."""

    def ask(self, job: PendingGradient) -> None:
        passes = self._gathered(job)
        if passes is not None:
            self._start(job, passes)
            self._asked_in[job] = self._turn()

    def answer(self, job: PendingGradient) -> None:
        turn = self._asked_in.pop(job, None)
        if turn is None and self._failure is None:
            self._read_and_answer(job)
            return
        if turn is not self._turn() and job in self._work:
            started, current = self._work[job].passes, self._gathered(job)
            if current is None or not all(map(_is_same, started, current)):
                self.drop(job)
        if self._finish(job):
            seed_python_generators(job.seed)
        else:
            self._compute_beside_lanes(partial(self._serial.answer, job))

    def drop(self, job: PendingGradient) -> None:
        self._asked_in.pop(job, None)
        super().drop(job)

    def _gathered(self, job: PendingGradient) -> list[Inputs] | None:
        passes: list[Inputs] = []
        for indices, seed in self._setup.passes(job.indices, job.seed):
            inputs = self._batches.gathered(indices, seed)
            if inputs is None:
                return None
            passes.append(inputs)
        return passes

    def _read_and_answer(self, job: PendingGradient) -> None:
        passes = self._read(job)
        self._cache.max_lanes = 1  # No other job is in progress.
        self._start(job, passes)
        if self._finish(job):
            seed_python_generators(job.seed)
        else:
            batches = [(inputs.values, inputs.samples) for inputs in passes]
            self._compute_beside_lanes(partial(self._serial.accumulate, job, batches))

    def _read(self, job: PendingGradient) -> Sequence[Inputs]:
        parts = list(self._setup.passes(job.indices, job.seed))
        first = self._batches.read(*parts[0])
        if len(parts) * sum(tensor.nbytes for tensor in first.tensors) > MAX_LOADED_BYTES:
            raise EvaluatorError("the micro-batches of a gradient are too large to read at once")
        return [first, *(self._batches.read(*part) for part in parts[1:])]


def _is_same(one: Inputs, other: Inputs) -> bool:
    return one.form == other.form and one.values.equal(other.values)
