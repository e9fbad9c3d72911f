"""An optimizer wrapper that delays gradients."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from numbers import Integral
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from .wrapper import Wrapper

Delay = Callable[[int, random.Random], int]
"""A function `delay(k, rng)` that returns the delay in steps of gradient k, counted from 0."""


@dataclass(frozen=True, kw_only=True)
class NormalDelay:
    """A normally distributed delay, rounded and clamped at zero.

    For N workers with normally distributed step times, the delay is approximately normal with mean
    N - 1.

    Args:
        mean: Mean delay in steps.
        std: Standard deviation in steps.
    """

    mean: float
    std: float

    def __post_init__(self) -> None:
        if not (self.mean >= 0 and self.std >= 0):
            raise ValueError(
                f"NormalDelay: mean {self.mean:g} and std {self.std:g} must not be negative"
            )

    def __call__(self, step: int, rng: random.Random) -> int:
        return max(0, round(rng.gauss(self.mean, self.std)))


@dataclass(frozen=True, kw_only=True, eq=False)
class _Waiting:
    due: int
    """The first step at which the gradients may be applied."""
    gradients: list[Tensor | None]
    """One gradient per parameter, in the order of the parameter groups."""


class Delayed(Wrapper):
    """Simulate staleness in one process by applying each gradient after a delay.

    At step k = 0, 1, ..., the current gradient g_k is queued with a delay of d_k steps. The wrapped
    optimizer then takes one step for each due gradient at the front of the queue. The queue is
    first in, first out, so a due gradient waits for earlier ones. With a constant delay d, the
    first d steps do not change the parameters, and step k applies g_{k-d}. A delay of 0 is bitwise
    identical to the wrapped optimizer.

    Momentum, weight decay and the learning rate take their values when the gradient is applied.
    Call `flush()` to apply the gradients left after training. `state_dict` includes the queue.

    A closure is called once at the current parameters, and its gradient is queued. It is not passed
    to the wrapped optimizer, so optimizers that require a closure, such as LBFGS, are unsupported.

        optimizer = Delayed(torch.optim.SGD(model.parameters(), lr=0.01), delay=8)

    Args:
        optimizer: The optimizer to wrap. Do not call its `step` directly.
        delay: Delay in steps, or a function of the step index and a `random.Random`, such as
            `NormalDelay(mean=31, std=5)`.
        seed: Seed for random delays.

    Reference: Jain, Srinivasan and Barekatain, "Analysis of the delayed gradients problem in
    asynchronous SGD", ICLR workshop 2018.
    """

    def __init__(self, optimizer: Optimizer, delay: int | Delay, *, seed: int = 0) -> None:
        if not isinstance(optimizer, Optimizer):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise ValueError(
                "Delayed wraps an optimizer: Delayed(torch.optim.SGD(parameters, lr=0.1), delay=8)"
            )
        self.optimizer = optimizer
        self._delay = delay if callable(delay) else _require_steps(delay)
        self._rng = random.Random(int(seed) if isinstance(seed, Integral) else seed)
        self._queue: deque[_Waiting] = deque()
        self._steps = 0
        self.defaults = optimizer.defaults
        super().__init__()

    # Forward `param_groups` and `state`, because loading a state dict replaces both objects.
    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return self.optimizer.param_groups

    @param_groups.setter
    def param_groups(self, groups: list[dict[str, Any]]) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self.optimizer.param_groups = groups

    @property
    def state(self) -> Any:
        return self.optimizer.state

    @state.setter
    def state(self, state: Any) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self.optimizer.state = state

    @property
    def pending(self) -> int:
        """The number of queued gradients."""
        return len(self._queue)

    @property
    def latest_delay(self) -> int:
        """The delay in steps of the most recent gradient, including its wait for earlier ones."""
        # The most recent gradient was queued at step `_steps - 1`.
        return max((waiting.due - self._steps + 1 for waiting in self._queue), default=0)

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Queue the current gradients and apply those that are due.

        Returns:
            The return value of the closure, if given.

        Raises:
            ValueError: If the delay is not a valid number of steps.
        """
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        delay = self._delay
        steps_late = (
            delay if isinstance(delay, int) else _require_steps(delay(self._steps, self._rng))
        )
        if steps_late == 0 and not self._queue:
            self._step_wrapped()
        else:
            # Clone, because the next backward pass may reuse the memory of `.grad`.
            gradients = [None if p.grad is None else p.grad.clone() for p in self._parameters()]
            self._queue.append(_Waiting(due=self._steps + steps_late, gradients=gradients))
            while self._queue and self._queue[0].due <= self._steps:
                self._apply(self._queue.popleft())
        self._steps += 1
        return loss

    def flush(self) -> int:
        """Apply all queued gradients, oldest first, and return their count."""
        count = len(self._queue)
        while self._queue:
            self._apply(self._queue.popleft())
        return count

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.optimizer.zero_grad(set_to_none)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        self.optimizer.add_param_group(param_group)

    def _save(self) -> dict[str, Any]:
        return {
            **self.optimizer.state_dict(),
            "delayed": {
                "steps": self._steps,
                "random": self._rng.getstate(),
                "due": [waiting.due for waiting in self._queue],
                "gradients": [waiting.gradients for waiting in self._queue],
            },
        }

    def _load(self, state_dict: Mapping[str, Any]) -> None:
        if "delayed" not in state_dict:
            raise ValueError(
                "state_dict was not saved by Delayed; it may belong to the wrapped optimizer"
            )
        saved = state_dict["delayed"]
        self.optimizer.load_state_dict({k: v for k, v in state_dict.items() if k != "delayed"})
        self._steps = saved["steps"]
        self._rng.setstate(saved["random"])
        self._queue = deque(
            _Waiting(due=due, gradients=self._copy_like_parameters(gradients))
            for due, gradients in zip(saved["due"], saved["gradients"], strict=True)
        )

    def _parameters(self) -> list[Tensor]:
        return [p for group in self.param_groups for p in group["params"]]

    def _copy_like_parameters(self, gradients: Sequence[Tensor | None]) -> list[Tensor | None]:
        """Copy each gradient to the device and dtype of its parameter."""
        return [
            None if g is None else g.to(p.device, p.dtype, copy=True)
            for g, p in zip(gradients, self._parameters(), strict=False)
        ]

    def __getstate__(self) -> dict[str, Any]:
        # `tensors.flat_optimizer` may replace `_step_wrapped` with a faster function that is bound
        # to the wrapped optimizer. Omit it, so that a copy does not step the original.
        return {
            key: value for key, value in super().__getstate__().items() if key != "_step_wrapped"
        }

    def _step_wrapped(self) -> object:
        return self.optimizer.step()

    def _apply(self, waiting: _Waiting) -> None:
        """Step the wrapped optimizer with queued gradients, then restore `.grad`."""
        parameters = self._parameters()
        current = [p.grad for p in parameters]
        # Parameters that were added after the gradients were queued get None.
        for parameter, gradient in zip_longest(parameters, waiting.gradients):
            parameter.grad = gradient
        try:
            self._step_wrapped()
        finally:
            for parameter, gradient in zip(parameters, current, strict=True):
                parameter.grad = gradient


def _require_steps(delay: Any) -> int:
    """Return a Python or NumPy integer of at least 0 as an int."""
    if not isinstance(delay, Integral) or delay < 0:
        raise ValueError(
            f"Delayed: delay is {delay!r:.200}; it must be a number of steps, at least 0"
        )
    return int(delay)
