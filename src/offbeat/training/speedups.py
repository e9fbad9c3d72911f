"""Prove and examine a problem's code, and choose its fusion. See also `simulator.backend_plan`.

A problem of the user's gets them only if its code has a `Proof`. Rules that count sizes then decide
whether they pay off. No choice depends on measured time or on free memory.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn

from ..experiments.experiment import Experiment
from ..problems import Objective, Problem, Supervised
from ..problems.own import is_own_problem
from ..tensors.parameters import trained_parameters
from ..tensors.vectors import LARGE
from ..util.devices import using_threads
from .determinism import deterministic_kernels, seeded
from .models import Models
from .policy import Policy
from .proof import Proof, prove
from .trial import Trial
from .validation import Behavior

_ANSWERS = WeakKeyDictionary[Problem, dict[Hashable, Any]]()
"""The results of trials in this process, so that the cells of a sweep do not repeat them."""


def prove_problem(problem: Problem, models: Models, *, allows_autocast: bool = False) -> Proof:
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
    prove_with_model = partial(prove, module, allows_autocast=allows_autocast)
    if not isinstance(problem, Supervised):
        return prove_with_model(problem.loss)
    loss = problem.loss_function if type(problem).loss is Supervised.loss else problem.loss
    return prove_with_model(loss, problem.penalty)


class Speedups:
    """Runs the trials on which an experiment's speed-ups depend, once for each problem.

    Unless the problem's code `is_proved`, only the convolutions in an `nn.Sequential` are fused.
    """

    def __init__(
        self,
        experiment: Experiment,
        policy: Policy,
        trial: Trial,
        module: nn.Module,
        behavior: Behavior,
        *,
        is_proved: bool,
    ) -> None:
        self.trial = trial
        self._is_proved = is_proved
        self._experiment = experiment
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

    # Batching

    def saved_bytes(self) -> int:
        return self._once("saved", self.trial.saved_bytes)
