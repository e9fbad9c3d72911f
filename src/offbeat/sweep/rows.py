"""The result of a sweep, with its tables and charts."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import starmap
from typing import TYPE_CHECKING

from ..charts.model import Chart, Exhibits, Mark, Panel, Series, Table
from ..experiments.config_diff import within
from ..experiments.curves import FRACTIONS, metric_label
from ..experiments.description import Description
from ..experiments.metrics import ceiling_of
from ..experiments.naming import RATE, setting_label, value_label
from ..experiments.setting_text import rates_text, setup_text
from .pivot import Pivot, measure_of, pivot, text_of
from .results import MEASURED, OTHERS, SEED, Group, Row, columns_of, csv_table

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
        """Set the attributes, given a function that returns the settings of a cell."""
        swept = list(self[0].values)
        unlike = {tuple(v for k, v in r.values.items() if within(k, "optimizer")): r for r in self}
        about = list(map(read, unlike.values()))
        self.split, self.rates = about[0].evaluate_on, "" if RATE in swept else rates_text(about)
        self.setup = f"{setup_text([(about[0], 'simulated')], swept)} {self.rates}".strip()

    @property
    def shortfall(self) -> str:
        """A sentence that counts the runs that fell short, or ""."""
        counts = Group(rows=self).shortfall
        return counts and f"The results include runs that fell short: {counts}."

    def to_dataframe(self) -> DataFrame:
        """Return one row per cell, with the columns of sweep.csv. Swept values are text."""
        from pandas import DataFrame

        names, cells = csv_table(self)
        return DataFrame(cells, columns=names)

    def exhibits(self, metrics: Sequence[str] | None = None) -> Exhibits:
        """Return a chart and the pivot tables of each metric.

        By default, the main metric gets both, and the loss and custom metrics get only charts.

        Raises:
            ValueError: if a metric was not recorded.
        """
        main, extras = measure_of(self), [name for row in self for name in row.extra]
        names = [
            name for name in (*MEASURED, *OTHERS) if not all(math.isnan(r.get(name)) for r in self)
        ]
        known = dict.fromkeys([main, "loss", *extras, *names])
        for name in set(metrics or ()) - known.keys():
            raise ValueError(f"{name!r} was not recorded; choose from {', '.join(known)}")
        charts: dict[str, Chart] = {}
        tables: dict[str, Table] = {}
        for metric in metrics or dict.fromkeys([main, "loss", *extras]):
            stem = "sweep" if metric == main else f"sweep-{metric}"
            charts[stem] = self.chart(metric)
            tables |= self.tables(metric, stem) if metrics or metric == main else {}
        swept = [setting_label(name) for name in self[0].values if name != SEED]
        return Exhibits(charts, tables, f"Sweep over {', '.join(swept) or SEED}")

    @property
    def axis(self) -> str | None:
        """The first swept setting other than the seed that has several values, all numbers."""
        over = columns_of(self).items()
        return next((n for n, v in over if n != SEED and v[1:] and _numbers(v)), None)

    def _repr_html_(self) -> str | None:
        return "".join(table.html() for table in self.exhibits().tables.values()) if self else None

    def tables(self, metric: str, stem: str) -> dict[str, Table]:
        """Return the pivot tables of a metric, by the names of their files."""
        pivots, tables = self._pivots(metric), dict[str, Table]()
        measure = "accuracy" if metric in FRACTIONS else "loss"
        for k, found in enumerate(pivots, 1):
            columns = [_column(found, v) or metric_label(metric) for v in found.column_values]
            rows = [
                [row] + [text_of(found.groups.get((row, v)), measure) for v in found.column_values]
                for row in found.row_values
            ]
            rows = [[cell.replace(" ±", " ± ") for cell in row] for row in rows]
            title = ", ".join(filter(None, [f"Final {self._quantity(metric)}", _fixed(found)]))
            table = Table(title, [setting_label(found.rows), *columns], rows, self._caption(found))
            tables[stem + f"-{k}" * (len(pivots) > 1)] = table
        return tables

    def chart(self, metric: str) -> Chart:
        """Return the final values of a metric against `axis`, or else the first swept setting."""
        pivots, scale = self._pivots(metric), 100 if metric in FRACTIONS else 1
        panels = [
            Panel(
                title=_fixed(found),
                y=self._quantity(metric),
                series=[_series(found, column, scale) for column in found.column_values],
                ceiling=scale if ceiling_of(metric) else None,
            )
            for found in pivots
        ]
        means = [
            m.mean for p in panels for s in p.series for m in s.marks if not math.isnan(m.mean)
        ]
        if scale == 1 and max(means, default=0) > 50 * min(means, default=0) > 0:
            panels = [replace(panel, log=True) for panel in panels]
        numbers = _numbers(pivots[0].row_values)
        return Chart(
            kind="line" if numbers else "bar",
            x=setting_label(pivots[0].rows),
            panels=panels,
            log=len(numbers) > 2 and max(numbers) >= 8 * min(numbers) > 0,
            discrete=True,
            title=f"Final {self._quantity(metric)}",
            caption=self._caption(pivots[0]),
        )

    def _pivots(self, metric: str) -> list[Pivot]:
        """Return a metric's pivots, passing it as `accuracy` if it is a fraction, else `loss`."""
        if metric in FRACTIONS:
            return pivot([replace(row, accuracy=row.get(metric)) for row in self], self.axis)
        return pivot([replace(r, accuracy=math.nan, loss=r.get(metric)) for r in self], self.axis)

    def _quantity(self, metric: str) -> str:
        return metric_label(metric, self.split) + " (%)" * (metric in FRACTIONS)

    def _caption(self, found: Pivot) -> str:
        seeds = max(len(group.rows) for group in found.groups.values())
        spread = f"Mean ± standard deviation over {seeds} seeds." * (seeds > 1)
        return " ".join(filter(None, [self.setup, spread, self.shortfall]))


def _fixed(found: Pivot) -> str:
    return ", ".join(starmap(value_label, found.fixed.items()))


def _column(found: Pivot, value: str) -> str:
    return value_label(found.columns, value) if found.columns else ""


def _numbers(texts: Sequence[str]) -> list[float]:
    """Return the values if all are finite numbers, and otherwise none."""
    with suppress(ValueError):
        return list(map(float, texts)) * all(math.isfinite(float(text)) for text in texts)
    return []


def _series(found: Pivot, column: str, scale: float) -> Series:
    def value(row: Row) -> float:
        return math.nan if row.error else scale * row.accuracy if scale > 1 else row.loss

    marks: list[Mark] = []
    events: list[Mark] = []
    for x, row in zip(
        _numbers(found.row_values) or found.row_values, found.row_values, strict=True
    ):
        if group := found.groups.get((row, column)):
            marks.append(Mark(x, list(map(value, group.rows))))
            labels = dict.fromkeys(row.shortfall for row in group.rows if row.shortfall)
            events += [replace(marks[-1], note=f"a run {' or '.join(labels)}")] if labels else []
    return Series(_column(found, column), marks, events=events)
