"""Pivot tables of a sweep's means and standard deviations."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from ...charts.summary import Summary, format_alike
from ...experiments.metrics import GAP
from ...runs.curves import PERCENT_METRICS, not_recorded, recorded_names
from ...runs.outcome import summarize_labels
from ...util.errors import Failure, failure_of
from ..ranking.by_value import LEAST_TIME_RATIO
from .row import OTHER_METRICS, ROW_METRICS, SEED, TIME_METRICS, Group, Row, grouped, swept_values


@dataclass(frozen=True, kw_only=True)
class Pivot:
    """A table of groups: one row per value of a setting, one column per value of another.

    Args:
        fixed: values of the remaining settings, shared by all groups.
        columns: name of the column setting, or None if only one setting is swept.
        groups: groups keyed by (row value, column value); the latter is "" without columns.
    """

    fixed: Mapping[str, str]
    rows: str
    columns: str | None
    row_values: Sequence[str]
    column_values: Sequence[str]
    groups: Mapping[tuple[str, str], Group]


def pivot(
    results: Sequence[Row],
    rows: str | None = None,
    columns: str | None = None,
    metric: str | None = None,
) -> list[Pivot]:
    """Return one table per combination of the settings other than rows, columns and seed.

    Args:
        rows: the row setting. Defaults to the first swept setting other than the seed.
        columns: the column setting. Defaults to the next swept setting.
        metric: what the groups average. Defaults to the accuracy, or else the loss.

    Raises:
        ValueError: if `rows` or `columns` is not a swept setting.
    """
    swept = swept_values(results)
    for option, name in (("rows", rows), ("columns", columns)):
        if name is not None and name not in swept:
            raise ValueError(
                f"--{option} {name} is not a swept setting; choose from {', '.join(swept)}"
            )
    if rows is not None and rows == columns:
        raise ValueError(f"--rows and --columns are both {rows}")
    candidates = sorted(swept, key=lambda name: name == SEED)  # The seed is the last choice.
    row_setting = rows or next((name for name in candidates if name != columns), None)
    if row_setting is None:
        raise ValueError(f"--columns {columns} leaves no swept field for the rows")
    remaining = [name for name in candidates if name != row_setting]
    # By default, average over the seeds rather than give each a column.
    has_default = remaining and (remaining[0] != SEED or row_setting == SEED)
    column_setting = columns or (remaining[0] if has_default else None)
    fixed_settings = [name for name in swept if name not in (row_setting, column_setting, SEED)]
    tables: dict[tuple[str, ...], dict[tuple[str, str], list[Row]]] = {}
    for row in results:
        table = tables.setdefault(tuple(row.values[name] for name in fixed_settings), {})
        position = (row.values[row_setting], row.values[column_setting] if column_setting else "")
        table.setdefault(position, []).append(row)
    return [
        Pivot(
            fixed=dict(zip(fixed_settings, key, strict=True)),
            rows=row_setting,
            columns=column_setting,
            row_values=swept[row_setting],
            column_values=swept[column_setting] if column_setting else [""],
            groups={
                position: Group(rows=seeds, metric=metric) for position, seeds in table.items()
            },
        )
        for key, table in tables.items()
    ]


def pivot_by_name(results: Sequence[Row], metric: str) -> Pivot:
    """Return one column with a group for each name in `Row.cell`, for rows without settings."""
    names = list(dict.fromkeys(row.cell for row in results))
    groups = {
        (name, ""): Group(rows=[row for row in results if row.cell == name], metric=metric)
        for name in names
    }
    return Pivot(
        fixed={}, rows="", columns=None, row_values=names, column_values=[""], groups=groups
    )


def tabulated_metric(results: Sequence[Row]) -> str:
    """Return the metric to tabulate: "accuracy", or "loss" for problems without accuracy."""
    return "loss" if all(math.isnan(row.accuracy) for row in results) else "accuracy"


def recorded_metrics(results: Sequence[Row]) -> list[str]:
    """Return the names of all recorded metrics, with the main one first."""
    extras = [name for row in results for name in row.extra]
    recorded = [
        name
        for name in (*ROW_METRICS, *OTHER_METRICS, GAP, *TIME_METRICS)
        if not all(math.isnan(row.get(name)) for row in results)
    ]
    return list(dict.fromkeys([tabulated_metric(results), "loss", *extras, *recorded]))


def require_metrics(results: Sequence[Row], names: Sequence[str]) -> list[str]:
    """Return the names under which metrics were recorded, or raise ValueError if one was not."""
    known = recorded_metrics(results)
    names = list(recorded_names(names, known))
    if unknown := [name for name in names if name not in known]:
        raise not_recorded(unknown[0], known)
    return names


def shows_times(results: Sequence[Row], followers: Collection[str] = ()) -> bool:
    """Return whether times get a table, because a swept cluster or method changes them."""
    others = [name for name in results[0].values if not name.startswith("method")]
    others = [name for name in others if name not in followers]
    by_method = any(_times_differ(group.rows) for group in grouped(results, others).values())
    return by_method or plots_times(results)


def plots_times(results: Sequence[Row]) -> bool:
    """Return whether times also get a figure, because a swept cluster changes them."""
    return any(name.startswith("cluster") for name in results[0].values) and _times_differ(results)


def _times_differ(results: Sequence[Row]) -> bool:
    times = [row.seconds for row in results if row.seconds > 0 and not row.error]
    return max(times, default=0) > LEAST_TIME_RATIO * min(times, default=0)


def format_cells(groups: Mapping[Any, Group]) -> dict[Any, str]:
    """Format each group as "96.4 ± 0.7", "96.4, 1 of 3 diverged" or "diverged"."""
    texts = {place: failure_text(group) for place, group in groups.items()}
    finished = {place: group for place, group in groups.items() if group.failed < len(group.rows)}
    # A problem without an accuracy shows its loss among the accuracies of other problems.
    numbers = [
        replace(group, metric="loss") if group.metric in PERCENT_METRICS else group
        for group in finished.values()
    ]
    number_texts = format_alike([_cell_summary(group) for group in numbers], 3)
    for (place, group), text in zip(finished.items(), number_texts, strict=True):
        if group.metric in PERCENT_METRICS:
            percent = Summary(100 * value for value in _cell_summary(group).values)
            text = f"loss {text}" if math.isnan(percent.mean) else percent.text(".1f")
        texts[place] = ", ".join(filter(None, [text, texts[place], group.shortfall]))
    return texts


def _cell_summary(group: Group) -> Summary:
    return group._summary.out_of(len(group.rows))


def failure_text(group: Group) -> str:
    """Return "diverged", "1 of 3 failed" or "stopped", or "" if no run has an error."""
    kinds = {failure_of(row.error) for row in group.rows if row.error}
    word = "failed"
    if kinds == {Failure.STOPPED}:
        word = "stopped"
    elif kinds == {Failure.DIVERGED}:
        word = "diverged"
    return summarize_labels([word if row.error else None for row in group.rows])
