"""Observe a problem's gradient on extra passes that leave nothing behind."""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator, Hashable
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from ...experiments.identity.reachable import keeping_generators
from ...problems import Problem
from ...problems.batch import Batch, map_tensors
from ...python_state.baseline import Baseline
from ...python_state.instances import leaving_no_state, roots_of
from ...python_state.packing import name_of
from ...tensors.fast_paths import gradients
from ...tensors.parameters import trained_parameters
from ...util.devices import is_out_of_memory
from ..determinism import deterministic_kernels, seeded
from ..running_statistics import keeping_statistics
from ..shared_state import code_of_gradient
from ..thread_checks import is_compiled
from . import Proof
from .watch import Watch

MAX_PASSES = 4
"""One pass finds the code, and the next confirms it. An import or a first call may add one."""


class GradientProof(Proof):
    """The proof of one instance of a problem's model, with its loss and penalty.

    Args:
        loss: computes a batch's training loss from the model.
    """

    def __init__(
        self, problem: Problem, model: nn.Module, loss: Callable[[nn.Module, Batch], Tensor]
    ) -> None:
        self._problem = problem
        self._loss = loss
        self._trained = [parameter for _, parameter in trained_parameters(model)]
        self._device = self._trained[0].device
        # A loss module may have a copy on the device.
        roots = [roots_of(problem, None, device) for device in (None, self._device)]
        super().__init__(model, [problem.loss, *roots[0].values(), *roots[1].values()])

    def begin(self, batch: Batch, records: dict[Hashable, Any]) -> None:
        """Observe a batch, unless `records` has the observation of an equal instance."""
        # Fused and plain instances have records of their own.
        key = self._device, *(len(vars(layer)) for layer in self._model.modules())
        if records.get(key) is not None:
            self.adopt(records[key], batch)
        if not self.is_finished:
            self.extend(batch)
            records[key] = self.record()

    def extend(self, batch: Batch) -> None:
        """Observe a batch, so that the verdict covers it."""
        if is_compiled(self._model):
            self.refuse("the model is compiled")
            return
        try:
            with self._leaving_nothing() as baseline:
                self._run_passes(batch)
                for key in baseline.changes():
                    self.refuse(f"a gradient changes {name_of(*key)}")
        except Exception as error:  # If the user's code is at fault, a serial run reports it.
            if is_out_of_memory(error):  # Free memory must not decide how a run rounds.
                raise
            self.refuse(f"the observed gradient raised {type(error).__name__}")

    @contextmanager
    def _leaving_nothing(self) -> Generator[Baseline]:
        is_eager = "torch._dynamo" not in sys.modules
        with (
            nullcontext() if is_eager else torch.compiler.set_stance("force_eager"),
            torch.enable_grad(),
            seeded(0, self._device),
            deterministic_kernels(str(self._device)),
            keeping_generators(code_of_gradient(self._problem, self._model, self._device)),
            keeping_statistics(self._model),
            leaving_no_state(self._problem, self._model, self._device) as baseline,
        ):
            yield baseline

    def _run_passes(self, batch: Batch) -> None:
        if self._watch is not None:  # The parameters have moved to other memory since.
            self._watch = Watch(self._model, self._roots, self._trace)
        for _ in range(MAX_PASSES):
            addresses = [parameter.data_ptr() for parameter in self._trained]
            self.observe(self._gradient, map_tensors(_copy_of, batch))
            if addresses != [parameter.data_ptr() for parameter in self._trained]:
                self.refuse("a gradient assigns a parameter's `.data`")
            if self.is_finished:
                return
        self.refuse("each gradient runs other code")

    def _gradient(self, batch: Batch) -> None:
        gradients(self._loss(self._model, batch), self._trained)


def _copy_of(value: object) -> object:
    return value.clone() if type(value) is Tensor else value
