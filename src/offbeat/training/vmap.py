"""Gradient backend that batches many small models with `torch.func.vmap`."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from textwrap import shorten
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value, vmap
from torch.fx.experimental.proxy_tensor import make_fx

from ..problems import Samples, Split
from ..problems.objective import take_noise_as_input
from ..problems.supervised import Penalty
from ..problems.widening import widening
from ..tensors.batch_norm import drop_running_statistics
from ..tensors.missing import MISSING
from ..tensors.parameters import Layout, trained_parameters
from ..tensors.vectors import copy_into
from ..util.devices import is_out_of_memory
from ..util.plain_classes import part_cache
from ..util.torch_private import quiet_vmap
from .batched_terms import FunctionalPenalty, advance_generator, noise_of
from .gradient_backends import (
    BATCH_SIZES,
    Evaluator,
    EvaluatorError,
    Loss,
    PendingGradient,
    read_losses,
)
from .proof import Proof
from .side_effects import gradient_leaves

SERIAL_UNDER_VMAP = (nn.RNNBase, nn.EmbeddingBag)
"""Layers that `vmap` cannot batch, and loops over instead."""
TRACE_COST = 128
"""The number of batches after which tracing a program has saved as much time as it took."""
RECURRING = 4
"""A long run traces a program at this use, which the sizes of its last few batches never reach."""
Program = Callable[..., Any]
Arguments = tuple[dict[str, Tensor], Tensor, Tensor]
"""A program's parameters by name, inputs and targets, each with one row per job."""


def has_sparse_gradients(module: nn.Module) -> bool:
    return any(isinstance(m, nn.Embedding | nn.EmbeddingBag) and m.sparse for m in module.modules())


class Programs:
    """Traced programs and counts of untraced calls, by the shapes and dtypes of their arguments."""

    def __init__(self) -> None:
        self.traced: dict[Hashable, tuple[Program, Proof]] = {}
        """Each trace, with the proof that has the values which it froze."""
        self.uses = Counter[Hashable]()


def programs_of(problem: Hashable, seed: int) -> Programs:
    """Return the shared, mutable cache of traced programs for a problem and a model seed."""
    try:
        return _programs_of(problem, seed)
    except TypeError, RuntimeError:  # It cannot be hashed, or has tensors that `==` rejects.
        return Programs()


# The cache is small, because a problem may hold the user's tensors.
@part_cache(maxsize=4)
def _programs_of(problem: Hashable, seed: int) -> Programs:
    return Programs()


class VmapEvaluator(Evaluator):
    """Computes pending gradients together, with `torch.func.vmap` over a (k, d) snapshot matrix.

    Tracing the batched program halves its Python overhead, but is costly and holds for only one k.
    Batches are therefore padded with repeated rows to one of a few sizes, a size is traced only if
    it is used often, and `programs` may be shared with other instances. A trace is used only if it
    gives bitwise the untraced results, so it does not matter when it takes over.

    A trace freezes the values that the code reads, so it needs a `proof`. The caller must stop
    using this backend once one of those values changes.

    Snapshots are copied straight into the rows of one reused matrix, which is evaluated when it is
    full or a result is due. After an `EvaluatorError`, unanswered jobs hold their own snapshots.

    If `unused` is given, the zero gradients of those parameters are marked as missing.
    `expected_batches` is a lower estimate of the number of batches to come.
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
        penalty: Penalty | None = None,
        expected_batches: int = 0,
        proof: Proof | None = None,
    ) -> None:
        self.layout = layout = Layout.of(module)
        spans = dict(zip(layout.names, layout.spans, strict=True))
        self._unused = None if unused is None else [spans[name] for name in unused]
        self._dtype = trained_parameters(module)[0][1].dtype
        self._train = train
        self._module = module
        self.draw_noise = take_noise_as_input(module)
        added = None if penalty is None else FunctionalPenalty(module, penalty)
        loss_function = widening(loss, module)

        def loss_of(parameters: dict[str, Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
            value = loss_function(functional_call(module, parameters, (inputs,)), targets)
            return value if added is None else value + added.at(parameters)

        self._loss_of = loss_of
        self._batched = vmap(grad_and_value(loss_of))
        self._shared = programs or Programs()
        self._programs: dict[Hashable, Program | None] = {}
        """The final program for each key that has occurred, or None while it may yet be traced."""
        self._traced_from = RECURRING if expected_batches >= TRACE_COST else TRACE_COST
        self._proof = proof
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
        advance_generator(job, self.draw_noise)

    def to_recompute(self, jobs: Iterable[PendingGradient]) -> dict[PendingGradient, Tensor]:
        """Include dropped jobs, since the size of a batch affects rounding."""
        batched = dict(zip(self._asked, self._rows, strict=False))
        others = (job for job in jobs if job.vector is None and job not in batched)
        return batched | super().to_recompute(others)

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
        padding = self._padded_size(len(jobs)) - len(jobs)
        inputs, targets = self._batch(jobs + jobs[-1:] * padding)
        if self.draw_noise is not None:
            noise = noise_of(jobs, self.draw_noise)
            inputs = torch.stack(noise + noise[-1:] * padding)
        flat, losses = self._run((parameters, inputs, targets))
        flat = flat.detach().to(self._matrix.dtype)  # The data may have a graph.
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

    def _run(self, arguments: Arguments) -> tuple[Tensor, Tensor]:
        """Return the gradients (k, d) and the losses (k,), or raise `EvaluatorError`."""
        try:
            with quiet_vmap():
                return self._flatten_output(self._program(arguments)(*arguments))
        except Exception as error:
            if is_out_of_memory(error):  # Free memory must not decide how a run rounds.
                raise
            raise EvaluatorError(
                "this model's gradients cannot be batched with vmap "
                f"({shorten(str(error), 200)}); use --evaluator serial"
            ) from error

    def _flatten_output(self, output: tuple[dict[str, Tensor], Tensor]) -> tuple[Tensor, Tensor]:
        """Return the flat gradients (k, d) and the losses (k,) from a program's output."""
        by_name, losses = output
        rows = [by_name[name].reshape(len(losses), -1) for name in self.layout.names]
        return torch.cat(rows, dim=1), losses

    def _program(self, arguments: Arguments) -> Program:
        """Return the program for these shapes. It is traced once it has been used often enough."""
        _, inputs, targets = arguments
        key = (inputs.shape, inputs.dtype, targets.shape, targets.dtype, self._dtype)
        # The device matters, because a trace holds the module's buffers.
        key += (self._matrix.device, self.layout.names, self.layout.shapes)
        if key not in self._programs:
            self._prepare_module(*arguments)
            self._programs[key] = None
        if self._proof is None:
            return self._batched
        if self._programs[key] is None:
            self._shared.uses[key] += 1
            if self._shared.uses[key] >= self._traced_from:
                self._programs[key] = self._reuse_or_trace(key, arguments, self._proof)
        return self._programs[key] or self._batched

    def _prepare_module(
        self, parameters: dict[str, Tensor], inputs: Tensor, targets: Tensor
    ) -> None:
        """Run the model without `vmap`, since it may freeze batch norm layers or create a mask."""
        last = {name: nn.Parameter(rows[-1].clone()) for name, rows in parameters.items()}
        loss = self._loss_of({**last}, inputs[-1].clone(), targets[-1].clone())
        if set(gradient_leaves(loss)) & set(self._module.parameters()):
            raise ValueError("a parameter is read from outside its layer")
        drop_running_statistics(self._module)

    def _reuse_or_trace(self, key: Hashable, arguments: Arguments, proof: Proof) -> Program:
        """Return a shared or a new trace, or the untraced program if neither gives its results."""
        try:
            if key in self._shared.traced:
                traced, earlier = self._shared.traced[key]
                if earlier.reads_same(proof) and self._is_exact(traced, *arguments):
                    return traced
            parameters, inputs, targets = arguments
            traced = make_fx(self._batched)(parameters, inputs.clone(), targets.clone()).forward
            if self._is_exact(traced, *arguments):
                self._shared.traced[key] = traced, proof
                return traced
        except Exception as error:
            if is_out_of_memory(error):
                raise
        return self._batched

    def _is_exact(
        self, traced: Program, parameters: dict[str, Tensor], inputs: Tensor, targets: Tensor
    ) -> bool:
        """Return whether a trace gives bitwise the results of the model's present code."""
        # Move the parameters, since zeros would hide most differences.
        moved = {name: rows * 0.5 + 0.1 for name, rows in parameters.items()}
        expected, found = (
            torch.column_stack(self._flatten_output(run(moved, inputs.clone(), targets.clone())))
            for run in (self._batched, traced)
        )
        return torch.equal(expected, found)
