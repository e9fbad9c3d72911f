"""Detect a loss whose scale depends on the batch size, such as one with in-batch negatives.

Each run is evaluated at its own batch size, so an untrained model shows the dependence.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import combinations, product
from typing import NamedTuple

from ..experiments.config_diff import is_within, settings, without_addresses, without_folders
from ..experiments.description import Description
from ..experiments.metrics import GAP, Metrics

TOLERANCE = 0.02
"""Rounding and batch norm statistics also change an initial loss with the batch size, by less."""
LOSS_METRICS = ("loss", "train_loss", "validation_loss", "suboptimality", GAP)
"""The metrics that have the scale of the loss."""
INCOMPARABLE = (
    "losses cannot be compared across these batch sizes, since the same untrained model has "
    "different losses at them"
)
OTHER_METRIC = "the accuracy or a function in the problem's metrics"
"""Such a function sees the whole split at once."""
INCOMPARABLE_NOTE = f"The {INCOMPARABLE}"


class Start(NamedTuple):
    """A run's initial loss. `key` identifies the model, the data and the loss."""

    key: object
    batch_size: object
    loss: float


def start_of(run: Description, evaluations: Sequence[Metrics]) -> Start | None:
    """Return None unless the run evaluated its untrained model."""
    if run.is_script or not evaluations or evaluations[0].samples:
        return None
    first = evaluations[0]
    problem = {n: value for n, value in settings(run.config).items() if is_within(n, "problem")}
    problem.pop("problem.batch_size", None)
    # The norm tells apart the models of lambdas, which the settings do not.
    model = f"{run.seed} {first.get('parameter_norm'):.4g}"
    data = run.evaluate_on, run.config.get("data_version")
    key = model, data, without_addresses(without_folders(problem))
    return Start(key, run.batch_size, first.loss)


def are_incomparable(starts: Iterable[Start | None]) -> bool:
    """Return whether runs that differ only in their batch size began with different losses."""
    losses = defaultdict[object, dict[object, set[float]]](dict)
    for start in starts:
        if start and math.isfinite(start.loss):
            losses[start.key].setdefault(start.batch_size, set()).add(start.loss)
    # Runs with one key may still differ, as in their tensors, so one pair that agrees is enough.
    return any(
        not any(math.isclose(*pair, rel_tol=TOLERANCE) for pair in product(ours, theirs))
        for by_size in losses.values()
        for ours, theirs in combinations(by_size.values(), 2)
    )
