"""Check that a model's parameters fit one flat vector, and that all nodes hold the same model."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from ..util.errors import RunError
from .parameters import Layout

_DTYPE_ADVICE = (
    ", so call model.float() in the factory, or to keep PEFT's adapters in the model's dtype, "
    "use get_peft_model(..., autocast_adapter_dtype=False)"
)


def require_same_layout(expected: Layout, found: Layout, expected_at: str, found_at: str) -> None:
    """Check that two nodes hold the same model. `expected_at` and `found_at` name the nodes.

    Raises:
        RunError: naming the first parameter that differs, and both shapes.
    """
    if expected == found:
        return
    ours = dict(zip(expected.names, expected.shapes, strict=True))
    theirs = dict(zip(found.names, found.shapes, strict=True))
    for name in [*ours, *(name for name in theirs if name not in ours)]:
        if ours.get(name) != theirs.get(name):
            raise RunError(
                f"the models differ: parameter {name} has shape {ours.get(name, 'none')} on "
                f"{expected_at} and {theirs.get(name, 'none')} on {found_at}"
            )
    raise RunError(
        f"the models differ: {expected_at} and {found_at} order their parameters differently"
    )


def require_initialized(module: nn.Module, before: str) -> None:
    """Raise ValueError for an uninitialized lazy layer. `before` completes the error message."""
    for name, tensor in [*module.named_parameters(), *module.named_buffers()]:
        if is_lazy(tensor):
            raise ValueError(f"{name} is uninitialized: run a forward pass before {before}")


def require_real(named: Sequence[tuple[str, nn.Parameter]]) -> None:
    """Raise ValueError for a complex parameter."""
    for name, parameter in named:
        if parameter.is_complex():
            raise ValueError(
                f"parameter {name} is complex; store torch.view_as_real of it as the parameter, "
                "and call torch.view_as_complex on that in forward"
            )


def require_same_dtype_and_device(named: Sequence[tuple[str, nn.Parameter]]) -> None:
    """Raise ValueError unless all parameters have the same dtype and device."""
    first_name, first = named[0]
    for name, parameter in named:
        for what in ("dtype", "device"):
            ours, theirs = getattr(first, what), getattr(parameter, what)
            if ours != theirs:
                advice = _DTYPE_ADVICE if what == "dtype" else ""
                raise ValueError(
                    f"parameters differ in {what}: {first_name} has {ours}, {name} has "
                    f"{theirs}; all trainable parameters must match{advice}"
                )


def require_separate_memory(named: Sequence[tuple[str, nn.Parameter]]) -> None:
    """Raise ValueError if two distinct parameters share memory."""
    places: dict[tuple[int, torch.Size], str] = {}
    for name, parameter in named:
        if parameter.numel():
            other = places.setdefault((parameter.data_ptr(), parameter.shape), name)
            if other != name:
                raise ValueError(
                    f"parameters {other} and {name} are distinct but share memory; assign the "
                    "parameter itself, as in `b.weight = a.weight`, to tie them"
                )
