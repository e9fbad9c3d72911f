"""Run a problem on a few minibatches before training, to refuse what no backend can train.

The reference is the user's unchanged model with `loss.backward()`. Every comparison uses new
instances of the model and private random state, so a trial does not affect the run. Each batch is
read only once, because an augmentation may have a generator that offbeat cannot seed.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ..problems import Data, Problem, call_model
from ..problems.batch import Batch, leaves
from ..problems.supervised import penalty_of
from ..problems.widening import widening
from ..tensors.fast_paths import gradients
from ..tensors.parameters import Layout, free_parameters, trained_parameters
from ..tensors.vectors import LARGE
from .determinism import seeded
from .loading import BatchLoader
from .models import Models
from .side_effects import gradient_leaves
from .thread_checks import is_compiled
from .validation import minibatch_indices

MINIBATCHES = (0, 1)
"""The numbers of the minibatches that are tried, which are also their seeds."""
GRADIENT_TOLERANCE = 0.02
"""The relative error of a gradient that counts as rounding, which can flip a ReLU or a maximum."""
OUTPUT_TOLERANCE = 1e-3
"""The same for outputs, in which such a flip causes no jump."""
REPEAT_TOLERANCE = 1e-5
"""The same if the operations are identical."""
SKETCH_SIZE = 1021
"""A prime, so that it does not line up with the dimensions of a tensor."""

Sketch = list[Tensor]
"""A short linear summary of each of several tensors. It takes their place to save memory."""


class _DetachedCopies(TorchFunctionMode):
    """Makes `deepcopy` cut tensors from their graph. A copy may still require gradients."""

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func is Tensor.__deepcopy__:
            return args[0].detach().requires_grad_(args[0].requires_grad).clone()
        return func(*args, **(kwargs or {}))


class Trial:
    """Computes a problem's gradients and outputs near its initial parameters (d,)."""

    def __init__(
        self, problem: Problem, models: Models, data: Data, layout: Layout, initial: Tensor
    ) -> None:
        self.problem, self.models, self.data = problem, models, data
        self.layout, self.initial = layout, initial
        self.loss, self.penalty = problem.loss, penalty_of(problem)
        self._batches: dict[int, Batch] = {}
        self._outside: list[set[Tensor]] = []
        """For each backward pass, the tensors outside the model that it would train."""

    def parameters(self) -> Generator[Tensor]:
        """Yield copies of the initial parameters, with noise in place of tensors of zeros.

        A layer of zeros would hide every difference in the layers before it.
        """
        generator = torch.Generator().manual_seed(0)
        for value in self.layout.views(self.initial):
            if value.any():
                yield value.clone()
            else:
                yield torch.rand(value.shape, generator=generator).mul_(0.1).to(value)

    @contextmanager
    def model(self) -> Generator[nn.Module]:
        """Yield a new instance with the trial's parameters."""
        module = self.models.make(plain=True)
        for parameter, value in zip(_trained(module), self.parameters(), strict=True):
            parameter.data = value.to(parameter.dtype)
        yield module
        if self.initial.nbytes >= LARGE:  # A reference cycle may keep the module alive.
            free_parameters(module)

    def indices(self, number: int) -> Tensor:
        return minibatch_indices(self.problem, self.data.train, number * self.problem._pass_size)

    def batch(self, number: int) -> Batch:
        """Return a new copy of a minibatch, since the model may modify it."""
        if number not in self._batches:
            loader = BatchLoader(self.data, str(self.initial.device))
            self._batches[number] = loader.read(self.indices(number), seed=0)
        with suppress(Exception), _DetachedCopies():
            return copy.deepcopy(self._batches[number])
        return self._batches.pop(number)  # It cannot be copied, so it has to be read again.

    @cached_property
    def reference(self) -> list[Sketch]:
        """The gradient of each minibatch in plain PyTorch."""
        with self.model() as module:
            return [self._backward(module, number) for number in MINIBATCHES]

    def gradient(self, module: nn.Module, number: int) -> Sketch:
        """Return the gradient of a minibatch as the serial backend computes it."""
        with seeded(number, self.initial.device):
            return sketch(gradients(self._loss(module, number), _trained(module)))

    def _agrees(self, found: Sequence[Sketch]) -> bool:
        """Return whether these gradients of `MINIBATCHES` repeat the reference."""
        pairs = zip(self.reference, found, strict=True)
        return all(are_close(*pair, REPEAT_TOLERANCE) for pair in pairs)

    def saved_bytes(self) -> int:
        """Return the size of a minibatch, and of what its gradient saves for backward.

        Constants are left out, since the gradients of a batch share them.
        """
        sizes = [t.numel() * t.itemsize for t in leaves(self.batch(0)) if isinstance(t, Tensor)]

        def record(tensor: Tensor) -> Tensor:
            sizes.append(tensor.numel() * tensor.itemsize if tensor.requires_grad else 0)
            return tensor.detach()

        hooks = torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor)
        with self.model() as module, suppress(RuntimeError), hooks:  # torch.func rejects them.
            self._loss(module, 0)
        return sum(sizes)

    def examine(self) -> list[tuple[int, ...]]:
        """Return the shapes of the trainable tensors that the loss uses and the model does not own.

        Raises:
            ValueError: if no backend would train the model as a plain loop does.
        """
        self._require_penalty_of_parameters()
        first, _ = self.reference
        outside = sorted(tuple(tensor.shape) for tensor in self._outside[0] & self._outside[1])
        try:
            found = self._in_reverse(self.gradient)
        except RuntimeError as error:
            if "use_reentrant" not in str(error):
                raise
            raise self._needs_backward("the model") from error
        if self._agrees(found):
            return outside
        if not self._agrees(self._in_reverse(self._backward)):
            self._require_equal_instances()
        elif not are_close(first, found[0], GRADIENT_TOLERANCE):
            raise self._needs_backward("the model")
        return outside

    def _in_reverse(self, compute: Callable[[nn.Module, int], Sketch]) -> list[Sketch]:
        """Compute the last minibatch first, which changes the results of a model with state."""
        with self.model() as module:
            return [compute(module, number) for number in reversed(MINIBATCHES)][::-1]

    def _require_penalty_of_parameters(self) -> None:
        """Raise ValueError if the penalty depends on the batch. Evaluations add it only once."""
        if (penalty := self.penalty) is None:
            return
        values: list[Sketch] = []
        with self.model() as module:
            for number in MINIBATCHES:
                self._loss(module, number)
                with seeded(0, self.initial.device):
                    values.append(sketch([penalty(module)]))
        if not are_close(values[0], values[1], REPEAT_TOLERANCE):
            raise ValueError(
                "penalty must depend only on the model's parameters, but it changes with the last "
                "batch; return that term from forward, and add it in loss_function"
            )

    def _require_equal_instances(self) -> None:
        """Raise ValueError if two instances each repeat their gradient, but not the other's."""
        with self.model() as one, self.model() as other:
            a, b, b_again, a_again = (self.gradient(m, 0) for m in (one, other, other, one))
        repeat = are_close(a, a_again, REPEAT_TOLERANCE) and are_close(b, b_again, REPEAT_TOLERANCE)
        if repeat and not are_close(a, b, OUTPUT_TOLERANCE):
            raise ValueError(
                f"{type(self.problem).__name__}: two models from the factory have different "
                "gradients at the same parameters; draw fixed layers from the global generator of "
                "torch, NumPy or random, and use `penalty` instead of a global model in the loss"
            )

    def _loss(self, module: nn.Module, number: int) -> Tensor:
        return self.loss_of(module, self.batch(number))

    def loss_of(self, module: nn.Module, batch: Batch) -> Tensor:
        """Return the loss that training differentiates."""
        inputs, targets = batch
        loss = widening(self.loss, module)(call_model(module, inputs), targets)
        return loss if self.penalty is None else loss + self.penalty(module)

    def _backward(self, module: nn.Module, number: int) -> Sketch:
        """Return a plain loop's gradient. Tensors outside the model keep their `grad`."""
        module.zero_grad()
        with seeded(number, self.initial.device):
            loss = self._loss(module, number)
            in_graph = set(gradient_leaves(loss))
            outside = {tensor: tensor.grad for tensor in in_graph - set(module.parameters())}
            try:
                for tensor in outside:
                    tensor.grad = None
                # Keep the graph of a tensor that the user computed earlier, such as class weights.
                # A compiled model may reject that.
                loss.backward(retain_graph=bool(outside) and not is_compiled(module))
            finally:
                for tensor, grad in outside.items():
                    tensor.grad = grad
        self._outside.append(set(outside))
        for name, parameter in trained_parameters(module):
            if parameter.grad is not None and parameter not in in_graph:
                raise self._needs_backward(name)
        found = sketch(torch.zeros_like(p) if p.grad is None else p.grad for p in _trained(module))
        module.zero_grad()
        return found

    def _needs_backward(self, subject: str) -> ValueError:
        return ValueError(
            f"{type(self.problem).__name__}: {subject} gets gradients from backward() that "
            "torch.autograd.grad does not compute, as under reentrant checkpointing; call "
            "torch.utils.checkpoint.checkpoint with use_reentrant=False"
        )


def sketch(tensors: Iterable[Tensor]) -> Sketch:
    """Fold each tensor into a short vector, by summing the elements `SKETCH_SIZE` apart."""
    folded: Sketch = []
    for tensor in tensors:
        flat = tensor.detach().to_dense().flatten()
        whole = len(flat) - len(flat) % SKETCH_SIZE
        folded.append(torch.cat([flat[:whole].view(-1, SKETCH_SIZE).sum(dim=0), flat[whole:]]))
    return folded


def are_close(expected: Sketch, found: Sketch, tolerance: float) -> bool:
    """Return whether the relative error is within `tolerance`, and no one tensor is far off.

    Values that are not finite must be so on both sides.
    """
    if [part.shape for part in expected] != [part.shape for part in found]:
        return False
    rows: list[Tensor] = []
    for one, other in zip(expected, found, strict=True):
        wide = one.to(torch.promote_types(one.dtype, torch.float32))
        error = (wide - other).where(one.isfinite() | other.isfinite(), 0)
        rows.append(torch.stack([error.norm(), wide.where(one.isfinite(), 0).norm()]))
    errors, norms = torch.stack(rows).cpu().unbind(dim=1)
    # 16-bit values need more room, but little if the operations are identical.
    roundings = 16 if tolerance > REPEAT_TOLERANCE else 0.25
    tolerance = max(tolerance, roundings * torch.finfo(expected[0].dtype).eps)
    # A small tensor matters too, as Adam rescales it. A tiny one may be nothing but rounding.
    limits = 10 * tolerance * (norms + 0.01 * norms.norm())
    return bool(errors.norm() <= tolerance * norms.norm() and (errors <= limits).all())


def _trained(module: nn.Module) -> list[nn.Parameter]:
    return [parameter for _, parameter in trained_parameters(module)]
