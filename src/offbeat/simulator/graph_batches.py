"""Decide how much of making a minibatch is part of a graph."""

from __future__ import annotations

from contextlib import suppress

from torch import Tensor

from ..problems.batch import Batch
from ..training.experiment_setup import ExperimentSetup
from ..training.graphs.capture import NoGraph, warm_up
from ..training.graphs.inputs import Inputs
from ..training.proof import Proof
from ..util.devices import send


class GraphBatches:
    """Lets a graph gather and augment the samples if it can, and otherwise reads the batch."""

    def __init__(self, setup: ExperimentSetup) -> None:
        self._setup = setup
        self._device = setup.initial.device
        self.augment_proof: Proof | None = None
        """The proof of `augment`, for as long as that is part of the graphs."""
        self._has_begun = False
        self._check_augment = setup.user_code.cached(self._forget_changed_augment)
        self._fixed_gather = setup.user_code.cached(setup.data.train.fixed_gather)

    def inputs_of(self, indices: Tensor, seed: int) -> Inputs:
        return self.gathered(indices, seed) or self.read(indices, seed)

    def gathered(self, indices: Tensor, seed: int) -> Inputs | None:
        """Return the inputs from which a graph makes the batch, if it can."""
        data = self._setup.data
        if not self._has_begun:
            self._has_begun = True
            self.augment_proof = self._proof_of_augment(indices, seed)
        self._check_augment()
        if data.augment is None or self.augment_proof is not None:
            gather = self._fixed_gather()(indices, seed)
            if gather is not None:
                return Inputs(gather.choice, indices.numel(), seed, gather.function, data.augment)
        return None

    def read(self, indices: Tensor, seed: int) -> Inputs:
        return Inputs(self._setup.loader.read(indices, seed), len(indices), seed)

    def make(self, inputs: Inputs) -> Batch:
        """Return the batch that a graph would make, so that it can be computed eagerly."""
        if inputs.gather is None:
            return inputs.values
        batch = inputs.gather(send(inputs.values, self._device))
        return self._setup.loader.augmented(batch, inputs.seed)

    def _forget_changed_augment(self) -> None:
        if self.augment_proof is not None and self.augment_proof.has_changed():
            self.augment_proof = None

    def _proof_of_augment(self, indices: Tensor, seed: int) -> Proof | None:
        """Return the proof of `augment`, if it can be part of a graph."""
        data = self._setup.data
        gather = data.train.gather(indices, seed)
        augment = data.augment
        proof = self._setup.augment_proof
        if augment is None or gather is None or proof.verdict.failure or proof.has_changed():
            return None
        # After a change, the batches of the started gradients would have to be made as before it.
        may_change = proof.runs_user_code and self._setup.user_code.runs_in_steps
        if may_change and not self._setup.accumulates:
            return None
        batch = gather.function(send(gather.choice, self._device))
        with suppress(NoGraph):
            warm_up(lambda: augment(*batch), self._device)
            return proof
        return None
