"""Choose a run's speed-ups: fusion, the gradient backend and replicas.

Rules that count sizes propose a speed-up. `Speedups.passes` then keeps it only if it agrees with
plain PyTorch in a `Trial`. No choice depends on measured time or on free memory.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import closing, suppress
from functools import partial
from textwrap import shorten
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

import torch
from torch import nn

from ...problems import Problem
from ...tensors.conv_pool import is_fused
from ...tensors.parameters import as_flat_tensor
from ...util.devices import is_out_of_memory, using_threads
from ..experiment import Experiment
from .determinism import deterministic_kernels, seeded
from .gradient_backends import (
    Evaluator,
    EvaluatorName,
    PendingGradient,
    choose_evaluator,
    require_suitable,
)
from .lockstep import LockstepPool
from .policy import Policy
from .thread_checks import MAX_POOL_MODEL_BYTES, benefits_from_threads
from .trial import (
    MINIBATCHES,
    OUTPUT_TOLERANCE,
    REPEAT_TOLERANCE,
    Findings,
    Sketch,
    Trial,
    are_close,
    sketch,
)
from .validation import Behavior
from .vmap import VmapEvaluator

T = TypeVar("T")
FUSION, DEFERRAL = "convolution fusion", "convolution fusion outside nn.Sequential"
_ANSWERS = WeakKeyDictionary[Problem, dict[Hashable, Any]]()
"""The results of trials in this process, so that the cells of a sweep do not repeat them."""


class Speedups:
    """Decides which speed-ups an experiment uses, and appends its reasons to `notes`.

    Each is compared with plain PyTorch on two minibatches, on the run's device:

    - Fused convolutions: the gradients, and the outputs in eval mode.
    - `vmap`, `pool` and replicas: the gradients. `vmap` and replicas also compare those of a
      penalty alone.

    One that differs by more than rounding, or raises, is dropped with a note. If the user selected
    that backend, it is an error instead. The run records the backend that ran, and replay and
    resume use it. Built-in problems skip the check on the CPU.

    The check cannot see behavior that begins later in training. It accepts a gradient error of up
    to 2%, because rounding can flip a ReLU.
    """

    def __init__(
        self,
        experiment: Experiment,
        policy: Policy,
        trial: Trial,
        module: nn.Module,
        behavior: Behavior,
        notes: list[str],
    ) -> None:
        self.trial = trial
        self.dropped: dict[str, str] = {}
        """The reason for each speed-up that failed its trial."""
        self.findings = Findings()
        self._experiment, self._behavior, self._notes = experiment, behavior, notes
        self._policy = policy
        # A problem stays equal when a notebook redefines its model, so also key by what it ran.
        code = tuple(getattr(type(layer), "forward", None) for layer in module.modules())
        self._key = experiment.device, trial.layout, code, behavior.operations
        self._answers: dict[Hashable, Any] = {}
        # A problem may be unhashable, or have tensor fields that Python 3.13 cannot compare.
        with suppress(TypeError, RuntimeError):
            self._answers = _ANSWERS.setdefault(experiment.problem, {})

    def passes(self, name: str, agrees: Callable[[], bool], variant: Hashable = None) -> bool:
        """Return whether to use a speed-up. If `agrees` is false or raises, note the reason."""
        if not self._policy.runs_trial:
            return True
        reason = self._once((name, variant), partial(_failure, agrees))
        if reason is not None and name not in self.dropped:
            self.dropped[name] = reason
            self._notes.append(f"{name} is not used, because {reason}")
        return reason is None

    def failed_in_use(self, evaluator: EvaluatorName) -> dict[str, str]:
        """Return the part of `dropped` that a checkpoint of an earlier release turned on again."""
        models = self.trial.models
        in_use = {FUSION: models.fuse, DEFERRAL: models.deferred, f"evaluator {evaluator}": True}
        return {name: reason for name, reason in self.dropped.items() if in_use.get(name)}

    def _once(self, question: Hashable, answer: Callable[[], T]) -> T:
        """Compute an answer on one thread, unless this process has it for the same problem."""
        key, device = (self._key, question), self._experiment.device
        if key not in self._answers:
            with using_threads(1), deterministic_kernels(device), seeded(0, torch.device(device)):
                self._answers[key] = answer()
        return self._answers[key]

    # What holds for every backend

    def examine(self) -> None:
        """Set `findings`. Raise ValueError if no backend can train the model."""
        if self._policy.runs_trial:
            self.findings = self._once("findings", self.trial.examine)
        if outside := self.findings.outside:
            self._notes.append(
                f"model: the loss uses a trainable tensor of shape {outside[0]} that is not a "
                "parameter of the model, so it is never updated; move it into the model, or "
                "freeze it"
            )

    @property
    def state(self) -> str | None:
        """The sign that the model or the loss keeps state between calls, if there is one."""
        if self._behavior.counter is None and self.findings.keeps_state:
            return "a gradient depends on earlier calls or on a generator that offbeat cannot seed"
        return self._behavior.counter

    # Fusion

    def choose_fusion(self, module: nn.Module, *, defer: bool) -> None:
        """Set the fusion of the trial's `Models`, of which `module` is an instance."""
        models = self.trial.models
        if any(map(is_fused, module.modules())):
            models.fuse = self.passes(FUSION, self._fusion_agrees)
        if defer and models.can_defer(module):

            def deferral_agrees() -> bool:
                models.deferred = self._deferred()
                return not models.deferred or self._fusion_agrees()

            models.deferred = self._deferred() if self.passes(DEFERRAL, deferral_agrees) else []

    def restore_fusion(self, *, fuse: bool, defer: bool) -> None:
        """Set the fusion that a checkpoint recorded."""
        self.trial.models.fuse = fuse and (self.trial.models.fuse or FUSION in self.dropped)
        self.trial.models.deferred = self._deferred() if defer else []

    def _deferred(self) -> list[str]:
        return self._once("deferred", lambda: self.trial.models.to_defer(self.trial.batch(0)[0]))

    def _fusion_agrees(self) -> bool:
        trial = self.trial
        with trial.model(plain=False) as fused:
            if not trial.agrees([trial.gradient(fused, number) for number in MINIBATCHES]):
                return False
        with trial.model() as plain:
            expected = trial.outputs(plain)
        with trial.model(plain=False) as fused:
            return are_close(expected, trial.outputs(fused), OUTPUT_TOLERANCE)

    # The gradient backend

    def evaluator(self, module: nn.Module) -> EvaluatorName:
        """Return the simulator's backend. Raise ValueError if the one asked for is unsuitable."""
        name, asked = self.proposed_evaluator(module), self._experiment.evaluator
        if self.state is not None:
            if asked != "auto" and name != "serial" and self.findings.keeps_state:
                raise _unusable(name, self.state)
            note = (
                f"model: {self.state}, so gradients are computed one at a time; all workers share "
                "this state, and evaluation uses a separate instance of the model"
            )
            self._notes += [] if note in self._notes else [note]
            return "serial"
        agrees = self._vmap_agrees if name == "vmap" else self._pool_agrees
        if name == "serial" or self.passes(f"evaluator {name}", agrees):
            return name
        if asked != "auto":
            raise _unusable(name, self.dropped[f"evaluator {name}"])
        return "serial"

    def proposed_evaluator(self, module: nn.Module) -> EvaluatorName:
        """Return the backend that was asked for, or that suits the model, without trying it."""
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
        if name == "vmap" and behavior.untraceable:
            raise _unusable(name, behavior.untraceable)
        if name == "auto":
            name = self._automatic_evaluator(module, is_one_tensor)
        require_suitable(name, module, draws=behavior.draws)
        # Threads would share the generators of NumPy and Python.
        return "serial" if name == "pool" and behavior.draws_in_python else name

    def _automatic_evaluator(self, module: nn.Module, is_one_tensor: bool) -> EvaluatorName:
        """Choose by the model's layers, and then adjust for its data, behavior and size."""
        trial, behavior, workers = self.trial, self._behavior, self._experiment.cluster.workers
        is_on_cpu = trial.initial.is_cpu
        if self.state is not None or self.keeps_tensors():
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
        if name == "serial" or not is_one_tensor or (name == "vmap" and behavior.untraceable):
            may_gain = is_interchangeable and workers > 1
            name = (
                "pool" if may_gain and benefits_from_threads(module, trial.batch(0)) else "serial"
            )
        if name == "pool" and is_interchangeable and trial.initial.nbytes > MAX_POOL_MODEL_BYTES:
            return "serial"
        return name

    def saved_bytes(self) -> int:
        return self._once("saved", self.trial.saved_bytes)

    def keeps_tensors(self) -> bool:
        return self._once("keeps", self.trial.keeps_tensors)

    def _vmap_agrees(self) -> bool:
        def agrees(trial: Trial) -> bool:
            module, train = trial.models.make(), trial.data.train
            backend = VmapEvaluator(module, trial.loss, train, penalty=trial.penalty)
            return trial.agrees(self._gradients(backend, len(MINIBATCHES)))

        trial = self.trial
        return agrees(trial) and (trial.penalty is None or agrees(trial.of_penalty()))

    def _pool_agrees(self) -> bool:
        trial = self.trial
        make = partial(trial.models.make, plain=True)
        backend = LockstepPool(make, trial.loss, trial.data.train, trial.penalty)
        return trial.agrees(self._gradients(backend, 3), REPEAT_TOLERANCE)

    def _gradients(self, backend: Evaluator, count: int) -> list[Sketch]:
        """Give a backend `count` jobs, and return its last gradient of each minibatch."""
        trial = self.trial
        snapshot = trial.layout.flatten(list(trial.parameters()))
        numbers = (MINIBATCHES * count)[:count]
        jobs = [PendingGradient(snapshot, trial.indices(number), number) for number in numbers]
        if not isinstance(backend, VmapEvaluator):  # It indexes the data itself.
            for job in jobs:
                job.batch = trial.batch(job.seed)
        with closing(backend):
            for job in jobs:
                backend.ask(job)
            for job in jobs:
                backend.answer(job)
        last: dict[int, Any] = {job.seed: job.vector for job in jobs}
        return [sketch(trial.layout.views(as_flat_tensor(last[number]))) for number in MINIBATCHES]


def _failure(agrees: Callable[[], bool]) -> str | None:
    """Return why a speed-up fails its trial, or None if it passes."""
    try:
        return None if agrees() else "its results differ from plain PyTorch's for this model"
    except Exception as error:
        cause = error.__cause__ or error
        if is_out_of_memory(cause):  # Free memory must not decide how a run rounds.
            raise
        return f"it fails for this model ({type(cause).__name__}: {shorten(str(cause), 120)})"


def _unusable(name: str, reason: str) -> ValueError:
    return ValueError(f"evaluator {name} cannot be used: {reason}; use serial or auto")
