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
"""The relative difference of two initial losses that may be rounding."""
STATISTICS_BIAS = 0.5
"""Batch norm's statistics may come from training batches, and then change a loss by up to this
divided by their size. A regression with three such layers had 5% at size 4, and 10% at size 2."""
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
    batch_size: int | None
    loss: float
    has_statistics: bool


def has_statistics(state_names: Iterable[str]) -> bool:
    """Return whether the keys of a model's state dict include those of batch norm."""
    return any(name.endswith("running_var") for name in state_names)


def start_of(
    run: Description, evaluations: Sequence[Metrics], state_names: Iterable[str]
) -> Start | None:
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
    return Start(key, run.batch_size, first.loss, has_statistics(state_names))


def are_incomparable(starts: Iterable[Start | None]) -> bool:
    """Return whether runs that differ only in their batch size began with different losses."""
    groups = defaultdict[object, dict[object, set[Start]]](dict)
    for start in starts:
        if start and math.isfinite(start.loss):
            groups[start.key].setdefault(start.batch_size, set()).add(start)
    # Runs with one key may still differ, as in their tensors, so one pair that agrees is enough.
    return any(
        not any(_agree(*pair) for pair in product(ours, theirs))
        for by_size in groups.values()
        for ours, theirs in combinations(by_size.values(), 2)
    )


def _agree(one: Start, other: Start) -> bool:
    smaller = min(one.batch_size or math.inf, other.batch_size or math.inf)
    bias = STATISTICS_BIAS / smaller if one.has_statistics else 0
    return math.isclose(one.loss, other.loss, rel_tol=max(TOLERANCE, bias))
