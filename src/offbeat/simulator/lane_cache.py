"""Capture a run's lanes, replace them, and pass them on to the next trial."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from ..problems.own import is_own_problem
from ..python_state.instances import roots_of
from ..training.device_reuse import KeptLanes
from ..training.experiment_setup import ExperimentSetup
from ..training.gradient_backends import PendingGradient
from ..training.graphs.capture import SHORT_MEMORY, NoGraph, spare_bytes
from ..training.graphs.computations import Computation
from ..training.graphs.inputs import Inputs
from ..training.graphs.lanes import Lanes
from ..training.proof import Proof
from ..training.running_statistics import keeping_statistics
from .graph_batches import GraphBatches

MAX_LANES = 8
GRADIENTS_PER_LANE = 16
"""The number of gradients that repay the capture of another lane."""
MAX_FORMS = 3
ADD_FORM_AFTER = 8
"""The number of recent jobs with one other form after which the lanes get graphs for it."""
RECAPTURE_AFTER = 32
"""The number of consecutive such jobs after which lanes with `MAX_FORMS` are replaced."""
RECENT_JOBS = 64
COPIES_PER_WORKER = 5
"""The models that a worker may allocate at once, for gradients, messages and optimizer state."""


class LaneCache:
    """The lanes of a run, for its most frequent forms of batch. New graphs record `computation`."""

    def __init__(
        self,
        setup: ExperimentSetup,
        computation: Computation,
        proof: Proof | None,
        batches: GraphBatches,
    ) -> None:
        self._setup = setup
        self._computation = computation
        self._proof = proof
        self._batches = batches
        self._device = setup.initial.device
        self._loss_copies = roots_of(setup.problem, None, self._device)
        """Keeps a loss module's tensors on the device alive, since the graphs read them."""
        self._kept: KeptLanes | None = None
        self._missed: deque[object] = deque(maxlen=RECENT_JOBS)
        """For each of the latest jobs, a form that had no graph, or None."""
        self._job_bytes = COPIES_PER_WORKER * setup.initial.nbytes
        self._reserved = len(setup.workers) * self._job_bytes
        self._unchecked_jobs = 0
        """The number of further jobs for which the free memory is known to suffice."""
        self.max_lanes = MAX_LANES
        self.detail: str | None = None
        """The number of lanes, and why there are not more."""
        if setup.reuse.has_lanes and spare_bytes(self._device, self._reserved) < 0:
            setup.reuse.close()  # This run's nodes may need more than those of the last.

    def lanes_for(self, job: PendingGradient, passes: Sequence[Inputs]) -> Lanes | None:
        """Return the lanes for a job, or None if it is to be computed eagerly.

        Raises:
            NoGraph: if the run cannot use graphs.
        """
        if self._kept is None:
            self._kept = self._earlier_lanes(passes) or self._new_lanes(job, passes)
            self.detail = _describe(self._kept.lanes)
        self._require_memory()
        lanes = self._kept.lanes
        missing = [inputs.form for inputs in passes if inputs.form not in lanes.forms]
        self._missed.append(missing[0] if missing else None)
        if not missing:
            return lanes
        if None in missing or self._missed.count(missing[0]) < ADD_FORM_AFTER:
            return None
        if len(lanes.forms) + _count_distinct(missing) <= MAX_FORMS:
            with keeping_statistics(self._computation.buffer.module):
                lanes.add_forms(self._computation, job, passes)
            return lanes
        latest = list(self._missed)[-RECAPTURE_AFTER:]
        if latest.count(missing[0]) < RECAPTURE_AFTER:
            return None
        self.destroy()
        return self.lanes_for(job, passes)

    def _require_memory(self) -> None:
        """Stop before a growing run, such as one with a queue of delayed gradients, is short."""
        self._unchecked_jobs -= 1
        if self._unchecked_jobs < 0:
            self._unchecked_jobs = spare_bytes(self._device, self._reserved) // self._job_bytes
            if self._unchecked_jobs < 0:
                raise NoGraph(SHORT_MEMORY)

    def settle(self) -> None:
        if self._kept is not None:
            self._kept.lanes.settle()

    def destroy(self) -> None:
        """Finish the started jobs, and destroy the graphs, also those of an earlier run."""
        if self._kept is not None:
            self._kept.lanes.close()
            self._kept = None
        self._setup.reuse.close()

    def close(self) -> None:
        """Leave the lanes, whose jobs must have ended, to the next trial."""
        if self._kept is not None:
            self._setup.reuse.keep(self._kept)
            self._kept = None

    def _key(self) -> object:
        """Return what graphs depend on, besides their inputs and the values that proofs read."""
        setup = self._setup
        kernels = setup.initial.dtype, setup.uses_math_attention, setup.accumulates
        return setup.layout, kernels, self._loss_copies, self._wanted_lanes()

    def _earlier_lanes(self, passes: Sequence[Inputs]) -> KeptLanes | None:
        """Return the lanes of an earlier run, if their graphs compute the same function."""
        kept = self._setup.reuse.take()
        if kept is None:
            return None
        inputs = passes[0]
        fits = kept.key == self._key() and inputs.form in kept.lanes.forms
        augment = self._batches.augment_proof
        has_same_augment = inputs.augment is None or _read_same(kept.augment, augment)
        is_same = not is_own_problem(self._setup.problem) or _read_same(kept.proof, self._proof)
        if fits and has_same_augment and is_same:
            return kept
        kept.lanes.close()
        return None

    def _new_lanes(self, job: PendingGradient, passes: Sequence[Inputs]) -> KeptLanes:
        if any(inputs.form is None for inputs in passes):
            raise NoGraph("a batch holds other objects than dense tensors on the device")
        # The serial backend may yet take over this model.
        with keeping_statistics(self._computation.buffer.module):
            lanes = Lanes(self._computation, job, passes, self._wanted_lanes(), self._reserved)
        return KeptLanes(lanes, self._proof, self._batches.augment_proof, self._key())

    def _wanted_lanes(self) -> int:
        experiment = self._setup.experiment
        active = experiment.method.active_workers(experiment.cluster.workers)
        return max(1, int(min(self.max_lanes, active, experiment.gradients / GRADIENTS_PER_LANE)))


def _count_distinct(forms: Sequence[object]) -> int:
    return sum(form not in forms[:index] for index, form in enumerate(forms))


def _describe(lanes: Lanes) -> str:
    text = f"{len(lanes)} {'stream' if len(lanes) == 1 else 'streams'}"
    return text if lanes.shortage is None else f"{text}, since {lanes.shortage}"


def _read_same(one: Proof | None, other: Proof | None) -> bool:
    return one is not None and other is not None and one.reads_same(other)
