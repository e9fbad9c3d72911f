"""Choose and label the metrics of runs, and build charts of their training curves.

`curve_chart` returns a `Chart`, which is plain data that reports render. `plot_curves` draws one
with Matplotlib, for `Run.plot` and for comparisons.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from ..charts.look import Look
from ..charts.model import Chart, Mark, Panel, Series
from ..charts.summary import Summary
from ..experiments.description import SCRIPT_SPLIT
from ..experiments.metrics import (
    Metrics,
    advice_on_computing,
    advice_on_missing,
    available_metrics,
    ceiling_of,
    higher_is_better,
)
from ..experiments.work import untimed_differences, work_of
from ..util.errors import have_diverged
from ..util.notices import NoteKind, of_kind
from .outcome import (
    History,
    Shortfall,
    artifacts_of,
    off_target_note,
    optimum_note,
    summarize_labels,
    unused_work_note,
)
from .setting_text import cluster_values, with_units

if TYPE_CHECKING:
    from matplotlib.axes import Axes

PROGRESS_COLUMNS = ("seconds", "samples", "epoch", "steps", "bytes")
"""Columns that measure the progress of a run rather than its model."""

PERCENT_METRICS = ("accuracy", "train_accuracy", "worker_accuracy", "worst_worker_accuracy")
"""Metrics between 0 and 1, displayed as percentages."""

LOG_METRICS = ("suboptimality",)
"""Metrics with a log scale whenever they are positive, and in curves also if they round to zero."""

DIAGNOSTIC_METRICS = (
    "worker_loss",
    "learning_rate",
    "compute_seconds",
    "wait_seconds",
    "staleness",
)
"""Diagnostics recorded by `distribute` and `offbeat launch`. They are shown only on request."""

UNMEASURED_MODES = ("simulated", "predicted")
"""The modes of runs whose times were not measured."""

OFF_TARGET = "ended off the target"
"""The label of a run that met its budget's target, but whose final model is not at that target."""
UNUSED_WORK = "ended within a round"
"""The label of a run whose last gradients never reached its model."""
OTHER_CODE = "tuned for other code"
"""The label of a run whose values were selected before an edit."""
EPOCHS_FACT = (
    "A simulated gradient takes equally long at every batch size, so runs are compared in epochs."
)
EPOCHS_NOTE = (
    f"{EPOCHS_FACT} To compare times, run each batch size with its own cluster.compute.seconds, "
    "and report the results together."
)

_MEASURED_ON_SPLIT = ("loss", "accuracy", "perplexity", "bleu")
_DISPLAY_NAMES = {
    "bleu": "BLEU",
    "consensus": "consensus distance",
    "epoch": "epochs",
    "bytes": "bytes sent",
}
_TRACK_ENTRIES = {
    "lr": "lr",
    "learning_rate": "lr",
    "validation_loss": "validation",
    "validation_accuracy": "validation",
}
_LOG_X_RATIO, _LOG_Y_RATIO = 10, 50
"""An axis is logarithmic above this ratio of run lengths (x) or of a metric's values (y)."""


Groups = Mapping[str, Sequence[History]]
"""The runs of each series, one per seed."""


def recorded_columns(rows: Iterable[Metrics]) -> list[str]:
    """Return the names of the columns that have at least one value."""
    names = (name for row in rows for name, value in row.as_dict().items() if not math.isnan(value))
    return list(dict.fromkeys(names))


def main_metric(rows: Iterable[Metrics]) -> str:
    """Return the metric to show by default: BLEU, perplexity, accuracy, loss or training loss."""
    names, order = recorded_columns(rows), ("bleu", "perplexity", "accuracy", "loss", "train_loss")
    return next((name for name in order if name in names), "loss")


def diagnostic_metrics(split: str) -> list[str]:
    """Return the metrics to show only on request. Outside scripts, `track` requests worker_loss."""
    return [name for name in DIAGNOSTIC_METRICS if name != "worker_loss" or split == SCRIPT_SPLIT]


def extra_metric_names(rows: Iterable[Metrics], split: str = "") -> list[str]:
    """Return the names of the metrics that the problem, the method or `track` added."""
    names = (name for row in rows for name, value in row.extra.items() if not math.isnan(value))
    return [name for name in dict.fromkeys(names) if name not in diagnostic_metrics(split)]


def metric_label(metric: str, split: str = "") -> str:
    """Return a metric's name in words, with the data split that it is measured on."""
    if metric.startswith("train_"):
        return f"training {metric_label(metric.removeprefix('train_'))}"
    if split == SCRIPT_SPLIT and metric in ("samples", "steps"):
        # The batch size of a user's script is unknown, so both columns count steps.
        return "steps of all workers"
    name = _DISPLAY_NAMES.get(metric, metric.replace("_", " "))
    return f"{split} {name}" if split and metric in _MEASURED_ON_SPLIT else name


def progress_axis(runs: Iterable[History]) -> str:
    """Return "seconds", or "epoch" if a simulated gradient takes as long at several batch sizes."""
    works = (
        work_of(run.description)
        for run in runs
        if run.mode == "simulated" and "epoch" in recorded_columns(run.metrics[-1:])
    )
    return "epoch" if "batch_size" in untimed_differences(works) else "seconds"


def caveats(run: History) -> list[Shortfall]:
    """Return how a run ended short or off its target, and what else could make it mislead."""
    note = off_target_note(run)
    ending = Shortfall(OFF_TARGET, note) if note else run.shortfall
    unused = [Shortfall(UNUSED_WORK, text)] if (text := unused_work_note(run)) else []
    edits = [Shortfall(OTHER_CODE, note) for note in of_kind(NoteKind.OTHER_CODE, run.notes)]
    return ([ending] if ending else []) + edits + artifacts_of(run) + unused


def budget_miss(run: History) -> Shortfall | None:
    """Return the first of a run's `caveats`, which labels it in tables and legends."""
    return next(iter(caveats(run)), None)


def failure_label(runs: Sequence[History]) -> str:
    """Return a phrase such as "diverged" or "1 of 3 never updated", or "" if all ended well."""
    word = "diverged" if have_diverged(run.error for run in runs) else "failed"
    labels: list[str | None] = []
    for run in runs:
        if miss := budget_miss(run):
            labels.append(miss.label)
        else:
            labels.append(word if run.error else None)
    return summarize_labels(labels)


def _quantity(metric: str) -> str:
    return metric.removeprefix("train_").removeprefix("validation_")


def _tracks_validation(runs: Iterable[History]) -> bool:
    return any("validation" in (run.description.config.get("track") or ()) for run in runs)


def is_percent(metric: str, runs: Iterable[History]) -> bool:
    """Return whether a metric is a fraction. A user's own `validation_accuracy` may not be."""
    is_tracked = metric == "validation_accuracy" and _tracks_validation(runs)
    return is_tracked or metric in PERCENT_METRICS


def is_one_quantity(metrics: Sequence[str], runs: Iterable[History]) -> bool:
    """Return whether these are one metric on several splits, such as "train_loss" and "loss"."""
    if not _tracks_validation(runs) and any(name.startswith("validation_") for name in metrics):
        return False  # The user's own function recorded it, possibly in another unit.
    return len(metrics) > 1 and len(set(map(_quantity, metrics))) == 1


def recorded_names(names: Sequence[str], available: Collection[str]) -> Sequence[str]:
    """Return the names with "lr" replaced by the column that `track=["lr"]` records."""
    if "learning_rate" in available and "lr" not in available:
        return ["learning_rate" if name == "lr" else name for name in names]
    return names


def not_recorded(name: str, available: Collection[str]) -> ValueError:
    """Return the error for a missing metric, which names the entry of `track` that records it."""
    advice = advice_on_missing(name, available)
    if entry := _TRACK_ENTRIES.get(name):
        advice = f'train with track=["{entry}"] (--track {entry}), or {advice}'
    else:
        advice += advice_on_computing(name)
    return ValueError(f"{name!r:.200} was not recorded; {advice}")


def curve_chart(
    groups: Groups,
    metrics: Sequence[str],
    x: str = "seconds",
    *,
    overlay: bool = False,
    targets: Mapping[str, float] = {},
) -> Chart:
    """Return the mean curves over seeds, with a panel per metric unless `overlay` is set.

    Raises:
        ValueError: if a metric or `x` was not recorded.
    """
    runs = [run for group in groups.values() for run in group]
    available = available_metrics(row for run in runs for row in run.metrics)
    if not available:
        raise ValueError("nothing to plot: no evaluations were recorded")
    metrics = recorded_names(metrics, available)
    for name in (*metrics, x):
        if name not in available:
            raise not_recorded(name, available)
    split = runs[0].description.evaluate_on
    # A pair such as "loss" and "train_loss" shares one y scale and one axis label.
    is_pair = is_one_quantity(metrics, runs)
    pair_label = metric_label(_quantity(metrics[0]))
    panels: list[Panel] = []
    metrics_by_panel = [metrics] if overlay else [[name] for name in metrics]
    for names in metrics_by_panel:
        panel_label = ", ".join(metric_label(name, split) for name in names)
        log, limits = _y_scale(runs, metrics if is_pair else names)
        series: list[Series] = []
        for label, group in groups.items():
            for name in names:
                # The legend names the group, the metric or both, as needed to tell curves apart.
                parts = [label] if len(groups) > 1 or len(names) == 1 else []
                if len(names) > 1:
                    parts.append(metric_label(name, split))
                series.append(_series(", ".join(parts), group, name, x, limits))
        with_target = [name for name in names if name in targets]
        panel = Panel(
            title=panel_label if is_pair and not overlay else "",
            y=pair_label if is_pair else panel_label,
            series=series,
            log=log,
            percent=all(is_percent(name, runs) for name in names),
            ceiling=ceiling_of(names[0]),
            limits=limits,
            references={"target": targets[with_target[0]]} if with_target else {},
        )
        panels.append(panel)
    x_label, is_log = _x_axis(runs, x, split)
    return Chart(kind="curve", x=x_label, panels=panels, log=is_log)


def _x_axis(runs: Sequence[History], x: str, split: str) -> tuple[str, bool]:
    """Return the label of the x axis, and whether the runs' lengths call for a log scale."""
    last_rows = [run.metrics[-1] for run in runs if run.metrics and not run.error]
    ends = [row.get(x) for row in last_rows if row.get(x) > 0]
    clocks = {run.mode if run.mode in UNMEASURED_MODES else "wall-clock" for run in runs}
    label = f"{' or '.join(sorted(clocks))} time (s)" if x == "seconds" else metric_label(x, split)
    is_wide = max(ends, default=0) >= _LOG_X_RATIO * min(ends, default=1)
    return label, x in PROGRESS_COLUMNS and is_wide


def _y_scale(
    runs: Sequence[History], names: Sequence[str]
) -> tuple[bool, tuple[float, float] | None]:
    """Return whether the y axis is logarithmic, and its limits if they must exclude failed runs."""

    def finite_values(selected: Iterable[History]) -> list[float]:
        values = (row.get(name) for run in selected for row in run.metrics for name in names)
        return list(filter(math.isfinite, values))

    all_values = finite_values(runs) or [0]
    healthy = finite_values(run for run in runs if not run.error) or all_values
    low, high = min(healthy), max(healthy)
    zero = 1e-5 if "consensus" in names else 0  # A smaller consensus distance is rounding error.
    is_minimized = not any(map(higher_is_better, names)) and "learning_rate" not in names
    log = is_minimized and high > _LOG_Y_RATIO * low and min(all_values) > zero
    if all(name in LOG_METRICS for name in names) and high > 0:
        log = low > 0 or not any(map(optimum_note, runs))  # Rounding can give zero or less.
    if high == low or max(all_values) < high + (high - low):
        return log, None
    # A failed run rose far above the others. Limit the axis to their range, with a margin.
    if log:
        return log, (min(value for value in healthy if value > 0) / 1.5, high * 3)
    return log, (low - (high - low) / 20, high + (high - low) / 3)


def _series(
    name: str, runs: Sequence[History], metric: str, x: str, limits: tuple[float, float] | None
) -> Series:
    """Average each evaluation over the seeds that did not fail, up to the shortest run's end."""
    used = [run for run in runs if not run.error] or runs
    curves = [[row for row in run.metrics if not math.isnan(row.get(metric))] for run in used]
    marks = [
        Mark(Summary(row.get(x) for row in rows).mean, [row.get(metric) for row in rows])
        for rows in zip(*filter(None, curves), strict=False)  # Some seeds may not track the metric.
    ]
    events: list[Mark] = []
    # If every seed failed, mark the failure where the curve leaves the axes, or else at its end.
    finite = [mark for mark in marks if math.isfinite(mark.mean)] if used[0].error else []
    if finite:
        top = limits[1] if limits else math.inf
        last = next((mark for mark in finite if mark.mean > top), finite[-1])
        events.append(Mark(last.x, [min(last.mean, top)], failure_label(used)))
    return Series(name, marks, failure_label(runs), events)


def plot_curves(
    groups: Groups,
    metrics: str | Sequence[str],
    x: str,
    ax: Axes | None,
    targets: Mapping[str, float],
) -> Axes:
    """Draw curves on one pair of axes, by default those of a new pyplot figure."""
    # Imported here: training does not need Matplotlib.
    from matplotlib import pyplot

    from ..charts.drawing import draw_on

    names = [metrics] if isinstance(metrics, str) else list(metrics)
    groups = {
        with_units(n, cluster_values(runs[0].description)): runs for n, runs in groups.items()
    }
    chart = curve_chart(groups, names, x, overlay=True, targets=targets)
    ax = ax or pyplot.figure(layout="constrained").add_subplot()
    yscale = None if all(name in LOG_METRICS for name in names) else "linear"
    draw_on(ax, Look(xscale="linear", yscale=yscale).apply(chart))
    return ax
