"""Choose a run's speed-ups: fusion, the gradient backend and replicas.

A problem of the user's gets them only if its code has a `Proof`. Rules that count sizes then decide
whether they pay off. No choice depends on measured time or on free memory.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn

from ..experiments.experiment import Experiment
from ..experiments.identity.inputs import is_own_problem
from ..problems import Objective, Problem, Supervised
from ..tensors.parameters import trained_parameters
from ..tensors.vectors import LARGE
from ..util.devices import using_threads
from .determinism import deterministic_kernels, seeded
from .gradient_backends import EvaluatorName, choose_evaluator, require_suitable
from .models import Models
from .policy import Policy
from .proof import Proof, prove
from .thread_checks import MAX_POOL_MODEL_BYTES, benefits_from_threads
from .trial import Trial
from .validation import Behavior

_ANSWERS = WeakKeyDictionary[Problem, dict[Hashable, Any]]()
"""The results of trials in this process, so that the cells of a sweep do not repeat them."""


def prove_problem(problem: Problem, models: Models) -> Proof:
    """Return the proof of a problem's model, loss and penalty. A built-in problem needs none.

    It holds an instance of the model that never runs, so only the user can change what it read.
    """
    if not is_own_problem(problem):
        return prove()
    if isinstance(problem, Objective) and type(problem).model is Objective.model:
        return prove(None, problem.function, problem.loss)
    module = models.make(plain=True)
    trained = [parameter for _, parameter in trained_parameters(module)]
    if sum(parameter.nbytes for parameter in trained) >= LARGE:
        for parameter in trained:  # Free their values, which a proof does not read.
            parameter.data = parameter.new_zeros(()).expand_as(parameter)
    if not isinstance(problem, Supervised):
        return prove(module, problem.loss)
    loss = problem.loss_function if type(problem).loss is Supervised.loss else problem.loss
    return prove(module, loss, problem.penalty)


class Speedups:
    """Decides which speed-ups an experiment uses.

    Unless the problem's code `is_proved`, its gradients are computed one at a time, and only the
    convolutions in an `nn.Sequential` are fused. A backend that the user selects needs no proof.
    The run records the backend that ran, and replay and resume use it.
    """

    def __init__(
        self,
        experiment: Experiment,
        policy: Policy,
        trial: Trial,
        module: nn.Module,
        behavior: Behavior,
        notes: list[str],
        *,
        is_proved: bool,
    ) -> None:
        self.trial = trial
        self._is_proved = is_proved
        self._experiment, self._behavior, self._notes = experiment, behavior, notes
        self._policy = policy
        # A problem stays equal when a notebook redefines its model, so also key by what it ran.
        code = tuple(getattr(type(layer), "forward", None) for layer in module.modules())
        self._key = experiment.device, trial.layout, code, behavior.operations
        self._answers: dict[Hashable, Any] = {}
        # A problem may be unhashable, or have tensor fields that Python 3.13 cannot compare.
        with suppress(TypeError, RuntimeError):
            self._answers = _ANSWERS.setdefault(experiment.problem, {})

    def _once[T](self, question: Hashable, answer: Callable[[], T]) -> T:
        """Compute an answer on one thread, unless this process has it for the same problem."""
        key, device = (self._key, question), self._experiment.device
        if key not in self._answers:
            with using_threads(1), deterministic_kernels(device), seeded(0, torch.device(device)):
                self._answers[key] = answer()
        return self._answers[key]

    # What holds for every backend

    def examine(self) -> None:
        """Raise ValueError if no backend can train the model."""
        outside = self._once("examine", self.trial.examine) if self._policy.runs_trial else []
        if outside and not self._experiment._is_saved:
            raise ValueError(
                f"the loss uses a trainable tensor of shape {outside[0]} that is not a parameter "
                "of the model, so no optimizer would update it; to train it, move it into the "
                "model, or else freeze it, as with teacher.requires_grad_(False) or detach()"
            )

    # Fusion

    def choose_fusion(self, module: nn.Module, *, defer: bool) -> None:
        """Set the fusion of the trial's `Models`, of which `module` is an instance."""
        if defer and self._is_proved and self.trial.models.can_defer(module):
            self.trial.models.deferred = self._deferred()

    def restore_fusion(self, *, fuse: bool, defer: bool) -> None:
        """Set the fusion that a checkpoint recorded."""
        self.trial.models.fuse = fuse and self.trial.models.fuse
        self.trial.models.deferred = self._deferred() if defer else []

    def _deferred(self) -> list[str]:
        return self._once("deferred", lambda: self.trial.models.to_defer(self.trial.batch(0)[0]))

    # The gradient backend

    def evaluator(self, module: nn.Module) -> EvaluatorName:
        """Return the simulator's backend. Raise ValueError if the one asked for is unsuitable."""
        experiment, behavior, data = self._experiment, self._behavior, self.trial.data
        name, is_on_cpu = experiment.evaluator, self.trial.initial.is_cpu
        if experiment.plain or name == "serial":
            return "serial"
        if experiment.full_batch:
            if name != "auto":
                raise ValueError(f"evaluator {name} needs minibatches; use serial or auto")
            return "serial"
        is_one_tensor = data.train.is_one_tensor and data.augment is None
        if not is_one_tensor and (name == "vmap" or (name == "pool" and not is_on_cpu)):
            raise ValueError(
                f"evaluator {name} needs minibatches of one in-memory tensor, without "
                "augmentation; use serial or auto"
            )
        if name == "vmap" and behavior.draws_in_python:
            raise ValueError(
                "evaluator vmap cannot batch a model that draws from Python's or NumPy's "
                "generator; use serial or auto"
            )
        if name == "auto":
            name = self._automatic_evaluator(module, is_one_tensor)
        require_suitable(name, module, draws=behavior.draws)
        # Threads would share the generators of NumPy and Python.
        return "serial" if name == "pool" and behavior.draws_in_python else name

    def _automatic_evaluator(self, module: nn.Module, is_one_tensor: bool) -> EvaluatorName:
        """Choose by the model's layers, and then adjust for its data, behavior and size."""
        trial, behavior, workers = self.trial, self._behavior, self._experiment.cluster.workers
        is_on_cpu = trial.initial.is_cpu
        if not self._is_proved:
            return "serial"
        name = choose_evaluator(
            module,
            workers,
            draws=behavior.draws,
            max_vmap_parameters=self._policy.max_vmap_parameters,
            saved_bytes=self.saved_bytes if self._policy.runs_trial else None,
        )
        # With more than one thread, the serial backend rounds differently from the pool.
        is_interchangeable = self._experiment.threads == 1 and is_on_cpu
        if name == "serial" or not is_one_tensor:
            may_gain = is_interchangeable and workers > 1
            name = (
                "pool" if may_gain and benefits_from_threads(module, trial.batch(0)) else "serial"
            )
        if name == "pool" and is_interchangeable and trial.initial.nbytes > MAX_POOL_MODEL_BYTES:
            return "serial"
        return name

    def saved_bytes(self) -> int:
        return self._once("saved", self.trial.saved_bytes)
