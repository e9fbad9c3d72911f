"""The result of a sweep, with its tables and charts."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import starmap
from typing import TYPE_CHECKING

from ..charts.model import Chart, Exhibits, Mark, Panel, Series, Table
from ..experiments.config_diff import is_within
from ..experiments.curves import PERCENT_METRICS, metric_label
from ..experiments.description import Description
from ..experiments.metrics import ceiling_of
from ..experiments.naming import LR_SETTING, setting_label, value_label
from ..experiments.setting_text import rates_text, setup_text
from .pivot import Pivot, format_group, pivot, tabulated_metric
from .results import OTHER_METRICS, ROW_METRICS, SEED, Group, Row, csv_table, swept_values

if TYPE_CHECKING:
    from pandas import DataFrame


class Rows(list[Row]):
    """The result of a sweep: a list with one row per cell. A notebook displays its tables.

    Attributes:
        split: the data split that the cells were evaluated on.
        setup: sentences that name the method, problem, cluster, partition and budget.
        rates: the last sentence of `setup`, which gives the learning rates; "" if they are swept.
    """

    split = ""
    setup = ""
    rates = ""

    def describe(self, read: Callable[[Row], Description]) -> None:
        """Set `split`, `setup` and `rates`. `read` returns the settings of a row's cell."""
        swept = list(self[0].values)
        # Read one cell per choice of optimizer, since each may have its own learning rate.
        by_optimizer = {
            tuple(value for name, value in row.values.items() if is_within(name, "optimizer")): row
            for row in self
        }
        descriptions = list(map(read, by_optimizer.values()))
        self.split = descriptions[0].evaluate_on
        self.rates = "" if LR_SETTING in swept else rates_text(descriptions)
        self.setup = f"{setup_text([(descriptions[0], 'simulated')], swept)} {self.rates}".strip()

    @property
    def shortfall(self) -> str:
        """A sentence that counts the runs that fell short, as by missing the target, or ""."""
        counts = Group(rows=self).shortfall
        return f"The results include runs that fell short: {counts}." if counts else ""

    def to_dataframe(self) -> DataFrame:
        """Return one row per cell, with the columns of sweep.csv. Swept values are text."""
        from pandas import DataFrame

        names, cells = csv_table(self)
        return DataFrame(cells, columns=names)

    def exhibits(self, metrics: Sequence[str] | None = None) -> Exhibits:
        """Return a chart and the pivot tables of each metric.

        By default, the main metric (the accuracy, or else the loss) gets both, and the loss and
        custom metrics get only charts.

        Raises:
            ValueError: if a metric was not recorded.
        """
        main, extras = tabulated_metric(self), [name for row in self for name in row.extra]
        recorded = [
            name
            for name in (*ROW_METRICS, *OTHER_METRICS)
            if not all(math.isnan(r.get(name)) for r in self)
        ]
        known = dict.fromkeys([main, "loss", *extras, *recorded])
        if unknown := set(metrics or ()) - known.keys():
            name = next(iter(unknown))
            raise ValueError(f"{name!r} was not recorded; choose from {', '.join(known)}")
        charts: dict[str, Chart] = {}
        tables: dict[str, Table] = {}
        for metric in metrics or dict.fromkeys([main, "loss", *extras]):
            stem = "sweep" if metric == main else f"sweep-{metric}"
            charts[stem] = self.chart(metric)
            if metrics or metric == main:
                tables |= self.tables(metric, stem)
        swept = [setting_label(name) for name in self[0].values if name != SEED]
        return Exhibits(charts, tables, f"Sweep over {', '.join(swept) or SEED}")

    @property
    def axis(self) -> str | None:
        """The first swept setting other than the seed that has several values, all numbers."""
        for name, values in swept_values(self).items():
            if name != SEED and len(values) > 1 and _parse_numbers(values):
                return name
        return None

    def _repr_html_(self) -> str | None:
        return "".join(table.html() for table in self.exhibits().tables.values()) if self else None

    def tables(self, metric: str, stem: str) -> dict[str, Table]:
        """Return the pivot tables of a metric, keyed by `stem`, which is numbered if needed."""
        pivots, tables = self._pivots(metric), dict[str, Table]()
        measure = "accuracy" if metric in PERCENT_METRICS else "loss"
        for k, grid in enumerate(pivots, 1):
            columns = [_column_label(grid, v) or metric_label(metric) for v in grid.column_values]
            rows = [
                [row]
                + [format_group(grid.groups.get((row, v)), measure) for v in grid.column_values]
                for row in grid.row_values
            ]
            rows = [[cell.replace(" ±", " ± ") for cell in row] for row in rows]
            title = ", ".join(filter(None, [f"Final {self._quantity(metric)}", _fixed_text(grid)]))
            table = Table(title, [setting_label(grid.rows), *columns], rows, self._caption(grid))
            tables[f"{stem}-{k}" if len(pivots) > 1 else stem] = table
        return tables

    def chart(self, metric: str) -> Chart:
        """Return the final values of a metric against `axis`, or else the first swept setting."""
        pivots, scale = self._pivots(metric), 100 if metric in PERCENT_METRICS else 1
        panels = [
            Panel(
                title=_fixed_text(table),
                y=self._quantity(metric),
                series=[_series(table, column, scale) for column in table.column_values],
                ceiling=scale if ceiling_of(metric) else None,
            )
            for table in pivots
        ]
        means = [
            m.mean for p in panels for s in p.series for m in s.marks if not math.isnan(m.mean)
        ]
        # Use logarithmic axes for positive values that span a wide range.
        lowest, highest = min(means, default=0), max(means, default=0)
        if scale == 1 and lowest > 0 and highest > 50 * lowest:
            panels = [replace(panel, log=True) for panel in panels]
        x_values = _parse_numbers(pivots[0].row_values)
        return Chart(
            kind="line" if x_values else "bar",
            x=setting_label(pivots[0].rows),
            panels=panels,
            log=len(x_values) > 2 and min(x_values) > 0 and max(x_values) >= 8 * min(x_values),
            discrete=True,
            title=f"Final {self._quantity(metric)}",
            caption=self._caption(pivots[0]),
        )

    def _pivots(self, metric: str) -> list[Pivot]:
        """Return a metric's pivot tables.

        `pivot` tabulates only accuracy or loss, so the metric is copied into `accuracy` if it is a
        fraction, and into `loss` otherwise.
        """
        if metric in PERCENT_METRICS:
            return pivot([replace(row, accuracy=row.get(metric)) for row in self], self.axis)
        return pivot([replace(r, accuracy=math.nan, loss=r.get(metric)) for r in self], self.axis)

    def _quantity(self, metric: str) -> str:
        return metric_label(metric, self.split) + (" (%)" if metric in PERCENT_METRICS else "")

    def _caption(self, table: Pivot) -> str:
        seeds = max(len(group.rows) for group in table.groups.values())
        spread = f"Mean ± standard deviation over {seeds} seeds." if seeds > 1 else ""
        return " ".join(filter(None, [self.setup, spread, self.shortfall]))


def _fixed_text(table: Pivot) -> str:
    return ", ".join(starmap(value_label, table.fixed.items()))


def _column_label(table: Pivot, value: str) -> str:
    return value_label(table.columns, value) if table.columns else ""


def _parse_numbers(texts: Sequence[str]) -> list[float]:
    """Parse the texts if all are finite numbers, and otherwise return []."""
    with suppress(ValueError):
        numbers = list(map(float, texts))
        return numbers if all(map(math.isfinite, numbers)) else []
    return []


def _series(table: Pivot, column: str, scale: float) -> Series:
    """Return one column of a pivot table as a series, marking the runs that fell short.

    `scale` is 100 for a fraction, which `_pivots` put in `accuracy`, and 1 for a metric in `loss`.
    """

    def value(row: Row) -> float:
        if row.error:
            return math.nan
        return scale * row.accuracy if scale > 1 else row.loss

    marks: list[Mark] = []
    events: list[Mark] = []
    positions = _parse_numbers(table.row_values) or table.row_values
    for x, row in zip(positions, table.row_values, strict=True):
        if group := table.groups.get((row, column)):
            marks.append(Mark(x, list(map(value, group.rows))))
            labels = dict.fromkeys(row.shortfall for row in group.rows if row.shortfall)
            if labels:
                events.append(replace(marks[-1], note=f"a run {' or '.join(labels)}"))
    return Series(_column_label(table, column), marks, events=events)
