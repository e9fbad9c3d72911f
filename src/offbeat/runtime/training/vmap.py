"""Gradient backend that batches many small models with `torch.func.vmap`."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Hashable, Sequence
from functools import lru_cache
from textwrap import shorten
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value, replace_all_batch_norm_modules_, vmap
from torch.fx.experimental.proxy_tensor import make_fx

from ...problems import Samples
from ...tensors.parameters import Layout, trained_parameters
from .gradient_backends import Evaluator, EvaluatorError, Job, Loss, read_losses

ROUNDING = 1e-4
"""By how much, relative to its norm, a gradient may differ that was computed with others."""
Programs = dict[tuple[Any, ...], Callable[..., Any]]
"""Traced programs by the shapes and types of their arguments."""


def programs_of(problem: Hashable, seed: int) -> Programs:
    """The programs traced so far for that problem and that seed of its model, to be added to."""
    try:
        return _programs_of(problem, seed)
    except TypeError:  # A problem that cannot be hashed shares nothing.
        return {}


# Small, because a problem may hold its user's tensors.
@lru_cache(maxsize=4)
def _programs_of(problem: Hashable, seed: int) -> Programs:
    return {}


class VmapEvaluator(Evaluator):
    """All gradients asked for together: `torch.func.vmap` over a matrix (k, d) of snapshots.

    The batched program is traced once for each k, which halves its cost in Python. A trace costs
    as much as a thousand gradients of a small model, so batches are filled up with repeated rows
    to one of a few sizes, and `programs` may be shared with other evaluators. One that another has
    traced is used if it gives this model's gradient: its code may have been changed since.
    """

    SIZES = (4, 8, 16, 32, 64, 96, 128)

    def __init__(
        self, module: nn.Module, loss: Loss, train: Samples, programs: Programs | None = None
    ) -> None:
        self.layout = Layout.of(module)
        self._dtype = trained_parameters(module)[0][1].dtype
        self._train = train
        module.requires_grad_(False)
        # In training it normalises by the minibatch; running statistics could not be batched.
        replace_all_batch_norm_modules_(module)

        def loss_of(parameters: dict[str, Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
            return loss(functional_call(module, parameters, (inputs,)), targets)

        self._single = grad_and_value(loss_of)
        self._batched = vmap(self._single)
        self._shared: Programs = {} if programs is None else programs
        self._programs: Programs = {}
        """Those of this model."""
        self._asked: list[Job] = []

    def ask(self, job: Job) -> None:
        self._asked.append(job)

    def drop(self, job: Job) -> None:
        if job.vector is None:
            self._asked.remove(job)

    def answer(self, job: Job) -> None:
        if job.vector is not None:
            return
        by_size: dict[int, list[Job]] = {}
        for asked in self._asked:
            by_size.setdefault(len(asked.indices), []).append(asked)
        self._asked.clear()
        for alike in by_size.values():
            for start in range(0, len(alike), self.SIZES[-1]):
                self._evaluate_batch(alike[start : start + self.SIZES[-1]])

    def _evaluate_batch(self, jobs: Sequence[Job]) -> None:
        k = next(size for size in self.SIZES if size >= len(jobs))
        rows = list(jobs) + [jobs[-1]] * (k - len(jobs))
        indices = torch.stack([job.indices for job in rows])
        inputs, targets = self._train.batch(indices)
        snapshots = torch.stack([job.snapshot for job in rows]).to(self._dtype)
        parameters = {
            name: snapshots[:, span].view(k, *shape)
            for name, span, shape in zip(
                self.layout.names, self.layout.spans, self.layout.shapes, strict=True
            )
        }
        key = (inputs.shape, inputs.dtype, targets.shape, targets.dtype, snapshots.dtype)
        key += (snapshots.device,)  # The trace holds the module's buffers.
        program = self._programs.get(key)
        if program is None:
            program = self._programs[key] = self._program(key, parameters, inputs, targets)
        flat, losses = self._flat(program(parameters, inputs, targets))
        flat = flat.to(jobs[0].snapshot.dtype)
        for job, vector in zip(jobs, flat.unbind(), strict=False):
            job.vector = vector
        if flat.is_cpu:
            for job, loss in zip(jobs, losses.tolist(), strict=False):
                job.loss = loss
        else:
            read_losses(jobs, losses, flat.sum(dim=1))

    def _flat(self, found: tuple[dict[str, Tensor], Tensor]) -> tuple[Tensor, Tensor]:
        """Gradients (k, d) and losses (k,)."""
        gradients, losses = found
        rows = [gradients[name].reshape(len(losses), -1) for name in self.layout.names]
        return torch.cat(rows, dim=1), losses

    def _program(
        self, key: tuple[Any, ...], parameters: dict[str, Tensor], inputs: Tensor, targets: Tensor
    ) -> Callable[..., Any]:
        key += (self.layout.names, self.layout.shapes)
        try:
            shared = self._shared.get(key)
            if shared is not None and self._is_right(shared, parameters, inputs, targets):
                return shared
            with warnings.catch_warnings():
                # vmap loops over operators that have no batching rule, such as fused attention.
                warnings.filterwarnings("ignore", "There is a performance drop")
                program = make_fx(self._batched)(parameters, inputs, targets)
        except Exception as error:
            raise EvaluatorError(
                "this model's gradients cannot be batched with vmap "
                f"({shorten(str(error), 200)}); use --evaluator serial"
            ) from error
        self._shared[key] = program
        return program

    def _is_right(
        self,
        program: Callable[..., Any],
        parameters: dict[str, Tensor],
        inputs: Tensor,
        targets: Tensor,
    ) -> bool:
        """Whether the program gives, up to rounding, the first row's gradient."""
        found, _ = self._flat(program(parameters, inputs, targets))
        first = {name: rows[0] for name, rows in parameters.items()}
        gradients, loss = self._single(first, inputs[0], targets[0])
        alone = {name: gradient.unsqueeze(0) for name, gradient in gradients.items()}
        expected, _ = self._flat((alone, loss.unsqueeze(0)))
        return bool((found[0] - expected[0]).norm() <= ROUNDING * expected.norm())
