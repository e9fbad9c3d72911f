"""How much the difference between two rows may depend on the learning rates that were tried.

A grid leaves each row some way from its best learning rate. More seeds only measure that luck more
precisely, so an interval also includes what one step of the grid changes.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Sequence
from statistics import fmean

from ...grid.search import log_midpoint, with_neighbors
from ...runs.naming import LR_SETTING
from ...runs.origins import origin_of
from ...util.labels import label
from ..rows.entries import Entry, Trial, trials_by_point
from ..rows.settings import settings_as_text
from .effects import TIE_TOLERANCE, Effect

MAX_STEP = 2.0
"""Beyond this ratio of neighboring learning rates, the trials say too little about the best one."""
WALK_SHARE = 0.25
"""A walk selects among quarters of the step between its trials."""
ONLY_SEEDS = "cover only the seeds, at these learning rates"
TIME = "seconds_to_target"

_SAME_RATE = 0.05

_BySeed = dict[int, Trial]


def tuning_error(ours: Entry, theirs: Entry, metric: str) -> float | None:
    """Return what the tuning adds to the half-width of an interval, or None if that is unknown.

    For the metrics `*_to_target`, it applies to the logarithm of the ratio.

    Each row contributes the change of its trials from the selected rate to the next lower one. If
    the seeds give 1.2 points and the changes are 0.3 and 0.4, the half-width is
    sqrt(1.2^2 + 0.3^2 + 0.4^2) = 1.3. Nothing is added if both rows train identically. A walk
    contributes a quarter of the change from its leader to the half decade below.

    The error is unknown in these cases:

    - A row was not tuned for this metric in this comparison, as with `tuned`, in an analysis, or
      for the final accuracy after tuning for time.
    - Its learning rate is at the edge of the grid.
    - No lower rate within a factor of `MAX_STEP` has a result on every seed.
    """
    our_step, their_step = _change_per_step(ours, metric), _change_per_step(theirs, metric)
    if our_step is None or their_step is None:
        return None
    return 0.0 if _train_alike(ours, theirs) else math.hypot(our_step, their_step)


def tuned_for(entry: Entry) -> tuple[str, str]:
    """Return the metric that ranked a row's trials, and the field of `Trial` that holds it.

    That is a final value if no stable point reached the target.
    """
    stable = (point for point in trials_by_point(entry.trials) if all(map(_is_finite, point)))
    if any(trial.seconds_to_target is not None for point in stable for trial in point):
        return TIME, TIME
    metric = entry._record.request.metric or entry.metric
    if metric != "loss" and any(trial.value is not None for trial in entry.trials):
        return metric, "value"
    lacks_accuracy = all(math.isnan(trial.accuracy) for trial in entry.trials)
    return ("loss", "loss") if metric == "loss" or lacks_accuracy else ("accuracy", "accuracy")


def have_own_rates(entries: Sequence[Entry]) -> bool:
    """Return whether rows have their own learning rates, other than as a varied setting."""
    if any(entry._record.is_selected for entry in entries):
        return True
    rows = [entry for entry in entries if entry.runs]
    varied = {name for row in rows for name in (*origin_of(row.runs[0]).values, *row.varying)}
    return len({label(row.rate) for row in rows}) > 1 and not varied & {"optimizer", LR_SETTING}


def tuning_advice(effects: Iterable[Effect], entries: Sequence[Entry]) -> list[str]:
    """Return how to decide an interval that is mostly due to the tuning, if there is one."""
    if not any(effect.needs_finer_tuning for effect in effects):
        return []
    requests = [entry._record.request for entry in entries]
    if any(request.tune == "optuna" for request in requests):
        return ["More trials would help more than seeds"]
    if any(request.tune == "walk" for request in requests):
        return ["Setting tune to race would help more than seeds"]
    return [f"Finer rates would help more than seeds: try rates={_finer_rates(entries)}"]


def _finer_rates(entries: Sequence[Entry]) -> list[float]:
    """Return each row's selected rate, its tried neighbors, and the midpoints between them."""
    rates, neighbors, midpoints = set[float](), list[float](), list[float]()
    for entry in entries:
        if entry.rate is not None and entry.rate in (tried := _points(entry)):
            near = with_neighbors(entry.rate, tried)
            rates.add(entry.rate)
            neighbors += near
            midpoints += itertools.starmap(log_midpoint, itertools.pairwise(near))
    for rate in (*neighbors, *midpoints):  # Two rows may round one rate to 0.054 and 0.055.
        if not any(math.isclose(rate, other, rel_tol=_SAME_RATE) for other in rates):
            rates.add(rate)
    return sorted(map(float, rates))


def _change_per_step(entry: Entry, metric: str) -> float | None:
    """Return the mean change of the trials from the selected rate to the next lower one."""
    points, tried = _points(entry), entry._tried_rate
    if tried is None or tried not in points or entry.at_edge:
        return None
    name, field = tuned_for(entry)
    if name == TIME:
        # Within a row, the seconds, epochs and samples to a target are proportional.
        is_same_target = entry._record.request.timed_for == entry.goal.describe("validation")
        if not (is_same_target and metric.endswith("_to_target")):
            return None
    elif name != metric:
        return None
    selected = points[tried]
    below = sorted((rate for rate in points if rate < tried), reverse=True)
    is_walk = entry._record.request.tune == "walk"
    near = below[:1] if is_walk else [rate for rate in below if tried <= MAX_STEP * rate]
    for lower in (points[rate] for rate in near):
        seeds = sorted(selected.keys() & lower.keys())
        changes = [_value(selected[seed], field) - _value(lower[seed], field) for seed in seeds]
        if changes and all(map(math.isfinite, changes)):
            return abs(fmean(changes)) * (WALK_SHARE if is_walk else 1)
    return None


def _train_alike(ours: Entry, theirs: Entry) -> bool:
    """Return whether two rows share their luck, as all-reduce does at two bandwidths."""
    tried = ours._tried_rate
    if tried is None or (ours.rate, tried) != (theirs.rate, theirs._tried_rate):
        return False
    one, other = _points(ours)[tried], _points(theirs)[tried]
    losses = [(one[seed].loss, other[seed].loss) for seed in one.keys() & other.keys()]
    return bool(losses) and all(math.isclose(*pair, rel_tol=TIE_TOLERANCE) for pair in losses)


def _points(entry: Entry) -> dict[float, _BySeed]:
    """Return the trials at each learning rate, with the selected values of the other settings."""
    return {
        point[0].rate: {trial.seed: trial for trial in point}
        for point in trials_by_point(entry.trials)
        if settings_as_text(point[0].settings).items() <= entry.varying.items()
    }


def _value(trial: Trial, field: str) -> float:
    value: float | None = getattr(trial, field)
    if value is None or not _is_finite(trial):
        return math.nan
    if field == TIME:
        return math.log(value) if value > 0 else math.nan
    return value


def _is_finite(trial: Trial) -> bool:
    return math.isfinite(trial.score[0])
