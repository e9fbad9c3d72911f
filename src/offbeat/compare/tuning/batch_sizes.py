"""Refuse to tune the batch size by a loss whose scale depends on it."""

from __future__ import annotations

import math
from collections.abc import Sequence

from ...results.ranking.results import Trial
from ...results.rows.settings import BATCH_SIZE
from ...runs.batch_losses import INCOMPARABLE, OTHER_METRIC, Start, are_incomparable


def require_comparable_trials(trials: Sequence[Trial], metric: str) -> None:
    """Raise ValueError if a row's trials are scored by losses that have different scales.

    `metric` is that of the target.
    """
    starts: list[Start] = []
    for trial in trials:
        size = dict(trial.settings).get(BATCH_SIZE)
        lacks_accuracy = trial.value is None and math.isnan(trial.accuracy)
        if metric == "loss" or lacks_accuracy:
            starts.append(Start(trial.seed, size, trial._initial_loss, trial._has_statistics))
    if are_incomparable(starts):
        raise ValueError(
            f"cannot tune {BATCH_SIZE}: {INCOMPARABLE}; pass a target on {OTHER_METRIC}, such as "
            "'f1>=0.8', and set tune_for to final"
        )
