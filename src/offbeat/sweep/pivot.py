"""Pivot tables of a sweep's means and standard deviations."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ..grid.early_stopping import is_stopped
from .results import SEED, Group, Row, swept_values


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
    results: Sequence[Row], rows: str | None = None, columns: str | None = None
) -> list[Pivot]:
    """Return one table per combination of the settings other than rows, columns and seed.

    Args:
        rows: the row setting. Defaults to the first swept setting other than the seed.
        columns: the column setting. Defaults to the next swept setting.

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
            groups={position: Group(rows=seeds) for position, seeds in table.items()},
        )
        for key, table in tables.items()
    ]


def tabulated_metric(results: Sequence[Row]) -> str:
    """Return the metric to tabulate: "accuracy", or "loss" for problems without accuracy."""
    return "loss" if all(math.isnan(row.accuracy) for row in results) else "accuracy"


def format_group(group: Group | None, measure: str) -> str:
    """Format a group as "96.4 ±0.7", "96.4 ±0.7, missed the target" or "1 of 3 diverged".

    `measure` is the metric that the table's title names: "accuracy" or "loss".
    """
    if group is None:
        return ""
    shortfall = f", {group.shortfall}" if group.shortfall and not group.failed else ""
    return _value_text(group, measure) + shortfall


def _value_text(group: Group, measure: str) -> str:
    if group.failed:
        errors = [row.error for row in group.rows if row.error is not None]
        if all(map(is_stopped, errors)):
            return "stopped"
        word = "diverged" if all(e.startswith("diverged") for e in errors) else "failed"
        all_failed = group.failed == len(group.rows)
        return word if all_failed else f"{group.failed} of {len(group.rows)} {word}"
    mean, spread = group.mean, group.spread
    if any(math.isnan(row.accuracy) for row in group.rows):
        # If other problems in the table have an accuracy, the title does not mention the loss.
        prefix = "" if measure == "loss" else "loss "
        text = f"{mean:.3g}" if math.isnan(spread) else f"{mean:.3g} ±{spread:.2g}"
        return f"{prefix}{text}"
    return f"{100 * mean:.1f}" if math.isnan(spread) else f"{100 * mean:.1f} ±{100 * spread:.1f}"


def markdown_table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format a pivot table as Markdown."""
    lines = [head, ["---"] * len(head), *rows]
    return "".join(f"| {' | '.join(map(_escape_markdown, line))} |\n" for line in lines)


def _escape_markdown(cell: str) -> str:
    """Escape what Markdown would read as a column, emphasis, link, HTML or formula."""
    # Besides | * ` $ ~ <, match "(" after "]", "_" unless it follows a letter or digit, and a
    # backslash unless a space follows it.
    return re.sub(r"[|*`$~<]|(?<=\])\(|(?<![^\W_])_|\\(?! )", r"\\\g<0>", cell)
