"""Capture a run's lanes, replace them, and pass them on to the next trial."""

from __future__ import annotations

from ..python_state.instances import roots_of
from ..training.device_reuse import KeptLanes
from ..training.experiment_setup import ExperimentSetup
from ..training.gradient_backends import PendingGradient, SerialEvaluator
from ..training.graphs.capture import NoGraph
from ..training.graphs.inputs import Inputs
from ..training.graphs.lanes import Lanes
from ..training.proof import Proof
from .graph_batches import GraphBatches

MAX_LANES = 8
GRADIENTS_PER_LANE = 16
"""The number of gradients that repay the capture of another lane."""
RECAPTURE_AFTER = 32
"""The number of consecutive batches of one other form after which the lanes are replaced."""
COPIES_PER_WORKER = 5
"""The models that a worker may yet allocate, for gradients, messages and optimizer state."""


class LaneCache:
    """The lanes for one form of batch. New ones capture `serial`."""

    def __init__(
        self, setup: ExperimentSetup, serial: SerialEvaluator, batches: GraphBatches
    ) -> None:
        self._setup = setup
        self._serial = serial
        self._batches = batches
        self._loss_copies = roots_of(setup.problem, None, setup.initial.device)
        """Keeps a loss module's tensors on the device alive, since the graphs read them."""
        self._kept: KeptLanes | None = None
        self._other_form: object = None
        self._other_count = 0
        """The number of consecutive batches that had `_other_form`."""
        self.detail: str | None = None
        """The number of lanes, and why there are not more."""

    def lanes_for(self, job: PendingGradient, inputs: Inputs) -> Lanes | None:
        """Return the lanes for a job, or None if it is to be computed eagerly.

        Raises:
            NoGraph: if the run cannot use graphs.
        """
        if self._kept is None or self._has_new_form(self._kept.lanes, inputs):
            self.destroy()
            self._kept = self._earlier_lanes(inputs) or self._new_lanes(job, inputs)
            self.detail = _describe(self._kept.lanes)
        lanes = self._kept.lanes
        return lanes if inputs.form == lanes.form else None

    def settle(self) -> None:
        if self._kept is not None:
            self._kept.lanes.settle()

    def destroy(self) -> None:
        """Finish the started jobs, and destroy the graphs."""
        if self._kept is not None:
            self._kept.lanes.close()
            self._kept = None

    def close(self) -> None:
        """Leave the lanes, whose jobs must have ended, to the next trial."""
        if self._kept is not None:
            self._setup.reuse.keep(self._kept)
            self._kept = None

    def _has_new_form(self, lanes: Lanes, inputs: Inputs) -> bool:
        if inputs.form is None or inputs.form == lanes.form:
            self._other_count = 0
        elif inputs.form == self._other_form:
            self._other_count += 1
        else:
            self._other_form = inputs.form
            self._other_count = 1
        return self._other_count == RECAPTURE_AFTER

    def _key(self) -> object:
        """Return what graphs depend on, besides their inputs and the values that proofs read."""
        setup = self._setup
        kernels = setup.initial.dtype, setup.uses_math_attention
        return setup.layout, kernels, self._loss_copies, self._wanted_lanes()

    def _earlier_lanes(self, inputs: Inputs) -> KeptLanes | None:
        """Return the lanes of an earlier run, if their graphs compute the same function."""
        kept = self._setup.reuse.take()
        if kept is None:
            return None
        fits = kept.key == self._key() and kept.lanes.form == inputs.form
        augment = self._batches.augment_proof
        has_same_augment = inputs.augment is None or _read_same(kept.augment, augment)
        if fits and has_same_augment and _read_same(kept.proof, self._setup.graph_proof):
            return kept
        kept.lanes.close()
        return None

    def _new_lanes(self, job: PendingGradient, inputs: Inputs) -> KeptLanes:
        if inputs.form is None:
            raise NoGraph("a batch holds other objects than dense tensors on the device")
        setup = self._setup
        reserved = COPIES_PER_WORKER * len(setup.workers) * setup.initial.nbytes
        lanes = Lanes(self._serial, job, inputs, self._wanted_lanes(), reserved)
        return KeptLanes(lanes, setup.graph_proof, self._batches.augment_proof, self._key())

    def _wanted_lanes(self) -> int:
        experiment = self._setup.experiment
        active = experiment.method.active_workers(experiment.cluster.workers)
        return max(1, int(min(MAX_LANES, active, experiment.gradients / GRADIENTS_PER_LANE)))


def _describe(lanes: Lanes) -> str:
    text = f"{len(lanes)} {'stream' if len(lanes) == 1 else 'streams'}"
    return text if lanes.shortage is None else f"{text}, since {lanes.shortage}"


def _read_same(one: Proof | None, other: Proof | None) -> bool:
    return one is not None and other is not None and one.reads_same(other)
