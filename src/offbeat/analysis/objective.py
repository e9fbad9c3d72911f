"""A model's mean loss over fixed batches, as a function of one flat parameter vector.

Every measure of this package works on an `Objective`. To evaluate a point, it makes the `.data` of
each parameter a view of that vector, and `objective` restores the model afterwards. Hessian-vector
products come from double backward, which is checked once against finite differences. If an operator
has no second derivative, finite differences replace it.
"""

from __future__ import annotations

import itertools
import math
import re
import warnings
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from ..problems.batch import Batch, call_model, to_device
from ..problems.means import (
    CHECKED_BATCHES,
    BatchMean,
    CountedBatches,
    batch_dependence,
    batch_mean,
    combine,
)
from ..problems.supervised import Penalty
from ..problems.widening import widening
from ..simulator.isolation import outside_callers_modes
from ..tensors.parameters import with_own_storage
from ..training.determinism import fork_generators
from ..util.arguments import require_at_least
from ..util.devices import is_out_of_memory
from ..util.patches import replace
from .differences import (
    CHECK_TOLERANCE,
    BatchLoss,
    TwiceDifferentiable,
    difference_product,
    first_samples,
    hessian_error,
)
from .precision import without_tf32

LossFunction = Callable[[Any, Any], Tensor]
Batches = Iterable[Any]
Array = NDArray[np.float64]


@dataclass(frozen=True)
class Penalized:
    """A loss function, to whose mean an `Objective` adds `penalty(model)`."""

    loss: LossFunction
    penalty: Penalty

    def __call__(self, outputs: Any, targets: Any) -> Tensor:
        return self.loss(outputs, targets)


class NotFinite(ValueError):
    """The loss or one of its derivatives is infinite or NaN."""


class AnalysisWarning(UserWarning):
    """A warning that a measure may be inaccurate. `analyze` turns it into a note."""


class BatchDependenceWarning(AnalysisWarning):
    """The loss of a batch is not the weighted mean of the losses of its parts."""


class UncheckedHessianWarning(AnalysisWarning):
    """Finite differences could neither confirm nor contradict autograd's second derivative."""


class RoundingWarning(AnalysisWarning):
    """A change of the loss is too small for the precision of the model."""


class FiniteDifferenceWarning(AnalysisWarning):
    """An operator has no second derivative, so the Hessian comes from finite differences."""


@contextmanager
def collect_warnings(notes: list[str]) -> Generator[None]:
    """Append the first `AnalysisWarning` of each kind to `notes`. Other warnings pass through."""
    seen_categories, show_warning = set[type](), warnings.showwarning

    def collect(message: Warning | str, category: type[Warning], *location: Any) -> None:
        if not issubclass(category, AnalysisWarning):
            show_warning(message, category, *location)
        elif category not in seen_categories and str(message) not in notes:
            notes.append(message.args[0] if isinstance(message, Warning) else message)
        seen_categories.add(category)

    reason = "Collect the warnings of an analysis for its report"
    with warnings.catch_warnings(), replace(warnings, "showwarning", collect, reason):
        warnings.simplefilter("always", AnalysisWarning)
        yield


class Objective:
    """The loss, gradient and Hessian-vector product. Create one with `objective`.

    `center` is the (d,) vector of the model's original parameters, where the Hessian is taken.
    """

    def __init__(self, model: nn.Module, loss_function: LossFunction, batches: Batches) -> None:
        self._penalty: Penalty | None = None
        if isinstance(loss_function, Penalized):
            loss_function, self._penalty = loss_function.loss, loss_function.penalty
        loss_function = widening(loss_function, model)
        self.model, self.loss_function = model, loss_function
        self.parameters = {name: p for name, p in model.named_parameters() if p.requires_grad}
        if not self.parameters:
            raise ValueError("the model has no parameters that require gradients")
        for name, parameter in self.parameters.items():
            if parameter.dtype not in (torch.float32, torch.float64):
                raise ValueError(
                    f"parameter {name} is {parameter.dtype}; convert the model to float32"
                )
        self.center = torch.cat([p.detach().reshape(-1) for p in self.parameters.values()])
        self.size = self.center.numel()
        counted = CountedBatches.of(batches)
        self.batches, self._counts = list(counted), counted.counts
        self._seed, self._accelerators = torch.initial_seed(), accelerators_of(model)
        self._is_hessian_checked = False
        self._failed_op: str | None = None
        """The name of an operator found to have no second derivative, or None."""
        self.center_loss = self.loss(self.center)
        if not math.isfinite(self.center_loss):
            raise NotFinite(f"the loss is {self.center_loss}; a diverged model cannot be analyzed")
        checked = to_device(self.batches[:CHECKED_BATCHES], str(self.center.device))
        on_device = CountedBatches(checked, self._counts)
        if len(self.batches) > 1 and (reason := batch_dependence(model, loss_function, on_device)):
            warnings.warn(
                f"the analysis depends on the batch size: {reason}; pass all samples as one batch",
                BatchDependenceWarning,
                stacklevel=2,
            )

    def views(self, vector: Tensor) -> dict[str, Tensor]:
        """Split a (d,) vector into views with the names and shapes of the parameters."""
        parts = vector.split([p.numel() for p in self.parameters.values()])
        pairs = zip(self.parameters.items(), parts, strict=True)
        return {name: part.view(p.shape) for (name, p), part in pairs}

    def batch_losses(self, point: Tensor) -> Iterator[tuple[Tensor, float]]:
        """Yield each batch's mean loss at `point`, and the denominator of that mean."""
        return ((mean.value.sum(), mean.weight) for mean in self.batch_means(point))

    def batch_means(self, point: Tensor) -> Iterator[BatchMean[Tensor]]:
        """Yield each batch's loss at `point`, skipping batches whose total weight is zero."""
        return (mean for _, mean in self._indexed_means(point))

    def _indexed_means(self, point: Tensor) -> Iterator[tuple[int, BatchMean[Tensor]]]:
        """Move the model to `point`, and yield the index and loss of each batch that has weight."""
        for name, view in self.views(point).items():
            self.parameters[name].data = with_own_storage(view.to(self.parameters[name].dtype))
        empty = True
        for index, batch in enumerate(self.batches):
            inputs, targets = to_device(batch, str(point.device))
            # Seed each batch, so that a model that samples draws the same numbers at every point.
            with seeded_generators(self._seed + 1 + index, self._accelerators):
                outputs = call_model(self.model, inputs)
                mean = batch_mean(self.loss_function, outputs, targets, self._counts[index])
                if mean is not None and self._penalty is not None:
                    mean = BatchMean(
                        mean.value + self._penalty(self.model), mean.weight, mean.count
                    )
            if mean is None or not mean.weight:
                continue
            if mean.value.numel() != 1:
                raise ValueError(
                    f"loss_function returned shape {tuple(mean.value.shape)}; return the mean loss"
                )
            empty = False
            yield index, mean
        if empty:
            raise ValueError(
                "batches has no samples; pass a list or DataLoader of (inputs, targets)"
            )

    def loss(self, point: Tensor) -> float:
        with torch.no_grad():
            return combine(self.batch_means(point))["loss"]

    def loss_and_gradient(self, point: Tensor) -> tuple[float, Tensor]:
        total_loss, total_weight, gradient = 0.0, 0.0, torch.zeros_like(point)
        for loss, weight in self.batch_losses(point):
            gradient.add_(self.differentiate(loss), alpha=weight)
            total_loss += weight * loss.item()
            total_weight += weight
        return total_loss / total_weight, gradient.div_(total_weight)

    def hessian_product(self, vector: Tensor) -> Tensor:
        """Multiply by the Hessian at `center`. Once autograd has failed, use finite differences."""
        if self._failed_op is None:
            if (product := self._autograd_product(vector)) is not None:
                return product
            product = self._difference_product(vector)  # Warn only if this succeeds.
            warnings.warn(
                f"PyTorch cannot differentiate {self._failed_op}, so the Hessian is computed from "
                "finite differences of the gradient in float64",
                FiniteDifferenceWarning,
                stacklevel=2,
            )
            return product
        return self._difference_product(vector)

    def _difference_product(self, vector: Tensor) -> Tensor:
        """Return the Hessian-vector product from finite differences of each batch's gradient."""
        with torch.no_grad():
            weights = {index: mean.weight for index, mean in self._indexed_means(self.center)}
        total = torch.zeros_like(self.center)
        for index, weight in weights.items():
            batch = to_device(self.batches[index], str(self.center.device))
            batch_loss = BatchLoss(
                self.model, self.loss_function, batch, torch.float64, self._penalty
            )
            loss = partial(self._seeded_loss, batch_loss, self._seed + 1 + index)
            product = difference_product(loss, self.center, vector)
            if product is None or batch_loss.mode.has_rounded:
                reason = "the gradient is not continuous at these parameters"
                if batch_loss.mode.has_rounded:
                    reason = "the model casts to a dtype narrower than float64"
                raise RuntimeError(
                    f"PyTorch cannot differentiate {self._failed_op}, and finite differences fail "
                    f"because {reason}; replace that operator with elementary ones"
                )
            total.add_(product, alpha=weight / sum(weights.values()))
        return total

    def _seeded_loss(self, batch_loss: BatchLoss, seed: int, point: Tensor) -> Tensor:
        with seeded_generators(seed, self._accelerators):
            return batch_loss.at(self.views(point))

    def _autograd_product(self, vector: Tensor) -> Tensor | None:
        """Return the Hessian-vector product, or None if autograd has no second derivative."""
        total_weight, product = 0.0, torch.zeros_like(self.center)
        # Avoid fused attention and weight norm, whose second derivatives are missing or wrong.
        with sdpa_kernel(SDPBackend.MATH), TwiceDifferentiable():
            for loss, weight in self.batch_losses(self.center):
                slope = self.differentiate(loss, create_graph=True) @ vector
                try:
                    if slope.requires_grad:
                        product.add_(self.differentiate(slope), alpha=weight)
                except RuntimeError as error:
                    if is_out_of_memory(error):
                        raise
                    first_line = str(error).partition("\n")[0]
                    match = re.search(r"derivative for '?([\w:]+)", first_line)
                    self._failed_op = match[1] if match else f"the gradient ({first_line})"
                    return None
                total_weight += weight
        if not product.isfinite().all():
            raise NotFinite("the Hessian is not finite; check that training did not diverge")
        if not self._is_hessian_checked:
            self._check_hessian()
            self._is_hessian_checked = True
        return product.div_(total_weight)

    def _check_hessian(self) -> None:
        """Raise RuntimeError if the second derivative is not the derivative of the gradient."""
        # Try the first two batches in float64 and in the model's dtype, until one is conclusive.
        attempts = itertools.product(
            self.batches[:2], dict.fromkeys((torch.float64, self.center.dtype))
        )
        errors = (self._hessian_error(batch, dtype) for batch, dtype in attempts)
        error = next((error for error in errors if error is not None), None)
        if error is None:
            warnings.warn(
                "finite differences could not check the Hessian of this model; it is wrong if the "
                "model uses detach() or a custom autograd.Function without a second derivative",
                UncheckedHessianWarning,
                stacklevel=2,
            )
        elif error > CHECK_TOLERANCE:
            raise RuntimeError(
                f"autograd's Hessian differs from finite differences of the gradient by {error:.0%}"
                "; the usual causes are detach(), straight-through estimators, and custom "
                "autograd.Functions or fused operators with a wrong second derivative"
            )

    def _hessian_error(self, batch: Batch, dtype: torch.dtype) -> float | None:
        """Return autograd's relative error on part of a batch, or None if it is unmeasurable."""
        batch = first_samples(to_device(batch, str(self.center.device)))
        # Return None if the model does not support float64, a smaller batch or other parameters.
        with (
            suppress(RuntimeError, TypeError, ValueError, IndexError),
            sdpa_kernel(SDPBackend.MATH),
            TwiceDifferentiable(),
        ):
            batch_loss = BatchLoss(self.model, self.loss_function, batch, dtype, self._penalty)
            loss = partial(self._seeded_loss, batch_loss, self._seed)
            return hessian_error(loss, self.center.to(dtype))
        return None

    def differentiate(self, scalar: Tensor, *, create_graph: bool = False) -> Tensor:
        """Return the (d,) gradient of `scalar` without changing any `.grad`."""
        parts = torch.autograd.grad(
            scalar, [*self.parameters.values()], create_graph=create_graph, materialize_grads=True
        )
        if create_graph:  # The next backward pass then gives each part its own storage.
            parts = [part * 1 for part in parts]
        return torch.cat([part.reshape(-1) for part in parts])


@contextmanager
def objective(
    model: nn.Module, loss_function: LossFunction, batches: Batches, seed: int = 0
) -> Generator[Objective]:
    """Yield the model's objective with torch seeded, then restore the model and random state.

    Inside the `with` block, parameters and buffers use temporary storage, so their original
    values are never overwritten.
    """
    require_at_least(0, seed=seed)
    # Hash the seed, because directions drawn with the seed that initialized the model would
    # correlate with its weights.
    seed = zlib.crc32(f"analysis {seed}".encode())
    with ExitStack() as stack:

        def override(owner: object, name: str, value: object) -> None:
            stack.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)

        stack.enter_context(seeded_generators(seed, accelerators_of(model)))
        stack.enter_context(outside_callers_modes())
        stack.enter_context(without_tf32(on_cuda=any(p.is_cuda for p in model.parameters())))
        for parameter in model.parameters():
            override(parameter, "data", parameter.data)  # Restore it on exit.
        for buffer in model.buffers():
            override(buffer, "data", buffer.data.clone())
        for module in model.modules():
            override(module, "training", False)
            if isinstance(module, nn.Embedding | nn.EmbeddingBag):
                override(module, "sparse", False)
            if isinstance(module, nn.RNNBase):
                # cuDNN's recurrent kernels cannot be differentiated in eval mode.
                override(torch.backends.cudnn, "enabled", False)
        yield Objective(model, loss_function, batches)


def accelerators_of(model: nn.Module) -> set[torch.device]:
    return {parameter.device for parameter in model.parameters() if not parameter.is_cpu}


@contextmanager
def seeded_generators(seed: int, accelerators: Iterable[torch.device]) -> Generator[None]:
    """Seed the generators of the CPU and of these devices, and restore them afterwards."""
    with torch.random.fork_rng(devices=[]), ExitStack() as stack:
        torch.default_generator.manual_seed(seed)
        for device in accelerators:
            stack.enter_context(fork_generators(device))
            if device.type == "cuda":
                torch.cuda.default_generators[device.index].manual_seed(seed)
            else:
                torch.get_device_module(device).manual_seed(seed)
        yield


def require_positive(name: str, *values: float) -> None:
    if not values:
        raise ValueError(f"{name} is empty; pass at least one value")
    for value in values:
        if not 0 < value < math.inf:
            raise ValueError(f"{name} must be positive and finite, not {value}")
