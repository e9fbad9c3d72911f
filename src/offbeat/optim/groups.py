"""Parameter groups with and without weight decay."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from torch import Tensor


def is_vector(name: str, parameter: Tensor) -> bool:
    """Return whether a parameter has at most one dimension, like a bias or normalization weight."""
    return parameter.ndim <= 1


def without_decay(
    named_parameters: Iterable[tuple[str, Tensor]],
    leave_out: Callable[[str, Tensor], bool] = is_vector,
) -> list[dict[str, Any]]:
    """Split parameters into a default group and one without weight decay or layer-wise adaptation.

    `LARS`, `LAMB` and `NormalizedMomentumLARS` exclude vectors by default. Use this function with
    other optimizers or to exclude different parameters:

        AdamW(without_decay(model.named_parameters()), lr=1e-3)
        LAMB(without_decay(model.named_parameters(), lambda name, p: "embedding" in name))

    Args:
        named_parameters: The result of `module.named_parameters()`.
        leave_out: Called with a name and a parameter. Returns True to exclude the parameter.
    """
    decayed: list[Tensor] = []
    left_out: list[Tensor] = []
    for name, parameter in named_parameters:
        (left_out if leave_out(name, parameter) else decayed).append(parameter)
    groups: list[dict[str, Any]] = [
        {"params": decayed},
        {"params": left_out, "weight_decay": 0.0, "adapt": "none"},  # See `LARS` for `adapt`.
    ]
    return [group for group in groups if group["params"]]
