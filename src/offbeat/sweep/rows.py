"""The result of a sweep, with its tables and charts."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from ..exhibits.model import Chart, Exhibits, Mark, Panel, Position, Series, Table
from ..experiments.curves import metric_label
from .pivot import Pivot, measure_of, pivot, text_of
from .results import SEED, Row, csv_table

if TYPE_CHECKING:
    from pandas import DataFrame


class Rows(list[Row]):
    """The result of a sweep: a list with one row per cell. A notebook displays its tables.

    Attributes:
        split: the data split that the cells were evaluated on.
        setup: sentences that name the method, problem, cluster, partition and budget.
    """

    split = ""
    setup = ""

    def to_dataframe(self) -> DataFrame:
        """Return one row per cell, with the columns of sweep.csv. Swept values are text."""
        from pandas import DataFrame

        names, cells = csv_table(self)
        return DataFrame(cells, columns=names)

    def exhibits(self, metrics: Sequence[str] | None = None) -> Exhibits:
        """Return a chart and the pivot tables of each metric.

        By default, the loss and the problem's own metrics get charts, and only the main one tables.

        Raises:
            ValueError: if a metric was not recorded.
        """
        main, extras = measure_of(self), [name for row in self for name in row.extra]
        known = dict.fromkeys([main, "loss", *extras, "seconds", "staleness_mean", "bytes"])
        for name in set(metrics or ()) - known.keys():
            raise ValueError(f"{name!r} was not recorded; choose from {', '.join(known)}")
        charts: dict[str, Chart] = {}
        tables: dict[str, Table] = {}
        for metric in metrics or dict.fromkeys([main, "loss", *extras]):
            # A pivot shows `loss` for rows without an accuracy.
            rows = [replace(r, accuracy=math.nan, loss=_value(r, metric)) for r in self]
            pivots = pivot(self if metric == "accuracy" else rows)
            stem = "sweep" if metric == main else f"sweep-{metric}"
            charts[stem] = self._chart(pivots, metric)
            for k, found in enumerate(pivots if metrics or metric == main else (), 1):
                tables[stem + f"-{k}" * (len(pivots) > 1)] = self._table(found, metric)
        swept = [name for name in self[0].values if name != SEED]
        return Exhibits(charts, tables, f"Sweep over {', '.join(swept) or SEED}")

    def _repr_html_(self) -> str | None:
        return "".join(table.html() for table in self.exhibits().tables.values()) if self else None

    def _quantity(self, metric: str) -> str:
        return metric_label(metric, self.split) + " (%)" * (metric == "accuracy")

    def _caption(self, found: Pivot) -> str:
        seeds = max(len(group.rows) for group in found.groups.values())
        spread = f" Mean ± standard deviation over {seeds} seeds." * (seeds > 1)
        return (self.setup + spread).strip()

    def _table(self, found: Pivot, metric: str) -> Table:
        head = [found.rows, *(_column(found, value) or metric for value in found.column_values)]
        measure = "accuracy" if metric == "accuracy" else "loss"
        rows = [
            [row] + [text_of(found.groups.get((row, v)), measure) for v in found.column_values]
            for row in found.row_values
        ]
        rows = [[cell.replace(" ±", " ± ") for cell in row] for row in rows]
        title = ", ".join(filter(None, [f"Final {self._quantity(metric)}", _fixed(found)]))
        return Table(title, head, rows, self._caption(found))

    def _chart(self, pivots: Sequence[Pivot], metric: str) -> Chart:
        panels = [
            Panel(title=_fixed(found), y=self._quantity(metric), series=_series(found, metric))
            for found in pivots
        ]
        means = [
            m.mean for p in panels for s in p.series for m in s.marks if not math.isnan(m.mean)
        ]
        if metric != "accuracy" and max(means, default=0) > 50 * min(means, default=0) > 0:
            panels = [replace(panel, log=True) for panel in panels]
        numbers = [x for x in _positions(pivots[0]) if not isinstance(x, str)]
        return Chart(
            kind="line" if numbers else "bar",
            x=pivots[0].rows,
            panels=panels,
            log=len(numbers) > 2 and max(numbers) >= 8 * min(numbers) > 0,
            discrete=True,
            title=f"Final {self._quantity(metric)}",
            caption=self._caption(pivots[0]),
        )


def _value(row: Row, metric: str) -> float:
    return row.extra.get(metric, getattr(row, metric, math.nan))


def _fixed(found: Pivot) -> str:
    return ", ".join(f"{name}={value}" for name, value in found.fixed.items())


def _column(found: Pivot, value: str) -> str:
    return f"{found.columns}={value}" if found.columns else ""


def _positions(found: Pivot) -> list[Position]:
    try:
        return [float(value) for value in found.row_values]
    except ValueError:
        return list(found.row_values)


def _series(found: Pivot, metric: str) -> list[Series]:
    def value(row: Row) -> float:
        return math.nan if row.error else 100 * row.accuracy if metric == "accuracy" else row.loss

    return [
        Series(
            _column(found, column),
            [
                Mark(x, list(map(value, group.rows)))
                for x, row in zip(_positions(found), found.row_values, strict=True)
                if (group := found.groups.get((row, column)))
            ],
        )
        for column in found.column_values
    ]
