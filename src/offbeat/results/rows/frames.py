"""What the data frames of sweeps and comparisons share."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from ...experiments.config_diff import settings
from ...experiments.description import Description
from ...experiments.metrics import Metrics

WORKERS = "cluster.workers"
Columns = Mapping[str, object]
_NOT_METRICS = (
    *("cell", "method", "family", "seed", "rate", "entry", "varied", "target", "target_given"),
    *("error", "error_kind", "stop", "shortfall", "staleness_mean", "staleness_max"),
    *("busy_seconds", "idle_seconds", "idle_share"),
)
"""The names that a table of final values has for something other than the user's metrics."""


def text_settings(runs: Iterable[Description]) -> set[str]:
    """Return the names of the settings that are strings in any of these runs."""
    flats = (settings(run.config) for run in runs)
    return {name for flat in flats for name, value in flat.items() if isinstance(value, str)}


def prefixed(metrics: Columns, columns: Collection[str]) -> dict[str, object]:
    """Return each metric whose name is taken as `metric.NAME`, which all data frames have."""
    return {f"metric.{k}": v for k, v in metrics.items() if k in _NOT_METRICS or k in columns}


def completed(row: Columns, added: Columns) -> dict[str, object]:
    """Append the columns that a row lacks."""
    return {**row, **{name: value for name, value in added.items() if name not in row}}


def curve_rows(runs: Iterable[tuple[Columns, Iterable[Metrics]]]) -> list[dict[str, object]]:
    """Return a row for each evaluation, given the settings and the evaluations of each run."""
    return [
        completed(columns, metrics) | prefixed(metrics, columns)
        for columns, evaluations in runs
        for metrics in map(Metrics.as_dict, evaluations)
    ]
