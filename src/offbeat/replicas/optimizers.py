"""Inner optimizers that update a stacked vector with different settings for each replica.

The vector holds several copies of the model, or *replicas* (see `Stack`). For plain SGD, Adam and
AdamW, `Batched` applies PyTorch's update rule with each hyperparameter as a vector that has one
value per coordinate. Any other optimizer, and any with a random delay, runs once per replica, in
`SeparateOptimizers`.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD, Adam, AdamW

from ..encoding import decode, encode
from ..experiments.experiment import Experiment
from ..optim.delayed import Delayed
from ..tensors.fast_paths import has_unmodified_step, is_user_factory
from ..tensors.flat_optimizer import OptimizerFactory, ParameterOptimizer
from ..tensors.mixed_precision import MixedPrecisionOptimizer
from ..tensors.optimizer_state import OptimizerState
from ..tensors.parameters import Layout
from ..training.optimizers import Attributes, make_optimizer
from ..util.labels import optimizer_class
from .stack import Stack


class ReplicaOptimizer(ABC):
    """The part of `ParameterOptimizer` that simulated nodes and methods use."""

    def __init__(self, parameters: Tensor) -> None:
        self._parameters = parameters
        self._scale = 1.0

    def scale(self, scale: float) -> None:
        """Set the factor by which the schedule multiplies the learning rates."""
        self._scale = scale

    def step(self, gradient: Tensor, scale: float = 1.0) -> None:
        self._scale = scale
        self._update(gradient)

    @property
    @abstractmethod
    def delay(self) -> int:
        """The number of steps by which the gradient of the latest step is applied late."""

    @property
    def lr(self) -> float:
        """The largest learning rate, as with several parameter groups."""
        return self.rates.max().item()

    @property
    @abstractmethod
    def rates(self) -> Tensor:
        """The current learning rate of each coordinate."""

    @property
    @abstractmethod
    def step_scales_with_gradient(self) -> bool:
        """Whether the step is proportional to the gradient's magnitude, as with SGD."""

    @abstractmethod
    def reset(self) -> None: ...

    @abstractmethod
    def _update(self, gradient: Tensor) -> None: ...


Factory = Callable[[Tensor], ReplicaOptimizer]
"""Creates the optimizer for a node's stacked parameters."""


class Settings:
    """The replicas' hyperparameters by coordinate, shared by all nodes with the same layout."""

    def __init__(self, groups: Sequence[Mapping[str, Any]], stack: Stack, like: Tensor) -> None:
        def unless_zero(values: list[float]) -> Tensor | None:
            return stack.spread(values, like) if any(values) else None

        self.common = groups[0]
        """The first replica's parameter group, for the settings in which replicas do not differ."""
        self.lr = stack.spread([float(group["lr"]) for group in groups], like)
        self.weight_decay = unless_zero([group["weight_decay"] for group in groups])
        self.momentum = unless_zero([group.get("momentum", 0) for group in groups])
        # SGD ignores dampening where the momentum is zero.
        self.dampening = unless_zero([g["dampening"] if g.get("momentum") else 0 for g in groups])


class Batched(ReplicaOptimizer):
    """Updates all replicas with the same few tensor operations.

    Args:
        delay: the number of steps for which each gradient waits, as in `Delayed`.
        separate: creates the equivalent `SeparateOptimizers`, for a checkpoint that holds those.
    """

    def __init__(
        self, settings: Settings, delay: int, separate: Factory, parameters: Tensor
    ) -> None:
        super().__init__(parameters)
        self._settings = settings
        self._delay = delay
        self._separate = separate
        self._queue = deque[Tensor]()
        """The stacked gradients that are not yet due. `reset` keeps them."""
        self._buffers: list[Tensor] = []
        """Empty before the first step; then SGD's velocity, if any, or Adam's two moments."""
        self._steps = 0

    def step(self, gradient: Tensor, scale: float = 1.0) -> None:
        self._scale = scale
        # Clone a gradient that has to wait, because the caller may reuse its memory.
        self._queue.append(gradient.clone() if self._delay else gradient)
        if len(self._queue) > self._delay:
            self._update(self._queue.popleft())

    @property
    def delay(self) -> int:
        return self._delay

    @property
    def rates(self) -> Tensor:
        return self._settings.lr * self._scale

    @property
    def step_scales_with_gradient(self) -> bool:
        return isinstance(self, BatchedSGD) and not self._delay  # As in a single run.

    def reset(self) -> None:
        self._buffers, self._steps = [], 0


class BatchedSGD(Batched):
    def _update(self, gradient: Tensor) -> None:
        x, settings = self._parameters, self._settings
        if settings.weight_decay is not None:
            gradient = gradient.addcmul(settings.weight_decay, x)
        if settings.momentum is not None:
            if self._buffers:
                (velocity,) = self._buffers
                torch.addcmul(gradient, settings.momentum, velocity, out=velocity)
                if settings.dampening is not None:
                    velocity.addcmul_(settings.dampening, gradient, value=-1)
            else:
                velocity = gradient.clone()
                self._buffers = [velocity]
            nesterov = settings.common["nesterov"]
            gradient = gradient.addcmul(settings.momentum, velocity) if nesterov else velocity
        x.addcmul_(settings.lr, gradient, value=-self._scale)


class BatchedAdam(Batched):
    def _update(self, gradient: Tensor) -> None:
        x, settings, common = self._parameters, self._settings, self._settings.common
        if settings.weight_decay is not None:
            if common["decoupled_weight_decay"]:
                x.addcmul_(settings.lr, settings.weight_decay * x, value=-self._scale)
            else:
                gradient = gradient.addcmul(settings.weight_decay, x)
        mean, square = self._buffers = self._buffers or [torch.zeros_like(x), torch.zeros_like(x)]
        beta1, beta2 = map(float, common["betas"])
        self._steps += 1
        mean.lerp_(gradient, 1 - beta1)
        square.mul_(beta2).addcmul_(gradient, gradient, value=1 - beta2)
        correction1, correction2 = 1 - beta1**self._steps, math.sqrt(1 - beta2**self._steps)
        # This is Adam's step, with both bias corrections moved into scalar factors.
        root = square.sqrt().add_(common["eps"] * correction2)
        direction = torch.div(mean, root, out=root)
        x.addcmul_(settings.lr, direction, value=-self._scale * correction2 / correction1)


class SeparateOptimizers(ReplicaOptimizer):
    """Steps one ordinary optimizer per replica, so that norms, as in LARS, never span replicas.

    A replica's coordinates are not contiguous in the stacked vector. The optimizers therefore work
    on `_rows`, a copy of shape (R, d), which each step refreshes and then copies back.
    """

    def __init__(
        self,
        factories: Sequence[OptimizerFactory],
        stack: Stack,
        running: Sequence[int],
        parameters: Tensor,
        *,
        isolate: bool,
    ) -> None:
        super().__init__(parameters)
        self._kind = (
            partial(MixedPrecisionOptimizer, isolate=True) if isolate else ParameterOptimizer
        )
        self._factories = factories
        self._stack = stack
        self._running = running

    @cached_property
    def _rows(self) -> Tensor:
        return self._stack.rows(self._parameters)

    @cached_property
    def _optimizers(self) -> list[ParameterOptimizer]:
        pairs = zip(self._rows, self._factories, strict=True)
        return [self._kind(row, self._stack.single, factory) for row, factory in pairs]

    @property
    def rates(self) -> Tensor:
        rates = torch.empty_like(self._rows)
        for replica, optimizer in enumerate(self._optimizers):
            optimizer.scale(self._scale)
            rates[replica] = optimizer.rates
        return self._stack.vector(rates)

    @property
    def delay(self) -> int:
        return self._optimizers[self._running[0]].delay if self._running else 0

    @property
    def step_scales_with_gradient(self) -> bool:
        return self._optimizers[0].step_scales_with_gradient

    def reset(self) -> None:
        for optimizer in self._optimizers:
            optimizer.reset()

    def _update(self, gradient: Tensor) -> None:
        self._rows.copy_(self._stack.rows(self._parameters))
        gradients = self._stack.rows(gradient).unbind()
        for replica in self._running:
            self._optimizers[replica].step(gradients[replica], self._scale)
        self._parameters.copy_(self._stack.vector(self._rows))


_BATCHED: dict[type, type[Batched]] = {SGD: BatchedSGD, Adam: BatchedAdam, AdamW: BatchedAdam}


def optimizer_factory(
    experiments: Sequence[Experiment],
    model: Layout,
    stack: Stack,
    like: Tensor,
    running: Sequence[int],
    attributes: Attributes,
) -> Factory:
    """Return a function that creates the optimizer for a node's stacked parameters.

    Args:
        model: the layout of one whole model.
        stack: the layout of the node, which may be a server's shard.
        like: supplies the dtype and device.
        running: the replicas that have not ended. The caller updates it in place.
        attributes: those of the model's parameters.
    """
    factories = [
        partial(make_optimizer, each, model, attributes=attributes) for each in experiments
    ]
    kind = optimizer_class(experiments[0].optimizer)
    separate = partial(SeparateOptimizers, factories, stack, running, isolate=is_user_factory(kind))
    if kind in _BATCHED and not experiments[0].delay_std:
        # Build each optimizer on one scalar, so that PyTorch validates its settings and fills in
        # the defaults.
        scalar = Layout(("x",), ((1,),))
        probes = [ParameterOptimizer(like.new_zeros(1), scalar, make).inner for make in factories]
        probes = [probe.optimizer if isinstance(probe, Delayed) else probe for probe in probes]
        groups = [probe.param_groups[0] for probe in probes]
        first = groups[0]
        # The batched rules apply only to an unmodified optimizer, with equal betas in all replicas.
        if (
            type(probes[0]) is kind
            and has_unmodified_step(probes[0])
            and not (first["maximize"] or first.get("amsgrad"))
            and all(group.get("betas") == first.get("betas") for group in groups)
        ):
            settings = Settings(groups, stack, like)
            return partial(_BATCHED[kind], settings, experiments[0].delay, separate)
    return separate


def save_optimizer(optimizer: ReplicaOptimizer) -> bytes:
    if isinstance(optimizer, Batched):
        return encode((optimizer._scale, (optimizer._buffers, optimizer._steps, *optimizer._queue)))
    assert isinstance(optimizer, SeparateOptimizers)
    optimizers = vars(optimizer).get("_optimizers", ())  # They are created on first use.
    return encode((optimizer._scale, [OptimizerState.of(single) for single in optimizers]))


def load_optimizer(optimizer: ReplicaOptimizer, data: bytes) -> ReplicaOptimizer:
    """Return the saved optimizer, which is `optimizer` unless another kind was saved."""
    scale, saved = decode(data, device=optimizer._parameters.device)
    if isinstance(optimizer, Batched) and isinstance(saved, list):  # Separate ones were saved.
        optimizer = optimizer._separate(optimizer._parameters)
    optimizer.scale(scale)
    if isinstance(optimizer, Batched):
        optimizer._buffers, optimizer._steps, *waiting = saved
        optimizer._queue = deque(waiting)
    elif isinstance(optimizer, SeparateOptimizers) and saved:
        for state, single in zip(saved, optimizer._optimizers, strict=True):
            state.restore(single)
    return optimizer
