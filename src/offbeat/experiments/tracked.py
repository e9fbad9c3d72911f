"""The entries of `Experiment.track`, and the argument of a tracked function."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NoReturn

from torch import Tensor, nn

from ..util.arguments import quoted
from ..util.userfile import import_path, is_reference
from .metrics import Metrics

Tracked = str | Callable[..., Any]
"""One of `TRACKED_NAMES`, or a function from a `TrainingState` to a dict of numbers."""
TRACKED_NAMES = ("workers", "validation", "lr", "gradient_norm")


def _without_model(vector: Tensor) -> NoReturn:
    raise ValueError("this TrainingState does not come from a run; create it with model and named")


@dataclass(frozen=True, kw_only=True, eq=False)
class TrainingState:
    """What a function in `track` receives at each evaluation. Its tensors are copies.

    If the function fails before training, that is an error. If it fails later, its columns are NaN,
    and the run continues with a note. A name that is already taken gets the prefix "track_".

    Args:
        parameters: the evaluated parameters (d,).
        workers: the parameters (d,) of each live worker; x / w under push-sum.
        ranks: the ranks of those workers, in ascending order.
        metrics: this evaluation, including the progress, such as `metrics.seconds`.
        evaluate: maps any parameters (d,) to a dict of "loss", "train_loss" and other metrics.
        model: maps any parameters (d,) to a new module in eval mode.
        named: maps any vector (d,) to a dict of its views by parameter name.
    """

    parameters: Tensor
    workers: list[Tensor]
    ranks: list[int]
    metrics: Metrics
    evaluate: Callable[[Tensor], dict[str, float]]
    model: Callable[[Tensor], nn.Module] = _without_model
    named: Callable[[Tensor], dict[str, Tensor]] = _without_model


def resolve_tracked(entries: object) -> tuple[Tracked, ...]:
    """Validate a list of entries or a single one, and import the functions that they name."""
    if isinstance(entries, str) or not isinstance(entries, Sequence):
        entries = [] if entries is None else [entries]
    resolved = [_resolve(entry) for entry in entries]
    return tuple(entry for i, entry in enumerate(resolved) if entry not in resolved[:i])


def _resolve(entry: object) -> Tracked:
    function = entry
    if isinstance(entry, str):
        if entry in TRACKED_NAMES:
            return entry
        name = import_path(entry) if is_reference(entry) else entry
        if "." in name:
            with suppress(ImportError, AttributeError, ValueError):
                function = pkgutil.resolve_name(name)
    if not callable(function):
        raise ValueError(
            f"cannot track {quoted(entry)}; choose {', '.join(TRACKED_NAMES)} or a function, "
            "such as my_file.py:name"
        )
    return function
