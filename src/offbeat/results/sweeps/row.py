"""Sweep results: a `Row` for each cell (one run), a `Group` of rows over seeds, and sweep.csv."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol

from ...charts.summary import Summary
from ...experiments.description import describe_saved
from ...experiments.metrics import COLUMNS, GAP, PENALTY
from ...migrations.kinds import read_error, read_notes
from ...runs.batch_losses import Start, start_of
from ...runs.curves import budget_miss
from ...runs.files import read_cell_run, read_metrics, read_state_names
from ...runs.naming import without_replaced
from ...runs.notes import other_notes
from ...runs.outcome import SHORTFALL_LABELS, has_flat_loss, stop_text, summarize_labels
from ...runs.run import Run, load_run
from ...textio.csv_output import write_rows
from ...util.errors import error_fields
from ...util.fields import have_equal_fields

SEED = "seed"
ROW_METRICS = ("accuracy", "loss", "seconds", "samples", "staleness_mean", "staleness_max", "bytes")
"""The metrics that are fields of `Row`."""
OTHER_METRICS = tuple(name for name in COLUMNS if name not in ROW_METRICS)
"""The remaining columns of metrics.csv, which are keys of `Row.others`."""
TIME_METRICS = ("busy_seconds", "idle_seconds", "idle_share")
"""The other keys of `Row.others`: how long an average worker computed and waited, by `Run.busy`."""


@dataclass(frozen=True, kw_only=True)
class Row:
    """The final evaluation of one cell. Values missing after a failure are NaN.

    Args:
        cell: the name of the cell's run directory.
        values: the value of each swept setting as text, keyed by setting name.
        seconds: duration of the run, which is virtual unless the sweep is real.
        bytes: bytes sent by all nodes.
        error: the error message, if the run failed.
        extra: the problem's own metrics, such as r2 or perplexity.
        others: the remaining columns of metrics.csv, such as train_loss, and the
            `TIME_METRICS`.
        stop: the reason for stopping, in words.
        shortfall: how a run without an error fell short, such as "missed the target", or "".
        notes: the run's other warnings and remarks.
        barely_trained: whether the run ended as planned, but its loss hardly fell.
    """

    cell: str
    values: Mapping[str, str]
    accuracy: float = math.nan
    loss: float = math.nan
    seconds: float = math.nan
    samples: float = math.nan
    staleness_mean: float = math.nan
    staleness_max: float = math.nan
    bytes: float = math.nan
    error: str | None = None
    extra: Mapping[str, float] = field(default_factory=dict[str, float])
    others: Mapping[str, float] = field(default_factory=dict[str, float])
    stop: str = ""
    shortfall: str = ""
    notes: tuple[str, ...] = ()
    barely_trained: bool = False
    _start: Start | None = field(default=None, repr=False, compare=False)

    __eq__ = have_equal_fields

    def get(self, metric: str) -> float:
        """Return the final value of any metric, or NaN."""
        value = (
            getattr(self, metric) if metric in ROW_METRICS else self.others.get(metric, math.nan)
        )
        if metric == GAP and GAP not in self.others:
            # In sweep.csv, a cell without a penalty has NaN if other cells have one.
            penalty = 0.0 if math.isnan(self.get(PENALTY)) else self.get(PENALTY)
            value = self.loss - (self.get("train_loss") - penalty)
        return self.extra.get(metric, value)

    @property
    def measured(self) -> float:
        """The accuracy, or the loss for problems without accuracy."""
        return self.loss if math.isnan(self.accuracy) else self.accuracy


@dataclass(frozen=True, kw_only=True)
class Group:
    """Rows that differ only in their seed. Tables and figures both show their `mean`.

    Args:
        metric: what `mean` and `spread` describe. Defaults to `Row.measured`.
    """

    rows: Sequence[Row]
    metric: str | None = None

    @property
    def failed(self) -> int:
        """The number of runs that ended with an error."""
        return sum(row.error is not None for row in self.rows)

    @property
    def shortfall(self) -> str:
        """A phrase such as "2 of 3 missed the target", or "" if no run fell short."""
        return summarize_labels([row.shortfall for row in self.rows])

    @property
    def mean(self) -> float:
        """The mean of the runs that finished, or NaN if none did."""
        return self._summary.mean

    @property
    def spread(self) -> float:
        """The sample standard deviation of the runs that finished, or NaN for fewer than two."""
        return self._summary.deviation

    @property
    def _summary(self) -> Summary:
        return Summary(self._value_of(row) for row in self.rows if row.error is None)

    def _value_of(self, row: Row) -> float:
        """Return a row's metric, or NaN if its run did not finish."""
        if row.error is not None:
            return math.nan
        return row.get(self.metric) if self.metric else row.measured


def row_fields(run: Run) -> dict[str, Any]:
    """Return the fields of `Row` that a run determines."""
    last = run.metrics[-1]
    staleness = run.staleness
    return {
        **{name: last[name] for name in ROW_METRICS if name in COLUMNS},
        "seconds": run.seconds,
        "staleness_mean": float(staleness.mean()) if len(staleness) else 0.0,
        "staleness_max": int(staleness.max()) if len(staleness) else 0,
        "error": run.error,
        "extra": last.extra,
        "others": {name: last[name] for name in OTHER_METRICS} | _times_of(run),
        "stop": stop_text(run),
        "shortfall": miss.label if (miss := budget_miss(run)) else "",
        "notes": other_notes(run),
    }


def saved_row(cell: str, values: Mapping[str, str], stored: Mapping[str, Any]) -> Row:
    """Return the row of a cell whose result file has these contents."""
    measured, extra, others = (
        {name: math.nan if value is None else value for name, value in part.items()}
        for part in (stored["measured"], stored.get("extra", {}), stored.get("others", {}))
    )
    row = Row(
        cell=cell,
        values=values,
        error=read_error(stored),
        extra=extra,
        others=others,
        stop=stored.get("stop", ""),
        shortfall=stored.get("shortfall", ""),
        notes=tuple(read_notes(stored)),
    )
    return replace(row, **measured)


def _times_of(run: Run) -> dict[str, float]:
    is_timed = run.seconds > 0 and run.mode != "replay" and len(run.trace.gradients) > 0
    busy = float(run.busy.mean()) if is_timed else math.nan
    return {
        "busy_seconds": busy * run.seconds,
        "idle_seconds": (1 - busy) * run.seconds,
        "idle_share": 1 - busy,
    }


def fill_missing_fields(row: Row, folder: Path) -> Row:
    """Complete a saved row from its cell's run directory, as far as that can be read."""
    row = _with_fields_of_run(row, folder)
    if math.isnan(row.get("idle_share")) and (folder / "trace.npz").is_file():
        with suppress(ValueError):
            row = replace(row, others={**row.others, **_times_of(load_run(folder))})
    saved = {"loss": row.loss, "train_loss": row.get("train_loss"), **row.extra}
    upgraded = dict(saved)
    with suppress(AttributeError, KeyError, OSError, TypeError, ValueError):
        cell = read_cell_run(folder, [upgraded])
        description = describe_saved(cell.config, cell.record.get("description"))
        evaluations = read_metrics(folder / "metrics.csv")
        if not row.error and row.shortfall not in SHORTFALL_LABELS:
            row = replace(row, barely_trained=has_flat_loss(evaluations, description.problem))
        row = replace(row, _start=start_of(description, evaluations, read_state_names(folder)))
    added = {name: value for name, value in upgraded.items() if name not in saved}
    return replace(row, others={**row.others, **added})


def _with_fields_of_run(row: Row, folder: Path) -> Row:
    if row.stop or not (folder / "metrics.csv").is_file():
        return row
    last = read_metrics(folder / "metrics.csv")[-1]
    row = replace(
        row, extra=row.extra or last.extra, others={name: last[name] for name in OTHER_METRICS}
    )
    with suppress(ValueError):  # A sweep with `light=True` saves no trace, so loading fails.
        fields = row_fields(load_run(folder))
        return replace(row, stop=fields["stop"], shortfall=fields["shortfall"])
    return row


class HasValues(Protocol):
    """A row, or the cell that it comes from."""

    @property
    def values(self) -> Mapping[str, str]: ...


def swept_values(cells: Sequence[HasValues]) -> dict[str, list[str]]:
    """Return the values of each swept setting, in order."""
    names = cells[0].values
    return {name: list(dict.fromkeys(cell.values[name] for cell in cells)) for name in names}


def grouped(
    rows: Sequence[Row], names: Sequence[str], metric: str | None = None
) -> dict[tuple[str, ...], Group]:
    """Return the rows that share each combination of the named settings' values."""
    by_values: dict[tuple[str, ...], list[Row]] = {}
    for row in rows:
        by_values.setdefault(tuple(row.values[name] for name in names), []).append(row)
    return {values: Group(rows=members, metric=metric) for values, members in by_values.items()}


def no_effect_notes(rows: Sequence[Row]) -> list[str]:
    """Name the swept settings of the optimizer whose values all gave the same loss."""
    swept = list(rows[0].values)
    notes: list[str] = []
    for name in (name for name in swept if name.startswith("optimizer.")):
        groups = grouped(rows, [other for other in swept if other != name]).values()
        judged = [g.rows for g in groups if len(g.rows) > 1 and not all(r.error for r in g.rows)]
        if judged and all(row.loss == same[0].loss for same in judged for row in same):
            notes.append(
                f"{name} had no effect on the loss, as happens if every parameter group has its "
                "own value"
            )
    return notes


def as_shown(rows: Sequence[Row], hidden: Collection[str] = ()) -> list[Row]:
    """Return the rows without `hidden` settings, and without arguments that the sweep replaced."""

    def shown(values: Mapping[str, str]) -> dict[str, str]:
        kept = (name for name in values if name not in hidden)
        return {name: without_replaced(name, values[name], values) for name in kept}

    return [replace(row, values=shown(row.values)) for row in rows]


def write_csv(rows: Sequence[Row], path: Path | str) -> None:
    """Write one CSV row per cell with its settings, metrics and error."""
    write_rows(Path(path), *csv_table(rows))


def csv_table(rows: Sequence[Row]) -> tuple[list[str], list[list[object]]]:
    """Return the column names and rows of sweep.csv."""
    fields = [*ROW_METRICS, "error"]
    extra = list(dict.fromkeys(name for row in rows for name in row.extra))
    leading = ["cell", *rows[0].values, *fields]
    trailing = [*OTHER_METRICS, "stop", "shortfall", "error_kind", *TIME_METRICS]
    # Prefix a problem's own metric if another column already has its name.
    extra_names = [f"metric.{name}" if name in (*leading, *trailing) else name for name in extra]
    return [*leading, *extra_names, *trailing], [
        [
            row.cell,
            *row.values.values(),
            *(getattr(row, name) for name in fields),
            *(row.extra.get(name, math.nan) for name in extra),
            *map(row.get, OTHER_METRICS),
            row.stop,
            row.shortfall,
            error_fields(row.error)["error_kind"],
            *(row.others.get(name, math.nan) for name in TIME_METRICS),
        ]
        for row in rows
    ]
