"""Run a method in the simulator without training: a tiny model with a constant gradient.

The simulator takes message sizes and compute times from the cluster's description of the real
model. The planner therefore gets the timing of a large job without its computation.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn

from ..cluster import Cluster
from ..core.method import Method
from ..core.node import Node
from ..core.suspensions import GradientRequest
from ..experiments.experiment import Budget, Experiment
from ..problems.problem import Data, Problem, Split
from ..simulator.gradients import Gradients
from ..simulator.simulation import Simulation
from ..tensors.flat_optimizer import ParameterOptimizer
from ..tensors.parameters import Dense, as_flat_tensor
from ..training.experiment_setup import ExperimentSetup
from ..training.gradient_backends import PendingGradient
from ..util.errors import RunError

_LR = 1e-3


def settings_of(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each field of a method, including nested ones."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        for field in dataclasses.fields(value):
            yield field.name, getattr(value, field.name)
            yield from settings_of(getattr(value, field.name))
    elif isinstance(value, Mapping):
        yield from value.items()


def assumed_states(method: Method) -> list[str]:
    """Return the names of the optimizer states that a dry run pretends to have.

    They are Adam's, unless the method's `state_steps` setting asks to average other states.
    """
    adam = ["exp_avg", "exp_avg_sq"]
    configured = [
        name for key, steps in settings_of(method) if key == "state_steps" for name in steps or ()
    ]
    return adam if set(configured) <= set(adam) else configured


def largest_setting(method: Method, *names: str) -> int:
    """Return the largest integer setting with one of these names, or 0.

    Without `names`, every integer setting counts except `k` and `block`, which are sizes for
    compression and cannot be periods.
    """
    settings = ((k, v) for k, v in settings_of(method) if k not in ("k", "block"))
    values = (v for k, v in settings if isinstance(v, int) and (k in names or not names))
    return max(values, default=0)


@dataclass(frozen=True, kw_only=True)
class Placeholder(Problem):
    """Square layers of equal size, which stand in for the model that the cluster describes."""

    layers: int
    width: int
    samples: int
    batch_size: int = 1

    def model(self) -> nn.Module:
        width = self.width
        return nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(self.layers)))

    def data(self) -> Data:
        zeros = torch.zeros(self.samples, self.width)
        split = Split(zeros, zeros)
        return Data(split, split, split)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.mse_loss(outputs, targets)


class _ConstantGradients(Gradients):
    """Returns one fixed gradient, after the compute time of all the steps that it represents.

    The simulation calls `ask` when a worker starts a gradient, and `take` when that time is over.
    """

    def __init__(
        self, setup: ExperimentSetup, weights: Sequence[int], optimizer_seconds: float
    ) -> None:
        super().__init__(setup)
        self._weights = weights
        generator = torch.Generator().manual_seed(0)
        self._gradient = torch.randn(setup.layout.size, generator=generator)
        self._optimizer_seconds = optimizer_seconds

    def ask(self, rank: int, request: GradientRequest, *, is_stable: bool = False) -> float:
        """Return the seconds that the gradient takes, with the optimizer steps inside it."""
        steps = self._weights[request.step % len(self._weights)]
        seconds = sum(islice(self._compute_times[rank], steps))
        return seconds + (steps - 1) * self._optimizer_seconds

    def take(self, request: GradientRequest) -> PendingGradient:
        """Return the fixed gradient as a computation that has already finished."""
        job = PendingGradient(self._gradient, self._gradient, 0)  # Nothing reads these inputs.
        job.vector, job.loss, job.known_finite = self._gradient.clone(), 0.0, True
        return job


class _PlainSGD(ParameterOptimizer):
    """Stateless SGD. Creating a torch optimizer per node would take a third of a short run."""

    state_names: Sequence[str] = ()
    """The names of placeholder optimizer states, for methods that communicate them."""

    def states_by_name(self) -> dict[str, dict[str, Any]]:
        zeros = self._layout.views(torch.zeros_like(self._vector))
        pairs = zip(self._layout.names, zeros, strict=True)
        return {name: dict.fromkeys(self.state_names, tensor) for name, tensor in pairs}

    def copy_for(self, parameters: Tensor) -> _PlainSGD:
        """Return an optimizer for other parameters with the same layout."""
        other = copy.copy(self)
        other._vector = parameters
        return other

    def step(self, gradient: Dense, scale: float = 1.0) -> None:
        self._vector.sub_(as_flat_tensor(gradient), alpha=scale * _LR)


class DryRun(Simulation):
    """A simulation that measures timing without training.

    Args:
        gradients: The budget, in gradients per worker.
        weights: The number of local steps that each gradient represents, as a repeating pattern.
        width: The width of the placeholder's layers.
    """

    may_share_model = False

    def __init__(
        self,
        method: Method,
        cluster: Cluster,
        gradients: int,
        *,
        weights: Sequence[int] = (1,),
        seed: int = 0,
        width: int = 20,
    ) -> None:
        layers = max(4, method.server_count, largest_setting(method, "fragments"))
        super().__init__(
            Experiment(
                method=method,
                problem=Placeholder(layers=layers, width=width, samples=cluster.workers),
                cluster=cluster,
                optimizer=functools.partial(torch.optim.SGD, lr=_LR),
                budget=Budget(samples=gradients * cluster.workers, counts="begun"),
                seed=seed,
                evaluate_every=1 << 62,  # Never.
                evaluator="serial",
            )
        )
        size_ratio = 1.0 if self.costs is None else self.costs.model.cost_scale
        self.optimizer_seconds: float = cluster.optimizer_seconds * size_ratio
        self.gradients = _ConstantGradients(self.setup, weights, self.optimizer_seconds)
        setup = self.setup
        self._optimizer = _PlainSGD(setup.initial.clone(), setup.layout, setup.make_optimizer)
        self._optimizer.state_names = assumed_states(method)

    def _place(self, rank: int, start: Tensor) -> Node:
        """Create a node, and give it the cheap optimizer if it is a worker."""
        node = super()._place(rank, start)
        if not node.is_server:
            node.take_optimizer(self._optimizer.copy_for(node.parameters))
        return node

    def complete(self) -> None:
        """Run to the end, and raise the error or interrupt that `run` would only record."""
        run = self.run()
        if run.stop == "interrupted":
            raise KeyboardInterrupt
        if run.error is not None:
            raise RunError(run.error)

    def _evaluate(self, *, final: bool = False) -> None:
        """Skip evaluation, since nothing is trained."""
