"""The initial model and what its first passes have shown, which trials can share."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import nn

from ..experiments.experiment import Experiment
from ..problems import Data
from ..problems.objective import take_noise_as_input
from ..problems.own import is_own_problem
from ..python_state.workers import WorkerStates
from ..tensors.conv_pool import MAX_THREADS
from ..tensors.parameters import Layout, trained_parameters
from .determinism import deterministic_kernels
from .graphs.capture import has_graphs
from .models import Models
from .proof import Proof
from .proof.gradient import GradientProof
from .shared_state import changed_variables, code_of_gradient
from .validation import probe_model, require_no_self_updates, require_own_parameters


def initial_model(models: Models) -> nn.Module:
    module = models.make()
    take_noise_as_input(module)  # Only a function's own random draws rule out batching.
    return module


class CheckedModel:
    """Builds an experiment's initial model, and checks it on two minibatches.

    Raises:
        ValueError: if the model, loss and data do not fit together.
    """

    def __init__(self, experiment: Experiment, data: Data, states: WorkerStates) -> None:
        problem = experiment.problem
        device = torch.device(experiment.device)
        self._settings = _settings_of(experiment)
        fuse = experiment.fuse_conv and experiment.threads <= MAX_THREADS and not experiment.plain
        self.models = Models(
            problem, experiment.seed, device, threads=experiment.threads, fuse=fuse
        )
        self.module = initial_model(self.models)
        self.layout = Layout.of(self.module)
        trained = trained_parameters(self.module)
        self.parameter_attributes = {name: dict(vars(p)) for name, p in trained if vars(p)}
        self.initial = torch.cat([p.detach().reshape(-1) for _, p in trained])
        self.augment_proof = Proof(nn.Module(), [data.augment])
        """It observes the calls that the probe makes anyway, since `augment` may keep state."""
        if data.augment is not None and has_graphs(device):
            data = replace(data, augment=self.augment_proof.observing(data.augment))
        self._has_augment = data.augment is not None
        code = code_of_gradient(problem, self.module, device) if is_own_problem(problem) else []
        with (
            changed_variables(code) as self.shared_variables,
            deterministic_kernels(experiment.device),
            states.probing(self.module),
        ):
            self.behavior = probe_model(problem, self.module, data)
        require_no_self_updates(problem, self.module, self.behavior)
        if self.models.are_copies:
            require_own_parameters(problem, self.behavior)
        self.proof: GradientProof | None = None
        """That of `module`, once it has been observed."""

    @property
    def nbytes(self) -> int:
        tensors = self.initial, *self.module.parameters(), *self.module.buffers()
        return sum(tensor.numel() * tensor.itemsize for tensor in tensors)

    def serves(self, experiment: Experiment) -> bool:
        """Return whether another experiment on the same problem would find exactly the same."""
        if self.proof is None or self._settings != _settings_of(experiment):
            return False
        proofs = [self.proof, self.augment_proof] if self._has_augment else [self.proof]
        return not any(proof.verdict.obstacle or proof.has_changed() for proof in proofs)


def _settings_of(experiment: Experiment) -> object:
    names = "seed", "device", "threads", "fuse_conv", "plain"
    return [getattr(experiment, name) for name in names]
