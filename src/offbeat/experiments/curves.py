"""Recorded metrics as columns, and as charts of training curves."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from ..charts.look import Look
from ..charts.model import Chart, Mark, Panel, Series
from ..charts.summary import Summary
from .description import SCRIPT_SPLIT
from .metrics import Metrics, ceiling_of, higher_is_better
from .outcome import History, tally

if TYPE_CHECKING:
    from matplotlib.axes import Axes

AXES = ("seconds", "samples", "epoch", "steps", "bytes")
"""Columns that measure the progress of a run rather than its model."""

FRACTIONS = ("accuracy", "train_accuracy")
"""Metrics between 0 and 1, displayed as percentages."""

MONITORED = ("worker_loss", "learning_rate", "compute_seconds", "wait_seconds", "staleness")
"""Diagnostics that every run of a script records. They are shown only on request."""

COMPUTED = ("simulated", "predicted")
"""The modes of runs whose times were not measured."""

_ON_SPLIT = ("loss", "accuracy", "perplexity", "bleu")
_NAMES = {
    "bleu": "BLEU",
    "consensus": "consensus distance",
    "epoch": "epochs",
    "bytes": "bytes sent",
}
_LOG_X, _LOG_Y = 10, 50
"""An axis is logarithmic above this ratio of run lengths (x) or of a metric's values (y)."""


Groups = Mapping[str, Sequence[History]]
"""The runs of each series, one per seed."""


def recorded(rows: Iterable[Metrics]) -> list[str]:
    """Return the names of the columns that have at least one value."""
    names = (name for row in rows for name, value in row.as_dict().items() if not math.isnan(value))
    return list(dict.fromkeys(names))


def main_metric(rows: Iterable[Metrics]) -> str:
    """Return the metric to show by default: BLEU, perplexity, accuracy, loss or training loss."""
    names, order = recorded(rows), ("bleu", "perplexity", "accuracy", "loss", "train_loss")
    return next((name for name in order if name in names), "loss")


def own_metrics(rows: Iterable[Metrics]) -> list[str]:
    """Return the names of the metrics that the problem or the method added."""
    names = (name for row in rows for name, value in row.extra.items() if not math.isnan(value))
    return [name for name in dict.fromkeys(names) if name not in MONITORED]


def metric_label(metric: str, split: str = "") -> str:
    """Return a metric's name in words, with the data split that it is measured on."""
    if metric.startswith("train_"):
        return f"training {metric_label(metric.removeprefix('train_'))}"
    if split == SCRIPT_SPLIT and metric in ("samples", "steps"):  # Its batch size is unknown.
        return "steps of all workers"
    name = _NAMES.get(metric, metric.replace("_", " "))
    return f"{split} {name}" if split and metric in _ON_SPLIT else name


def failure(runs: Sequence[History]) -> str:
    """Return a phrase such as "diverged" or "1 of 3 never updated", or "" if all ended well."""
    errors = [run.error for run in runs if run.error]
    word = "diverged" if all(error.startswith("diverged") for error in errors) else "failed"
    return tally([run.shortfall.label if run.shortfall else run.error and word for run in runs])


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
    known = recorded(row for run in runs for row in run.metrics)
    if not known:
        raise ValueError("nothing to plot: no evaluations were recorded")
    for name in (*metrics, x):
        if name not in known:
            raise ValueError(f"{name!r} was not recorded; choose from {', '.join(known)}")
    split = runs[0].description.evaluate_on
    # A metric on the training and test sets has one scale.
    is_pair = len({name.removeprefix("train_") for name in metrics}) == 1 < len(metrics)
    common = metric_label(metrics[0].removeprefix("train_"))
    panels: list[Panel] = []
    for names in [metrics] if overlay else [[name] for name in metrics]:
        text = ", ".join(metric_label(name, split) for name in names)
        log, limits = _y_scale(runs, metrics if is_pair else names)
        series: list[Series] = []
        for label, group in groups.items():
            for name in names:
                parts = [label] * (len(groups) > 1 or len(names) == 1)
                parts += [metric_label(name, split)] * (len(names) > 1)
                series.append(_series(", ".join(parts), group, name, x, limits))
        marked = [name for name in names if name in targets]
        panel = Panel(
            title=text if is_pair and not overlay else "",
            y=common if is_pair else text,
            series=series,
            log=log,
            percent=all(name in FRACTIONS for name in names),
            ceiling=ceiling_of(names[0]),
            limits=limits,
            references={"target": targets[marked[0]]} if marked else {},
        )
        panels.append(panel)
    ends = [end for run in runs if not run.error for r in run.metrics[-1:] if (end := r.get(x)) > 0]
    kinds = {run.mode if run.mode in COMPUTED else "wall-clock" for run in runs}
    label = f"{' or '.join(sorted(kinds))} time (s)" if x == "seconds" else metric_label(x, split)
    log = x in AXES and max(ends, default=0) >= _LOG_X * min(ends, default=1)
    return Chart(kind="curve", x=label, panels=panels, log=log)


def _y_scale(
    runs: Sequence[History], names: Sequence[str]
) -> tuple[bool, tuple[float, float] | None]:
    """Return whether the axis is logarithmic, and limits if a failed run would flatten the rest."""

    def values(some: Iterable[History]) -> list[float]:
        found = (row.get(name) for run in some for row in run.metrics for name in names)
        return list(filter(math.isfinite, found))

    every = values(runs) or [0]
    healthy = values(run for run in runs if not run.error) or every
    low, high = min(healthy), max(healthy)
    zero = 1e-5 if "consensus" in names else 0  # Equal parameters differ by rounding.
    log = not any(map(higher_is_better, names)) and high > _LOG_Y * low and min(every) > zero
    if high == low or max(every) < high + (high - low):
        return log, None
    return log, (low / 1.5, high * 3) if log else (low - (high - low) / 20, high + (high - low) / 3)


def _series(
    name: str, runs: Sequence[History], metric: str, x: str, limits: tuple[float, float] | None
) -> Series:
    """Average each evaluation over the seeds that did not fail, up to the shortest run's end."""
    used = [run for run in runs if not run.error] or runs
    curves = [[row for row in run.metrics if not math.isnan(row.get(metric))] for run in used]
    marks = [
        Mark(Summary(row.get(x) for row in rows).mean, [row.get(metric) for row in rows])
        for rows in zip(*curves, strict=False)
    ]
    events: list[Mark] = []
    if used[0].error and (finite := [mark for mark in marks if math.isfinite(mark.mean)]):
        top = limits[1] if limits else math.inf
        last = next((mark for mark in finite if mark.mean > top), finite[-1])
        events.append(Mark(last.x, [min(last.mean, top)], failure(used)))
    return Series(name, marks, failure(runs), events)


def plot_curves(
    groups: Groups,
    metrics: str | Sequence[str],
    x: str,
    ax: Axes | None,
    targets: Mapping[str, float],
) -> Axes:
    """Draw curves on one pair of linear axes, by default those of a new pyplot figure."""
    # Imported here: training does not need Matplotlib.
    from matplotlib import pyplot

    from ..charts.drawing import draw_on

    names = [metrics] if isinstance(metrics, str) else list(metrics)
    chart = curve_chart(groups, names, x, overlay=True, targets=targets)
    ax = ax or pyplot.figure(layout="constrained").add_subplot()
    draw_on(ax, Look(xscale="linear", yscale="linear").apply(chart))
    return ax
