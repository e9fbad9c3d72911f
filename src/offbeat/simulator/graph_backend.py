"""The gradient backend that computes on lanes of CUDA graphs; see `training.graphs`."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import NamedTuple

from ..python_state.instances import roots_of
from ..training.device_reuse import KeptLanes
from ..training.experiment_setup import ExperimentSetup
from ..training.gradient_backends import (
    Evaluator,
    EvaluatorError,
    PendingGradient,
    seed_generators,
)
from ..training.graphs.capture import NoGraph, default_generator, warm_up
from ..training.graphs.inputs import Inputs
from ..training.graphs.lanes import Lanes, Started
from ..training.proof import Proof, prove
from ..util.devices import send

MAX_LANES = 8
GRADIENTS_PER_LANE = 16
"""The number of gradients that repay the capture of another lane."""
RECAPTURE_AFTER = 32
"""The number of consecutive batches of one other form after which the lanes are replaced."""
COPIES_PER_WORKER = 5
"""The models that a worker may yet allocate, for gradients, messages and optimizer state."""


class _Work(NamedTuple):
    inputs: Inputs
    started: Started


class GraphEvaluator(Evaluator):
    """Starts each gradient on a lane in `ask`, and waits for that gradient alone in `answer`.

    A batch of another form than the lanes' is computed eagerly. A graph freezes the Python values
    that the code reads, so it serves only until the proof, if any, sees one of them change.

    If graphs cannot be used, `answer` raises `EvaluatorError` with the reason. All jobs then have
    their batches, so that the serial backend can take over.
    """

    loads_batches = True

    def __init__(self, setup: ExperimentSetup) -> None:
        self._setup = setup
        self._proof = setup.graph_proof if setup.graph_proof.holds else None
        self._device = setup.initial.device
        self._loss_copies = roots_of(setup.problem, None, self._device)
        """Keeps a loss module's tensors on the device alive, since the graphs read them."""
        self._augment_proof: Proof | None = None
        """The proof of `augment`, for as long as that is part of the graphs."""
        self._lanes: Lanes | None = None
        self._work: dict[PendingGradient, _Work] = {}
        self._failure: str | None = None
        self._other_form: object = None
        self._other_count = 0
        """The number of consecutive batches that had `_other_form`."""

    def ask(self, job: PendingGradient) -> None:
        if self._lanes is None and self._failure is None:
            self._augment_proof = self._proof_of_augment(job)
        inputs = self._inputs_of(job)
        if self._failure is None and self._needs_lanes(inputs):
            self._replace_lanes(job, inputs)
        if self._lanes is not None and inputs.form == self._lanes.form:
            self._work[job] = _Work(inputs, self._lanes.start(job, inputs))
        else:
            self._make_batch(job, inputs)

    def answer(self, job: PendingGradient) -> None:
        self._check_proof()
        if self._lanes is None:
            raise EvaluatorError(self._failure or "")
        work = self._work.pop(job, None)
        if work is not None:
            work.started.done.synchronize()
            loss, total = work.started.report.tolist()
            if math.isfinite(loss) and math.isfinite(total):
                job.vector, job.loss, job.known_finite = work.started.gradient, loss, True
                # Leave the global generators as a serial run would, in case the method samples.
                seed_generators(job.seed, self._device)
                default_generator(self._device).set_state(work.started.generator_state)
                return
            self._make_batch(job, work.inputs)  # The checks of a divergence read it.
        self._lanes.serial.answer(job)

    def drop(self, job: PendingGradient) -> None:
        work = self._work.pop(job, None)
        if work is not None:
            work.started.done.synchronize()  # The lane uses the job's memory until then.

    def settle(self) -> None:
        if self._lanes is not None:
            self._lanes.settle()

    def close(self) -> None:
        for job in list(self._work):
            self.drop(job)
        lanes, self._lanes = self._lanes, None
        if lanes is not None:
            self._setup.reuse.keep(KeptLanes(lanes, self._proof, self._augment_proof, self._key()))

    def _check_proof(self) -> None:
        if self._failure is None and self._proof is not None and self._proof.has_changed():
            self._fail("a value that the model, loss or penalty reads has changed")

    def _fail(self, reason: str) -> None:
        self._failure = reason
        self._close_lanes()
        for job, work in self._work.items():
            self._make_batch(job, work.inputs)
        self._work.clear()

    def _close_lanes(self) -> None:
        """Finish the started jobs, and destroy the graphs."""
        if self._lanes is not None:
            self._lanes.close()
            self._lanes = None

    # Batches

    def _proof_of_augment(self, job: PendingGradient) -> Proof | None:
        """Return the proof of `augment`, if it can be part of a graph."""
        data = self._setup.data
        gather = data.train.gather(job.indices, job.seed)
        augment = data.augment
        if augment is None or gather is None:
            return None
        proof = prove(None, augment, allows_autocast=True)
        if proof.holds:
            batch = gather.function(send(gather.choice, self._device))
            with suppress(NoGraph):
                warm_up(lambda: augment(*batch), self._device)
                return proof
        return None

    def _inputs_of(self, job: PendingGradient) -> Inputs:
        data = self._setup.data
        if self._augment_proof is not None and self._augment_proof.has_changed():
            self._augment_proof = None
        if data.augment is None or self._augment_proof is not None:
            gather = data.train.gather(job.indices, job.seed)
            if gather is not None:
                return Inputs(gather.choice, gather.function, data.augment)
        return Inputs(self._setup.loader.read(job.indices, job.seed))

    def _make_batch(self, job: PendingGradient, inputs: Inputs) -> None:
        if inputs.gather is None:
            job.batch = inputs.values
        else:
            batch = inputs.gather(send(inputs.values, self._device))
            job.batch = self._setup.loader.augmented(batch, job.seed)

    # Lanes

    def _needs_lanes(self, inputs: Inputs) -> bool:
        if self._lanes is None:
            return True
        if inputs.form is None or inputs.form == self._lanes.form:
            self._other_count = 0
        elif inputs.form == self._other_form:
            self._other_count += 1
        else:
            self._other_form = inputs.form
            self._other_count = 1
        return self._other_count == RECAPTURE_AFTER

    def _replace_lanes(self, job: PendingGradient, inputs: Inputs) -> None:
        self._close_lanes()
        self._check_proof()
        if self._failure is not None:
            return
        try:
            self._lanes = self._kept_lanes(inputs) or self._new_lanes(job, inputs)
        except NoGraph as error:
            self._fail(str(error))
            return
        count, shortage = len(self._lanes), self._lanes.shortage
        self.detail = f"{count} {'stream' if count == 1 else 'streams'}"
        if shortage is not None:
            self.detail += f", since {shortage}"

    def _key(self) -> object:
        """Return what graphs depend on, besides their inputs and the values that proofs read."""
        setup = self._setup
        kernels = setup.initial.dtype, setup.uses_math_attention
        return setup.layout, kernels, self._loss_copies, self._wanted_lanes()

    def _kept_lanes(self, inputs: Inputs) -> Lanes | None:
        """Return the lanes of an earlier run, if their graphs compute the same function."""
        kept = self._setup.reuse.take()
        if kept is None:
            return None
        fits = kept.key == self._key() and kept.lanes.form == inputs.form
        has_same_augment = inputs.augment is None or _read_same(kept.augment, self._augment_proof)
        if fits and has_same_augment and _read_same(kept.proof, self._proof):
            self._proof, self._augment_proof = kept.proof, kept.augment
            return kept.lanes
        kept.lanes.close()
        return None

    def _new_lanes(self, job: PendingGradient, inputs: Inputs) -> Lanes:
        if inputs.form is None:
            raise NoGraph("a batch holds other objects than dense tensors on the device")
        setup = self._setup
        reserved = COPIES_PER_WORKER * len(setup.workers) * setup.initial.nbytes
        serial = setup.plain_evaluator(setup.models.make())
        return Lanes(serial, job, inputs, self._wanted_lanes(), reserved)

    def _wanted_lanes(self) -> int:
        experiment = self._setup.experiment
        active = experiment.method.active_workers(experiment.cluster.workers)
        return max(1, int(min(MAX_LANES, active, experiment.gradients / GRADIENTS_PER_LANE)))


def _read_same(one: Proof | None, other: Proof | None) -> bool:
    return one is not None and other is not None and one.reads_same(other)
