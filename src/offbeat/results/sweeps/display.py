"""The text, tables and charts of final values, for sweeps, comparisons and analyses."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from ...charts.model import Chart, Exhibits, Kind, Panel, Table
from ...charts.numbers import is_wide
from ...charts.summary import Summary, format_alike
from ...experiments.work import EQUAL_TIME_NOTE, Work, untimed_differences
from ...grid.cell_names import followers
from ...runs.batch_losses import INCOMPARABLE_NOTE, LOSS_METRICS, are_incomparable
from ...runs.curves import PERCENT_METRICS, metric_label
from ...runs.naming import setting_label, value_words
from ...runs.setting_text import legend_label
from ...util.errors import failure_of
from ...util.notices import join_names
from ..ranking.design import NONE_REMAINS
from ..rows.lines import parse_numbers
from .layout import Layout
from .overview import long_table, wide_table
from .panels import column_label, fixed_text, in_panel, panels_of, positions_of, reference_heights
from .pivot import (
    Pivot,
    format_cells,
    pivot,
    pivot_by_name,
    plots_times,
    recorded_metrics,
    require_metrics,
    shows_times,
    tabulated_metric,
)
from .row import SEED, Group, Row, as_shown, grouped, swept_values
from .selection import require_setting

_DEVIATION = "Mean ± standard deviation over {} seeds."
_MAX_LINK_CHARS = 100
"""The longest list of linked values in a caption. `Display.table` has all of them."""


@dataclass(frozen=True, kw_only=True)
class Display(Layout):
    """Rows with all that their tables and charts say. `Rows` documents the public methods.

    Rows without settings can only be charted, with a bar for each name in `Row.cell`.

    Args:
        training: sentences on the optimizer, batch size and schedule.
        time_to_stop: if the budget stops at an accuracy, what ranks: "seconds" or "epoch".
        works: what the gradients of each simulated cell compute. Real times include that work.
        unfinished: the note on missing runs, if there are any.
    """

    split: str = ""
    setup: str = ""
    rates: str = ""
    training: str = ""
    is_real: bool = False
    stops_at_loss: bool = False
    time_to_stop: str | None = None
    works: Mapping[str, Work] = field(default_factory=dict[str, Work])
    unfinished: str = ""

    @property
    def link_notes(self) -> list[str]:
        """Sentences that give the values of the linked settings."""
        notes: list[str] = []
        for link in self.links:
            values = [self.short(f"({', '.join(texts)})") for texts in grouped(self.rows, link)]
            listed = ", ".join(values)
            if len(listed) > _MAX_LINK_CHARS:
                listed = f"{len(values)} combinations"
            notes.append(f"Linked ({', '.join(map(setting_label, link))}): {listed}.")
        return notes

    @property
    def shortfall(self) -> str:
        counts = Group(rows=self.rows).shortfall
        return f"The results include runs that did not end as planned: {counts}." if counts else ""

    def exhibits(
        self, metrics: Sequence[str] | None, kind: str | None, x: str | None, y: str | None
    ) -> Exhibits:
        if kind not in (None, "heatmap"):
            raise ValueError(f"kind is {kind!r:.200}; choose heatmap, or leave it out")
        for axis, name in {"x": x, "y": y}.items():
            if name is not None:
                require_setting(axis, name, [*self.shown[0].values, *self.extra])
        is_map = kind is not None or y is not None
        main = tabulated_metric(self.rows)
        known = recorded_metrics(self.rows)
        extras = [name for row in self.rows for name in row.extra]
        charts: dict[str, Chart] = {}
        tables: dict[str, Table] = {}
        table_axes = (x, y) if x in self.extra or y in self.extra else ()

        def stem(names: Sequence[str]) -> str:
            return "sweep" if names == [main] else "-".join(["sweep", *names])

        for text in metrics or dict.fromkeys([main, "loss", *extras]):
            names = [text] if text in known else require_metrics(self.rows, text.split("+"))
            if not is_map:
                charts[stem(names)] = self.chart(*names, x=x)
            else:
                charts[f"{stem(names)}-heatmap"] = self.heatmap(names, x, y)
            for name in names if metrics or text == main else ():
                tables |= self.tables(name, stem([name]), *table_axes)
        for name in self._main_metrics[1:]:
            if not metrics or name == "train_loss":
                tables |= self.tables(name, stem([name]), *table_axes)
        if not (metrics or is_map) and plots_times(self.rows):
            charts[stem(["seconds"])] = replace(
                self.chart("seconds", x=x), title=self.title("seconds")
            )
        if self.selection.tuned:
            tables["sweep-best"] = self.table()
        elif self.links and self.table() not in tables.values():
            tables["sweep-settings"] = self.table()
        hidden = (SEED, *followers(self.links))
        swept = [setting_label(name) for name in self.rows[0].values if name not in hidden]
        return Exhibits(charts, tables, f"Sweep over {', '.join(swept) or SEED}", self.training)

    def printed_tables(self, rows: str | None = None, columns: str | None = None) -> list[Table]:
        """Return the tables of the main metrics, with the caption below the last.

        `rows` and `columns` name settings, as in `pivot`. Without them, each metric has one table.
        """
        if self.selection.tuned or (self.links and not (rows or columns)):
            return [self.table()]
        tables: list[Table] = []
        for name in self._main_metrics:
            if rows or columns or len(self.varied) <= 2:
                tables += self.tables(name, name, rows, columns).values()
            else:
                tables.append(wide_table(self.shown, self.varied, name, self.title(name)))
        *others, last = tables
        groups = (
            self.groups if SEED not in (rows, columns) else grouped(self.rows, [*self.varied, SEED])
        )
        caption = self._with_training(self._caption(groups.values(), self._main_metrics))
        return [*(replace(table, note="") for table in others), replace(last, note=caption)]

    def table(self, columns: Sequence[str] | None = None) -> Table:
        columns = [columns] if isinstance(columns, str) else columns
        settings = list(map(self._columns_of, self.groups))
        columns = [name for name in columns or () if not any(name in each for each in settings)]
        metrics = require_metrics(self.rows, columns or self._main_metrics)
        titles = {name: self.quantity(name) for name in metrics}
        caption = self._with_training(self._caption(self.groups.values(), metrics))
        return long_table(self.groups, settings, self.selection, titles, caption)

    def tables(
        self, metric: str, stem: str, x: str | None = None, y: str | None = None
    ) -> dict[str, Table]:
        x = x if x or y else self.axis
        display = self.against(x, y)
        pivots = display._pivots(metric, x, y)
        if display.lines.scattered or display.lines.is_sparse:
            return {stem: self.table([metric])}
        tables: dict[str, Table] = {}
        for k, grid in enumerate(pivots, 1):
            columns = [column_label(grid, v) or metric_label(metric) for v in grid.column_values]
            texts = format_cells(grid.groups)
            rows = [
                [value_words(grid.rows, row)]
                + [texts.get((row, v), "") for v in grid.column_values]
                for row in grid.row_values
            ]
            title = ", ".join(filter(None, [self.title(metric), fixed_text(grid)]))
            caption = self._with_training(display._caption(grid.groups.values(), [metric]))
            table = Table(title, [setting_label(grid.rows), *columns], rows, caption)
            tables[f"{stem}-{k}" if len(pivots) > 1 else stem] = table
        return tables

    def chart(self, metric: str, *others: str, x: str | None = None) -> Chart:
        x = x or self.axis
        display = self.against(x)
        drawn = {row.cell for row in display.rows}
        lacking = [row for row in self.shown if row.cell and row.cell not in drawn]
        return display._chart([metric, *others], x, lacking)

    def _chart(self, metrics: Sequence[str], x: str | None, lacking: Sequence[Row]) -> Chart:
        """Return the chart, with a horizontal line for the rows that are `lacking` its axis."""
        table = self._pivots(metrics[0], x)[0]
        x_values = parse_numbers(table.row_values)
        kind: Kind = "line" if x_values else "bar"
        if self.lines.scattered and (x_values or self.lines.has_ties):
            kind = "scatter"
        seeds = len(swept_values(self.rows).get(SEED, ()))
        if kind == "bar" and seeds > 1 and table.columns is None and len(table.row_values) > 1:
            kind = "paired"
        spread = "Points are means over {} seeds, and each thin line is one seed."
        panels: list[Panel] = []
        for name in metrics:
            pivots = self._pivots(name, x)
            for panel, grid in zip(self._panels(name, pivots), pivots, strict=True):
                heights = reference_heights(in_panel(lacking, grid), name)
                panels.append(replace(panel, references=heights))
        return Chart(
            kind=kind,
            x=setting_label(table.rows),
            panels=panels,
            log=is_wide(x_values),
            discrete=kind != "scatter" or self.lines.has_ties,
            title=f"Final {' and '.join(map(self.quantity, metrics))}",
            caption=self._caption(
                table.groups.values(), metrics, spread if kind == "paired" else _DEVIATION
            ),
        ).marked(self.unfinished and "unfinished")

    def heatmap(self, metrics: Sequence[str], x: str | None, y: str | None) -> Chart:
        """Return a metric over two settings, by default numeric, with panels for the other ones."""
        if len(metrics) > 1:
            raise ValueError(f"a heat map shows one metric; got {', '.join(metrics)}")
        numeric = self._numeric_settings()
        unused = iter([name for name in numeric if name not in (x, y)])
        x = x or next(unused, None)
        y = y or next(unused, None)
        if x is None or y is None:
            raise ValueError(
                "a heat map needs two swept settings with several numbers each, besides the seed; "
                f"this sweep has {', '.join(numeric) or 'none'}"
            )
        if x == y:
            raise ValueError(f"x and y are both {x!r:.200}; name two different settings")
        return self.against(x, y)._map(metrics[0], x, y)

    def _map(self, metric: str, x: str, y: str) -> Chart:
        pivots = self._pivots(metric, x, y)
        x_values = parse_numbers(pivots[0].row_values)
        is_numeric = x_values and parse_numbers(pivots[0].column_values)
        has_dots = self.lines.has_ties or (self.lines.is_sparse and is_numeric)
        heights = positions_of(y, pivots[0].column_values)
        panels = [
            replace(
                panel,
                y=setting_label(y),
                series=[
                    replace(series, name=height)
                    for series, height in zip(panel.series, heights, strict=True)
                ],
            )
            for panel in self._panels(metric, pivots)
        ]
        complete = [group for group in pivots[0].groups.values() if not group.failed]
        caption = self._caption(complete, [metric], "Mean over {} seeds.")
        if any(row.error for row in self.rows) and not has_dots:
            caption += " In the gray cells, runs diverged or did not finish."
        return Chart(
            kind="dots" if has_dots else "heatmap",
            log=bool(has_dots) and is_wide(x_values),
            discrete=bool(has_dots) and len(x_values) <= 5,
            x=setting_label(x),
            panels=panels,
            value=self.quantity(metric),
            title=f"Final {self.quantity(metric)}",
            caption=caption,
        ).marked(self.unfinished and "unfinished")

    def _panels(self, metric: str, pivots: Sequence[Pivot]) -> list[Panel]:
        return panels_of(self.rows, metric, self.quantity(metric), pivots, self.points)

    def _pivots(self, metric: str, x: str | None, y: str | None = None) -> list[Pivot]:
        if not self.shown[0].values:
            return [pivot_by_name(self.shown, metric)]
        return pivot(self.shown, x, y, metric)

    def quantity(self, metric: str) -> str:
        return metric_label(metric, self.split) + (" (%)" if metric in PERCENT_METRICS else "")

    def _caption(
        self, groups: Collection[Group], metrics: Collection[str], spread: str = _DEVIATION
    ) -> str:
        """Describe the setup, the statistics over seeds (`spread`), and where the runs ended."""
        counts = {len(group.rows) - group.failed for group in groups}
        fewest = min(counts - {0}, default=0)
        most = max(counts, default=0)
        seeds = f"{fewest} to {most}" if fewest < most else most
        sentences = [self.setup, self.lines.note, spread.format(seeds) if most > 1 else ""]
        if any(0 < group.failed < len(group.rows) for group in groups):
            finished = sum(row.error is None for row in self.rows)
            sentences.append(f"Means include only finished runs: {finished} of {len(self.rows)}.")
        if "seconds" in metrics and untimed_differences(set(self.works.values())):
            sentences.append(f"{EQUAL_TIME_NOTE}.")
        if not set(metrics).isdisjoint(LOSS_METRICS) and self._has_incomparable_losses:
            sentences.append(f"{INCOMPARABLE_NOTE}.")
        if raised := sum(failure_of(row.error).is_exception for row in self.rows):
            sentences.append(f"Unfinished: {raised} of {len(self.rows)} runs raised an exception.")
        losses = sorted(row.get("train_loss") for row in self.rows if not row.error)
        if self.stops_at_loss and losses:
            ends = format_alike([Summary(losses[:1]), Summary(losses[-1:])], 3)
            sentences.append(f"Final training loss: {' to '.join(dict.fromkeys(ends))}.")
        total = len(self.selection.combinations)
        if total and (count := sum(not group.rows for group in self.groups.values())):
            sentences.append(f"No best value in {count} of {total} combinations: {NONE_REMAINS}.")
        sentences.append(self._untrained_note)
        return " ".join(filter(None, [*sentences, self.shortfall, self.selection.note]))

    @cached_property
    def _has_incomparable_losses(self) -> bool:
        return are_incomparable(row._start for row in self.rows)

    @property
    def _untrained_note(self) -> str:
        """A sentence that names the combinations with runs that barely trained, or ""."""
        if all(row.barely_trained for row in self.rows):
            return "The model barely trained in every run."
        names: list[str] = []
        for key, group in grouped(self._shortened(as_shown(self.rows)), self.varied).items():
            count = sum(row.barely_trained for row in group.rows)
            if count:
                name = ", ".join(map(legend_label, self.varied, key)) or "these settings"
                is_partial = count < len(group.rows)
                names.append(f"{name} ({count} of {len(group.rows)} seeds)" if is_partial else name)
        return f"The model barely trained with {join_names(names)}." if names else ""

    def _with_training(self, caption: str) -> str:
        """Add the optimizer, batch size and schedule, which only the captions of tables have."""
        return f"{self.setup} {self.training}".strip() + caption.removeprefix(self.setup)

    def title(self, metric: str) -> str:
        seconds = "Wall-clock seconds" if self.is_real else "Simulated seconds"
        titles = {"seconds": seconds, "epoch": "Epochs"}
        return titles.get(metric, f"Final {self.quantity(metric)}")

    @property
    def _main_metrics(self) -> list[str]:
        """The metrics that get tables by default."""
        names = [tabulated_metric(self.rows)]
        if self.stops_at_loss and "train_loss" in recorded_metrics(self.rows):
            names += ["loss", "train_loss"]
        if self.is_real or shows_times(self.rows, followers(self.links)):
            names.append("seconds")
        names += filter(None, [self.time_to_stop, self.selection.metric])
        return list(dict.fromkeys(names))
