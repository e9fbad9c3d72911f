"""Apply the user's scales, labels and size to charts, for `offbeat.plot` and exports."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from ..util.notices import join_names
from .model import Chart, Exhibits, Mark, Series, Table, position_text

Scale = Literal["linear", "log"]
Labels = Mapping[str, str] | Sequence[str]
"""New names for series or categories: a mapping from the current names, or a list in order."""


@dataclass(frozen=True, kw_only=True)
class Look:
    """Overrides of a chart's scales, axis labels and size in inches. None keeps the default."""

    xscale: Scale | None = None
    yscale: Scale | None = None
    xlabel: str | None = None
    ylabel: str | None = None
    size: tuple[float, float] | None = None

    def __post_init__(self) -> None:
        for name, scale in (("xscale", self.xscale), ("yscale", self.yscale)):
            if scale not in (None, "linear", "log"):
                raise ValueError(f"{name} is {scale!r:.200}; choose linear or log")
        if self.size and not (len(self.size) == 2 and all(1 <= side <= 40 for side in self.size)):
            raise ValueError(f"size is {self.size!r:.200}; expected two numbers of 1 to 40 inches")

    def apply(self, chart: Chart) -> Chart:
        """Return the chart with these overrides."""
        panels = [
            replace(
                panel,
                y=panel.y if self.ylabel is None else self.ylabel,
                # Keep different quantities on separate scales, even if they get the same label.
                group=panel.group if self.ylabel is None else panel.group + panel.y,
                log=self.yscale == "log" if self.yscale else panel.log,
                limits=None if self.yscale == "log" and not panel.log else panel.limits,
            )
            for panel in chart.panels
        ]
        x = chart.x if self.xlabel is None else self.xlabel
        log = self.xscale == "log" if self.xscale else chart.log
        return replace(chart, panels=panels, x=x, log=log, size=self.size or chart.size)


@dataclass(frozen=True, repr=False)
class AbbreviatedTable(Table):
    """A table whose last stub column shortens the names in its chart, as "2" does "delay 2"."""

    full_names: Mapping[str, str] = field(default_factory=dict[str, str])


def resolve_labels(names: Sequence[str], labels: Labels | None) -> dict[str, str]:
    """Map each series name to its new name. Raises ValueError if `labels` does not fit them.

    For the names "LARS, batch size 32" and "LARS, batch size 64", `labels` may have these forms:

    - `["A", "B"]` has one label per name.
    - `["A"]` or `"A"` has one per prefix (the text before a comma), giving "A, batch size 32".
    - `{"LARS, batch size 64": "B"}` renames only the series that it lists.
    - `{"problem.batch_size=64": "B"}` renames the first series whose name ends in that value.
    """
    labels = [labels] if isinstance(labels, str) else labels or {}
    if not isinstance(labels, Mapping):
        prefixes = list(dict.fromkeys(map(_prefix, names)))
        if len(labels) == len(prefixes) and len(prefixes) < len(names):
            new_prefixes = dict(zip(prefixes, labels, strict=True))
            labels = [_rename_text(name, new_prefixes) for name in names]
    labels = by_series(names, labels, "labels")
    renamed = {name: str(labels.get(name, name)) for name in names}
    if len(set(renamed.values())) < len(names):
        raise ValueError(f"the labels must differ, got {join_names(renamed.values())}")
    return renamed


def by_series(names: Sequence[str], given: Any, noun: str) -> Mapping[str, Any]:
    """Return a list or dict of labels or colors by the names of their series."""
    if not isinstance(given, Mapping):
        if len(given) != len(names):
            listed = join_names(names) or "the only series"
            is_finer = noun == "labels" and len(given) > len(names)
            advice = "; to draw runs apart, pass a dict from names to runs" if is_finer else ""
            raise ValueError(
                f"expected {len(names)} {noun}, for {listed}; got {len(given)}{advice}"
            )
        return dict(zip(names, given, strict=True))
    # Replace each key of the form SETTING=VALUE with the name of its series.
    for setting in given.keys() - set(names):
        if "=" in str(setting):
            value = setting.partition("=")[2]
            series = next((name for name in names if f" {name}".endswith(f" {value}")), setting)
            given = {series if old == setting else old: each for old, each in given.items()}
    if unknown := given.keys() - set(names):
        name = next(iter(unknown))
        raise ValueError(f"no series is named {name!r}; choose from {join_names(names)}")
    return given


def relabel_exhibits(
    exhibits: Exhibits, labels: Labels | None, aliases: Mapping[str, str] = {}
) -> Exhibits:
    """Return a report's charts and tables with its series renamed wherever they appear.

    `labels` has a form that `resolve_labels` accepts, and refers to the series of the first chart
    that is not a heat map or contour plot. If that chart has only one unnamed series, a single
    label names it, and other `labels` rename the categories on its horizontal axis. `aliases` maps
    other names that `labels` may use to the current ones.
    """
    first = next((chart for chart in exhibits.charts.values() if not chart.is_map), None)
    if not labels or first is None:
        return exhibits
    if isinstance(labels, Mapping):
        labels = {aliases.get(old, old): new for old, new in labels.items()}
    old_names = list(map(position_text, first.names))
    is_single = isinstance(labels, str) or (isinstance(labels, Sequence) and len(labels) == 1)
    if old_names == [""] and not is_single:
        old_names = [x for x in first.panels[0].positions if isinstance(x, str)] or old_names
    new_names = resolve_labels(old_names, labels)
    # Rename the prefixes too, because a chart against the batch size shortens a name such as
    # "LARS, batch size 32" to "LARS".
    new_names = {_prefix(old): _prefix(new) for old, new in new_names.items()} | new_names

    def rename(text: str) -> str:
        return _rename_text(text, new_names) if text else text

    def relabel_marks(marks: list[Mark]) -> list[Mark]:
        return [replace(m, x=rename(m.x)) if isinstance(m.x, str) else m for m in marks]

    def relabel_series(series: Series) -> Series:
        name = new_names.get(position_text(series.name), series.name)
        marks, events = relabel_marks(series.marks), relabel_marks(series.events)
        return replace(series, name=name, marks=marks, events=events)

    def relabel_chart(chart: Chart) -> Chart:
        panels = [replace(p, series=list(map(relabel_series, p.series))) for p in chart.panels]
        # The series of a map are its rows, so the name appears only in its title.
        title = rename(chart.title) if chart.is_map else chart.title
        # Rename NAME in the titles of an analysis, such as "From NAME (0) to each run (1)".
        title = re.sub(r"(?<=^From ).*(?= \(0\))", lambda match: rename(match[0]), title)
        return replace(chart, title=title, panels=chart.panels if chart.is_map else panels)

    def relabel_table(table: Table) -> Table:
        rows = [[*map(rename, row[: table.stub]), *row[table.stub :]] for row in table.rows]
        if isinstance(table, AbbreviatedTable):
            for row, old in zip(rows, table.rows, strict=True):
                name = table.full_names[old[table.stub - 1]]
                if old_names == [""] and list(first.panels[0].positions) == [name]:
                    name = ""  # The label of the only series names its only value.
                if new_names.get(name, name) != name:
                    row[table.stub - 1] = new_names[name]
        return replace(table, head=list(map(rename, table.head)), rows=rows)

    charts = {name: relabel_chart(chart) for name, chart in exhibits.charts.items()}
    tables = {name: relabel_table(table) for name, table in exhibits.tables.items()}
    return replace(exhibits, charts=charts, tables=tables)


def _prefix(name: str) -> str:
    return name.partition(", ")[0]


def _rename_text(text: str, names: Mapping[str, str]) -> str:
    """Rename the whole text, or else the part before its first comma."""
    head, comma, rest = text.partition(", ")
    return names.get(text, names.get(head, head) + comma + rest)
