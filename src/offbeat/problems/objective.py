"""A problem without data: a function of one tensor, with noisy gradients."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from offbeat.problems.optimum import as_finite_tensor, optimum_argument
from offbeat.problems.problem import Data, Problem
from offbeat.problems.samples import Split
from offbeat.util.fields import have_equal_fields
from offbeat.util.numeric import convert_numbers


@dataclass(frozen=True, kw_only=True)
class Objective(Problem):
    """Minimizes a function of one tensor, from gradients with Gaussian noise.

    Every worker has the same function. Each gradient counts as one sample and one epoch.
    Evaluations are free of noise. The model's only parameter is named `x`.

    Args:
        function: maps a tensor like `start` to a scalar tensor, with differentiable operations.
        start: the initial point, of any shape. Training uses its dtype.
        noise: the standard deviation of the noise in each coordinate of a gradient.
        optimum: a minimizer, if known. Runs then record `suboptimality`, f(x) - f(optimum).
        batch_size: always 1.

    Raises:
        ValueError: if an argument is out of range or has an unsupported type or shape.
    """

    function: Callable[[Tensor], Tensor]
    start: Tensor | NDArray[Any]
    noise: float = 0.1
    optimum: Tensor | NDArray[Any] | None = None
    batch_size: int = 1

    __eq__ = have_equal_fields

    def __post_init__(self) -> None:
        convert_numbers(self)
        if self.batch_size != 1:
            raise ValueError(
                f"batch_size is {self.batch_size!s:.200}, but a gradient of an Objective is one "
                "sample; for the effect of a batch, divide noise by the square root of its size"
            )
        if not 0 <= self.noise < math.inf:
            raise ValueError(f"noise must be finite and not negative, not {self.noise}")
        if not callable(self.function):
            raise ValueError(f"function must be callable, got {type(self.function).__name__}")
        object.__setattr__(self, "start", start := as_finite_tensor("start", self.start))
        if not (start.is_floating_point() and start.numel()):
            raise ValueError(
                f"start must have floating-point values, got {start.numel()} of type {start.dtype}"
            )
        if optimum_argument(self) is not None:
            optimum = as_finite_tensor("optimum", self.optimum)
            if optimum.shape not in (start.shape, (start.numel(),)):
                raise ValueError(
                    f"optimum has shape {tuple(optimum.shape)}; it must be the minimizing point, "
                    f"with the shape of start, {tuple(start.shape)}"
                )
            object.__setattr__(self, "optimum", optimum)

    def model(self) -> nn.Module:
        return _Point(self)

    def data(self) -> Data:
        placeholder = Split(torch.zeros(1, 1), torch.zeros(1))
        return Data(train=placeholder, validation=placeholder, test=placeholder)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs


class _Point(nn.Module):
    """A model that ignores its inputs, and returns the function's value at its parameter."""

    takes_noise = False
    """Whether the inputs are the noise; see `take_noise_as_input`."""

    def __init__(self, problem: Objective) -> None:
        super().__init__()
        self.problem = problem
        self.x = nn.Parameter(torch.as_tensor(problem.start).detach().contiguous().clone())

    def forward(self, inputs: Tensor) -> Tensor:
        x, noise = self.x, self.problem.noise
        value = self.problem.function(x)
        needs_gradient = torch.is_grad_enabled() and x.requires_grad
        if needs_gradient and not getattr(value, "requires_grad", False):
            raise ValueError("function has no gradient; compute it with PyTorch operations")
        if self.training and noise:
            drawn = inputs if self.takes_noise else self.draw_noise()
            # This term is zero, and its gradient is the noise.
            value = value + ((x - x.detach()) * drawn).sum()
        return value

    def draw_noise(self) -> Tensor:
        return torch.empty_like(self.x).normal_(std=self.problem.noise)


def take_noise_as_input(module: nn.Module) -> Callable[[], Tensor] | None:
    """Make the model of a noisy `Objective` read its noise from its inputs, as `vmap` needs.

    Returns a function that draws the noise of one gradient, or None for any other model. The
    problem's own inputs are zeros, so they add no noise.
    """
    if type(module) is not _Point or type(module.problem).data is not Objective.data:
        return None
    module.takes_noise = True
    return module.draw_noise if module.problem.noise else None
