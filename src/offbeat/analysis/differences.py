"""Finite differences of the gradient, to check autograd's second derivative or to replace it.

A step that crosses a kink, such as ReLU's, makes the gradient jump. The forward and backward
differences then disagree, so such a step neither confirms nor contradicts autograd. In float64,
steps can be short enough to avoid the kinks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ..problems.batch import Batch, call_model
from ..problems.supervised import Penalty
from ..tensors.mixed_precision import cast_nested

CHECK_TOLERANCE = 5e-3
"""The relative error up to which a Hessian-vector product agrees with the differences."""
STEPS = {torch.float64: (1e-7, 1e-8, 1e-6, 1e-9, 1e-4, 1e-3), torch.float32: (1e-3, 3e-4, 1e-4)}
"""The steps that `hessian_error` tries in order, relative to the parameters' root mean square."""
CHECK_SAMPLES = 32
PRODUCT_STEPS = (1e-7, 1e-8, 1e-9, 1e-10)
"""The relative steps that `difference_product` tries in order."""
PRODUCT_TOLERANCE = 1e-4
"""The relative gap up to which the forward and backward differences give the same product."""


def hessian_error(loss: Callable[[Tensor], Tensor], center: Tensor) -> float | None:
    """Return the relative error of one Hessian-vector product, or None if it cannot be measured.

    Autograd's product is compared with central differences at each step size. One step that agrees
    confirms it. It counts as wrong only if two steps disagree by far more than their uncertainty.
    """
    generator = torch.Generator().manual_seed(0)
    scale = _root_mean_square(center)

    def random_direction() -> Tensor:
        return scale * torch.randn(len(center), generator=generator).to(center)

    def gradient(point: Tensor, *, create_graph: bool = False) -> Tensor:
        return torch.autograd.grad(
            loss(point), point, create_graph=create_graph, materialize_grads=True
        )[0]

    # Test a nearby point, because zero biases and inputs put `center` exactly on many kinks.
    point, direction = (center + 1e-3 * random_direction()).requires_grad_(), random_direction()
    point_gradient, product = gradient(point, create_graph=True), torch.zeros_like(center)
    if point_gradient.requires_grad:  # Otherwise the gradient is constant.
        (product,) = torch.autograd.grad(point_gradient, point, direction, materialize_grads=True)
    point_gradient, errors = point_gradient.detach(), list[float]()
    for step in STEPS[center.dtype]:
        forward, backward = (
            (gradient((point.detach() + h * direction).requires_grad_()) - point_gradient) / h
            for h in (step, -step)
        )
        central = (forward + backward) / 2
        gap, size = float((product - central).norm()), float(max(product.norm(), central.norm()))
        if gap <= CHECK_TOLERANCE * size:
            return gap / (size or 1.0)
        rounding = torch.finfo(center.dtype).eps * float(point_gradient.norm()) / step
        uncertainty = float((forward - backward).norm()) + rounding
        if gap > 10 * uncertainty:
            errors.append(gap / size)
    return min(errors) if len(errors) > 1 else None


def difference_product(
    loss: Callable[[Tensor], Tensor], center: Tensor, vector: Tensor
) -> Tensor | None:
    """Return the Hessian-vector product in float64, or None if every step crosses a kink."""
    center, vector = center.double(), vector.double()

    def loss_and_gradient(step: float) -> tuple[float, Tensor]:
        point = center.add(vector, alpha=step).requires_grad_()
        value = loss(point)
        return value.item(), torch.autograd.grad(value, point, materialize_grads=True)[0]

    value, center_gradient = loss_and_gradient(0)
    rounding = 1e-13 * (float(center_gradient.norm()) + abs(value) / _root_mean_square(center))
    for relative_step in PRODUCT_STEPS:
        step = relative_step * _root_mean_square(center) / _root_mean_square(vector)
        ahead, behind = loss_and_gradient(step)[1], loss_and_gradient(-step)[1]
        change = ahead - behind
        # Accept the step if the gradient changes equally on both sides, so it crosses no kink.
        asymmetry = (ahead + behind - 2 * center_gradient).norm()
        if asymmetry <= PRODUCT_TOLERANCE * change.norm() + rounding:
            return change / (2 * step)
    return None


def _root_mean_square(vector: Tensor) -> float:
    return float(vector.square().mean().sqrt()) or 1.0


def first_samples(batch: Batch) -> Batch:
    """Return the first `CHECK_SAMPLES` samples of a batch, or all of it if it cannot be sliced."""
    inputs, targets = batch
    if all(isinstance(x, Tensor) and x.ndim for x in batch) and len(inputs) == len(targets):
        return inputs[:CHECK_SAMPLES], targets[:CHECK_SAMPLES]
    return batch


class BatchLoss(nn.Module):
    """The loss of a batch as a function of named parameters, in a given dtype. Call `at`."""

    def __init__(
        self,
        model: nn.Module,
        loss: Callable[[Any, Any], Tensor],
        batch: Batch,
        dtype: torch.dtype,
        penalty: Penalty | None = None,
    ) -> None:
        super().__init__()
        self.model, self.loss, self.dtype = model, loss, dtype
        self.penalty = penalty
        self.mode = _DtypePromotion(dtype)
        self.batch = cast_nested(batch, torch.float32, dtype)

    def forward(self) -> Tensor:
        loss = self.loss(call_model(self.model, self.batch[0]), self.batch[1]).sum()
        return loss if self.penalty is None else loss + self.penalty(self.model)

    def at(self, parameters: dict[str, Tensor]) -> Tensor:
        """Return the loss with these parameters, leaving the model unchanged."""
        # A product gives each its own storage, in backward passes too; see `with_own_storage`.
        overrides = {f"model.{name}": tensor * 1 for name, tensor in parameters.items()}
        model_tensors = dict((*self.named_parameters(), *self.named_buffers()))
        with self.mode:
            model_tensors = cast_nested(model_tensors, torch.float32, self.dtype)
            return torch.func.functional_call(self, model_tensors | overrides)


class TwiceDifferentiable(TorchFunctionMode):
    """Replaces operators whose second derivative is wrong or missing.

    That of fused weight norm treats the norm as constant, and max pooling on MPS has none.
    """

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__name__", None) == "_weight_norm":
            func = _weight_norm
        elif func is F.max_pool2d and not args[0].is_cpu:
            return F.max_pool2d_with_indices(*args, **(kwargs or {}))[0]
        return func(*args, **(kwargs or {}))


def _weight_norm(v: Tensor, g: Tensor, dim: int = 0) -> Tensor:
    return v * (g / torch.norm_except_dim(v, 2, dim))


class _DtypePromotion(TorchFunctionMode):
    """Converts float32 tensors from outside the model, such as class weights, where needed."""

    def __init__(self, dtype: torch.dtype) -> None:
        super().__init__()
        self._dtype = dtype
        self.has_rounded = False
        """Whether a value that depends on the parameters was cast to a narrower dtype."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        try:
            result = func(*args, **(kwargs or {}))
        except RuntimeError:  # The dtypes may be mixed, so convert them and retry.
            args, kwargs = cast_nested((args, kwargs or {}), torch.float32, self._dtype)
            result = func(*args, **kwargs)
        if isinstance(result, Tensor) and result.grad_fn is not None:
            self.has_rounded |= result.dtype.to_real().itemsize < self._dtype.itemsize
        return result
