"""Gradient backend that batches many small models with `torch.func.vmap`."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Collection, Hashable, Sequence
from functools import lru_cache
from textwrap import shorten
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value, vmap
from torch.fx.experimental.proxy_tensor import make_fx

from ...problems import Samples, Split
from ...tensors.batch_norm import drop_running_statistics
from ...tensors.fast_paths import gradients
from ...tensors.missing import MISSING
from ...tensors.parameters import Layout, trained_parameters
from ...tensors.vectors import copy_into
from ...util.devices import is_out_of_memory
from .gradient_backends import (
    BATCH_SIZES,
    Evaluator,
    EvaluatorError,
    Loss,
    PendingGradient,
    read_losses,
)

REUSE_TOLERANCE = 1e-4
"""The relative error against autograd that a shared program may have. It allows for rounding."""
Programs = dict[tuple[Any, ...], Callable[..., Any]]
"""Traced programs, keyed by the shapes and dtypes of their arguments."""


def programs_of(problem: Hashable, seed: int) -> Programs:
    """Return the shared, mutable cache of traced programs for a problem and a model seed."""
    try:
        return _programs_of(problem, seed)
    except (TypeError, RuntimeError):  # It cannot be hashed, or has tensors that `==` rejects.
        return {}


# The cache is small, because a problem may hold the user's tensors.
@lru_cache(maxsize=4)
def _programs_of(problem: Hashable, seed: int) -> Programs:
    return {}


class VmapEvaluator(Evaluator):
    """Computes pending gradients together, with `torch.func.vmap` over a (k, d) snapshot matrix.

    The batched program is traced once for each k, which halves its Python overhead. Tracing costs
    as much as a thousand gradients of a small model, so batches are padded with repeated rows to
    one of a few sizes, and `programs` may be shared with other instances. A shared program is first
    checked against autograd, since the model's code may have changed since it was traced.

    Snapshots are copied straight into the rows of one reused matrix, which is evaluated when it is
    full or a result is due. After an `EvaluatorError`, unanswered jobs hold their own snapshots.

    If `unused` is given, the zero gradients of those parameters are marked as missing.
    """

    SIZES = BATCH_SIZES
    copies_snapshots = True

    def __init__(
        self,
        module: nn.Module,
        loss: Loss,
        train: Samples,
        programs: Programs | None = None,
        *,
        unused: Collection[str] | None = None,
    ) -> None:
        self.layout = layout = Layout.of(module)
        spans = dict(zip(layout.names, layout.spans, strict=True))
        self._unused = None if unused is None else [spans[name] for name in unused]
        self._dtype = trained_parameters(module)[0][1].dtype
        self._train = train
        self._module = module

        def loss_of(parameters: dict[str, Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
            return loss(functional_call(module, parameters, (inputs,)), targets)

        self._loss_of = loss_of
        self._batched = vmap(grad_and_value(loss_of))
        self._shared_programs: Programs = {} if programs is None else programs
        self._programs: Programs = {}
        """The programs that are in use for this model."""
        self._asked: list[PendingGradient] = []
        self._matrix = torch.empty(0)
        self._rows: Sequence[Tensor] = ()
        """Views of the matrix. Row i is the snapshot of `_asked[i]`."""
        self._views: dict[int, dict[str, Tensor]] = {}
        """For each batch size k, views of the first k rows by parameter name."""
        self._dropped: set[PendingGradient] = set()
        self._error: EvaluatorError | None = None

    def ask(self, job: PendingGradient) -> None:
        if len(self._asked) == len(self._rows):
            self._make_room(job.snapshot)
        if self._error is not None:
            job.snapshot = job.snapshot.clone()
            return
        copy_into(self._rows[len(self._asked)], job.snapshot)
        self._asked.append(job)

    def drop(self, job: PendingGradient) -> None:
        if job.vector is None:
            self._dropped.add(job)

    def answer(self, job: PendingGradient) -> None:
        if job.vector is None:
            self._evaluate_asked()
            if self._error is not None:
                raise self._error

    def _make_room(self, like: Tensor) -> None:
        """Grow the matrix to the next size, or evaluate its rows if it has the largest size."""
        count = len(self._asked)
        if count == self.SIZES[-1]:
            self._evaluate_asked()
            return
        matrix = like.new_empty(self._padded_size(count + 1), self.layout.size)
        if count:
            matrix[:count] = self._matrix
        self._matrix, self._rows, self._views = matrix, matrix.unbind(), {}

    def _padded_size(self, count: int) -> int:
        return next(size for size in self.SIZES if size >= count)

    def _evaluate_asked(self) -> None:
        """Compute all pending jobs, with one batch for each minibatch size."""
        asked, self._asked = self._asked, []
        by_size: dict[int, list[int]] = {}
        for row, job in enumerate(asked):
            if job not in self._dropped:
                by_size.setdefault(len(job.samples), []).append(row)
        self._dropped.clear()
        try:
            for rows in by_size.values():
                parameters = self._batched_parameters(rows, is_every_row=len(rows) == len(asked))
                self._evaluate_batch([asked[row] for row in rows], parameters)
        except EvaluatorError as error:
            self._error = error
            for job, snapshot in zip(asked, self._rows, strict=False):
                job.snapshot = snapshot.clone()

    def _batched_parameters(self, rows: list[int], *, is_every_row: bool) -> dict[str, Tensor]:
        """Return the snapshots in `rows` by parameter name, padded with copies of the last."""
        count, k = len(rows), self._padded_size(len(rows))
        if not is_every_row or self._matrix.dtype != self._dtype:
            return self._by_name(self._matrix[rows + rows[-1:] * (k - count)].to(self._dtype))
        if count < k:
            self._matrix[count:k] = self._rows[count - 1]
        if k not in self._views:
            self._views[k] = self._by_name(self._matrix[:k])
        return self._views[k]

    def _by_name(self, snapshots: Tensor) -> dict[str, Tensor]:
        layout = self.layout
        return {
            name: snapshots[:, span].view(len(snapshots), *shape)
            for name, span, shape in zip(layout.names, layout.spans, layout.shapes, strict=True)
        }

    def _batch(self, jobs: list[PendingGradient]) -> tuple[Tensor, Tensor]:
        """Return inputs and targets (k, b, ...)."""
        samples, train = [job.samples for job in jobs], self._train
        if {*map(type, samples)} != {np.ndarray}:
            return train.batch(torch.stack([job.indices for job in jobs]))
        indices = torch.from_numpy(np.array(samples))
        if type(train) is Split and train.inputs.is_cpu and train.inputs.is_contiguous():
            # Copies whole rows, which is four times faster than advanced indexing.
            inputs = train.inputs.index_select(0, indices.view(-1))
            return inputs.unflatten(0, indices.shape), train.targets[indices]
        return train.batch(indices)

    def _evaluate_batch(self, jobs: list[PendingGradient], parameters: dict[str, Tensor]) -> None:
        inputs, targets = self._batch(jobs + jobs[-1:] * (self._padded_size(len(jobs)) - len(jobs)))
        key = (inputs.shape, inputs.dtype, targets.shape, targets.dtype, self._dtype)
        key += (self._matrix.device,)  # The trace holds the module's buffers.
        program = self._programs.get(key)
        if program is None:
            program = self._programs[key] = self._reuse_or_trace(key, parameters, inputs, targets)
        flat, losses = self._flatten_output(program(parameters, inputs, targets))
        flat = flat.to(self._matrix.dtype)
        if self._unused is not None:
            flat.add_(0.0)  # Turn any -0.0 into 0.0, because -0.0 is the mark `MISSING`.
            for span in self._unused:
                flat[:, span].masked_fill_(flat[:, span] == 0, MISSING)
        for job, vector in zip(jobs, flat[: len(jobs)].unbind(), strict=True):
            job.vector = vector
        if flat.is_cpu:
            finite = math.isfinite(flat.sum().item())  # If not, `require_finite` checks each.
            for job, loss in zip(jobs, losses.tolist(), strict=False):
                job.loss, job.known_finite = loss, finite
        else:
            read_losses(jobs, losses, flat.sum(dim=1))

    def _flatten_output(self, output: tuple[dict[str, Tensor], Tensor]) -> tuple[Tensor, Tensor]:
        """Return the flat gradients (k, d) and the losses (k,) from a program's output."""
        by_name, losses = output
        rows = [by_name[name].reshape(len(losses), -1) for name in self.layout.names]
        return torch.cat(rows, dim=1), losses

    def _reuse_or_trace(
        self, key: tuple[Any, ...], parameters: dict[str, Tensor], inputs: Tensor, targets: Tensor
    ) -> Callable[..., Any]:
        """Return a traced program for these shapes: a shared one if it is correct, or a new one."""
        key += (self.layout.names, self.layout.shapes)
        try:
            shared = self._shared_programs.get(key)
            if shared is not None and self._is_current(shared, parameters, inputs, targets):
                return shared
            # Run the model first, since it may freeze batch norm layers or create a mask.
            self._last_loss(parameters, inputs, targets)
            drop_running_statistics(self._module)
            with warnings.catch_warnings():
                # vmap loops over operators that have no batching rule, such as fused attention.
                warnings.filterwarnings("ignore", "There is a performance drop")
                program = make_fx(self._batched)(
                    parameters, inputs.clone(), targets.clone()
                ).forward
        except Exception as error:
            if is_out_of_memory(error):  # Free memory must not decide how a run rounds.
                raise
            raise EvaluatorError(
                "this model's gradients cannot be batched with vmap "
                f"({shorten(str(error), 200)}); use --evaluator serial"
            ) from error
        self._shared_programs[key] = program
        return program

    def _last_loss(
        self, parameters: dict[str, Tensor], inputs: Tensor, targets: Tensor
    ) -> tuple[Tensor, list[nn.Parameter]]:
        """Return the last job's loss without `vmap`, and the parameters that it depends on."""
        last = {name: nn.Parameter(rows[-1].clone()) for name, rows in parameters.items()}
        return self._loss_of({**last}, inputs[-1].clone(), targets[-1].clone()), [*last.values()]

    def _is_current(
        self,
        program: Callable[..., Any],
        parameters: dict[str, Tensor],
        inputs: Tensor,
        targets: Tensor,
    ) -> bool:
        """Return whether a program's last gradient is that of the model's present code."""
        expected = self.layout.flatten(gradients(*self._last_loss(parameters, inputs, targets)))
        actual, _ = self._flatten_output(program(parameters, inputs.clone(), targets.clone()))
        error = (actual[-1] - expected.float()).norm().nan_to_num(math.inf, math.inf)
        # If the run has diverged, `expected` is not finite and the program is kept.
        return not error > REUSE_TOLERANCE * expected.float().norm() + 1e-7
