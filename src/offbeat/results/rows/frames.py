"""What the data frames of sweeps and comparisons share."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ...experiments.metrics import Metrics

WORKERS = "cluster.workers"
Columns = Mapping[str, object]


def completed(row: Columns, added: Columns) -> dict[str, object]:
    """Append the columns that a row lacks."""
    return {**row, **{name: value for name, value in added.items() if name not in row}}


def curve_rows(runs: Iterable[tuple[Columns, Iterable[Metrics]]]) -> list[dict[str, object]]:
    """Return a row for each evaluation, given the settings and the evaluations of each run.

    As in sweep.csv, a metric that has the name of a setting becomes `metric.NAME`.
    """
    return [
        {**settings, **{f"metric.{k}" if k in settings else k: v for k, v in row.as_dict().items()}}
        for settings, evaluations in runs
        for row in evaluations
    ]
