"""Base class and helpers for layer-wise adaptive optimizers.

LARS and LAMB scale each tensor's update by a trust ratio, which relates the norm of the tensor to
the norm of its update. `Layerwise.step` batches the tensors, and a subclass updates each batch.
"""

# pyright: reportPrivateImportUsage=false
# torch does not declare its _foreach functions as exports, although its own optimizers use them.

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any, Literal, get_args

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

Adapt = Literal["matrices", "all", "none"]
"""Which tensors use the trust ratio and weight decay: those with ndim >= 2, all, or none."""

CHUNK_BYTES = 1 << 20
"""Bytes of parameters updated at a time on the CPU, so that they stay in cache between passes."""


class Layerwise(Optimizer, ABC):
    """Base class for optimizers whose update depends on per-tensor norms.

    Gradients are not modified. Every hyperparameter can be set per parameter group. Parameters
    of 16 bits are stepped in float32: their state is float32 and includes the rounding residual,
    so that updates below their resolution accumulate.
    """

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        self._validate_group({**self.defaults, **param_group})
        super().add_param_group(param_group)
        group = self.param_groups[-1]
        group |= {key: _to_python(value) for key, value in group.items() if key in self.defaults}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        # PyTorch would round the float32 state of 16-bit parameters to their dtype. Copy that state
        # in a last pre-hook, after any user hooks have edited it, and put it back afterwards.
        float32_states: dict[Tensor, dict[str, Tensor]] = {}

        def copy_float32_state(_: Optimizer, saved: dict[str, Any]) -> None:
            # A state dict refers to parameters by keys, in the order of the groups.
            keys = (key for group in saved["param_groups"] for key in group["params"])
            parameters = (p for group in self.param_groups for p in group["params"])
            for key, p in zip(keys, parameters, strict=False):
                if p.itemsize == 2 and (state := saved["state"].get(key)):
                    tensors = ((k, v) for k, v in state.items() if isinstance(v, Tensor))
                    float32_states[p] = {
                        k: v.to(p.device, torch.float32, copy=True) for k, v in tensors
                    }

        # Newer versions of PyTorch warn about that rounding unless it is requested.
        preserve_dtypes: Any = getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)
        with self.register_load_state_dict_pre_hook(copy_float32_state), preserve_dtypes(False):
            super().load_state_dict(state_dict)
        for parameter, state in float32_states.items():
            self.state[parameter].update(state)

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Perform a single optimization step.

        Args:
            closure: Computes the loss and gradients. Called once before the step.

        Returns:
            The return value of the closure, if given.
        """
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for group in self.param_groups:
            trained = [p for p in group["params"] if p.grad is not None]
            if any(p.grad.is_sparse for p in trained):
                raise RuntimeError(f"{type(self).__name__} needs dense gradients, not sparse ones")
            for adapts in (True, False):
                selected = [p for p in trained if _uses_trust_ratio(p, group["adapt"]) == adapts]
                for chunk in chunks(selected):
                    gradients = [p.grad for p in chunk if p.grad is not None]
                    update = self._update_with_trust_ratio if adapts else self._update_plain
                    if chunk[0].itemsize > 2:  # More than 16 bits.
                        update(chunk, gradients, group)
                    else:
                        with self._in_float32(chunk) as copies:
                            update(copies, [gradient.float() for gradient in gradients], group)
        return loss

    @contextmanager
    def _in_float32(self, parameters: list[Tensor]) -> Generator[list[Tensor]]:
        """Yield float32 copies that share the parameters' state, then round them back."""
        copies = [parameter.float() for parameter in parameters]
        for parameter, copy in zip(parameters, copies, strict=True):
            state = self.state[copy] = self.state[parameter]
            state |= {key: value.float() for key, value in state.items() if torch.is_tensor(value)}
            copy += state.get("residual", 0.0)
        try:
            yield copies
        finally:
            for parameter, copy in zip(parameters, copies, strict=True):
                state = self.state.pop(copy)
                parameter.copy_(copy)  # Round to 16 bits.
                state["residual"] = copy.sub_(parameter)  # The next step adds this back.

    @abstractmethod
    def _update_with_trust_ratio(
        self, parameters: list[Tensor], gradients: list[Tensor], group: Mapping[str, Any]
    ) -> None:
        """Update parameters that use weight decay and trust ratios."""

    @abstractmethod
    def _update_plain(
        self, parameters: list[Tensor], gradients: list[Tensor], group: Mapping[str, Any]
    ) -> None:
        """Update parameters without weight decay or trust ratios."""

    def _buffers(self, name: str, parameters: Iterable[Tensor]) -> list[Tensor]:
        """Return each parameter's state tensor called `name`, initialized to zeros."""
        buffers: list[Tensor] = []
        for parameter in parameters:
            state = self.state[parameter]
            if name not in state:
                state[name] = torch.zeros_like(parameter)
            buffers.append(state[name])
        return buffers

    def _validate_group(self, group: Mapping[str, Any]) -> None:
        """Raise ValueError if a hyperparameter of the group is invalid."""
        name = type(self).__name__
        for setting in ("lr", "weight_decay", "eps", "trust_coefficient"):
            if not group.get(setting, 0.0) >= 0:
                raise ValueError(f"{name}: {setting} is {group[setting]}; it must not be negative")
        for factor in (group.get("momentum", 0.0), *group.get("betas", ())):
            if not 0 <= factor < 1:
                subject = "betas are" if "betas" in group else "momentum is"
                value = group.get("betas", factor)
                raise ValueError(f"{name}: {subject} {value}; expected at least 0 and less than 1")
        if group["adapt"] not in get_args(Adapt):
            allowed = ", ".join(get_args(Adapt))
            raise ValueError(f"{name}: adapt is {group['adapt']!r:.200}; expected one of {allowed}")
        bounds = group.get("norm_bounds")
        if bounds is not None and not 0 <= bounds[0] <= bounds[1]:
            raise ValueError(f"{name}: norm_bounds are {bounds}; expected 0 <= lower <= upper")
        if group.get("differentiable"):
            raise ValueError(f"{name}: differentiable=True is not supported")


def chunks(parameters: Iterable[Tensor]) -> Iterator[list[Tensor]]:
    """Group parameters by device and dtype. CPU groups are split into about `CHUNK_BYTES` bytes."""
    by_kind: dict[tuple[torch.device, torch.dtype], list[Tensor]] = {}
    for parameter in parameters:
        by_kind.setdefault((parameter.device, parameter.dtype), []).append(parameter)
    for (device, _), same_kind in by_kind.items():
        if device.type != "cpu":
            yield same_kind
            continue
        chunk: list[Tensor] = []
        size = 0
        for parameter in same_kind:
            if chunk and size + parameter.nbytes > CHUNK_BYTES:
                yield chunk
                chunk, size = [], 0
            chunk.append(parameter)
            size += parameter.nbytes
        yield chunk


def norms(tensors: list[Tensor]) -> Tensor:
    """Return the Euclidean norms (k,) of k flattened tensors."""
    return torch.stack(torch._foreach_norm(tensors))


def trust_ratios(numerators: Tensor, denominators: Tensor) -> Tensor:
    """Return the quotients (k,), or 1 where either term is 0, so that a zero tensor can change."""
    usable = (numerators > 0) & (denominators > 0)
    return torch.where(usable, numerators / denominators, 1.0)


def clamp_to_bounds(values: Tensor, bounds: tuple[float, float] | None) -> Tensor:
    """Clamp the values to `bounds`, if given. The LAMB paper calls this function phi."""
    return values if bounds is None else values.clamp(*bounds)


def _to_python(value: Any) -> Any:
    """Convert NumPy values, which foreach kernels and `torch.load` reject, to Python's."""
    if isinstance(value, tuple | list | np.ndarray) and np.ndim(value):
        return tuple(map(_to_python, value))
    return value.item() if isinstance(value, np.generic | np.ndarray) else value


def _uses_trust_ratio(parameter: Tensor, adapt: Adapt) -> bool:
    return adapt == "all" or (adapt == "matrices" and parameter.ndim > 1)
