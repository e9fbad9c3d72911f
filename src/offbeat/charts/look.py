"""Apply the user's scales, labels and size to charts, for `offbeat.plot` and exports."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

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
                raise ValueError(f"{name} is {scale!r}; choose linear or log")
        if self.size and not (len(self.size) == 2 and all(1 <= side <= 40 for side in self.size)):
            raise ValueError(f"size is {self.size!r}; expected two numbers of 1 to 40 inches")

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


def renaming(names: Sequence[str], labels: Labels | None) -> dict[str, str]:
    """Return the new name of each series. Raises ValueError if `labels` does not fit them."""
    labels = [labels] if isinstance(labels, str) else labels or {}
    if not isinstance(labels, Mapping):
        prefixes = list(dict.fromkeys(name.partition(", ")[0] for name in names))
        # Also accept one label per prefix, such as LARS and LAMB.
        if len(labels) == len(prefixes) and len(prefixes) < len(names):
            new = dict(zip(prefixes, labels, strict=True))
            labels = [_renamed(name, new) for name in names]
        if len(labels) != len(names):
            listed = "; ".join(names) or "the only series"
            raise ValueError(f"expected {len(names)} labels, for {listed}; got {len(labels)}")
        labels = dict(zip(names, labels, strict=True))
    # A sweep's series can also be given as a setting, such as "cluster.workers=4".
    for setting in labels.keys() - set(names):
        if "=" in setting:
            value = setting.partition("=")[2]
            series = next((name for name in names if f" {name}".endswith(f" {value}")), setting)
            labels = {series if old == setting else old: label for old, label in labels.items()}
    if unknown := labels.keys() - set(names):
        name = next(iter(unknown))
        raise ValueError(f"no series is named {name!r}; choose from {'; '.join(names)}")
    renamed = {name: str(labels.get(name, name)) for name in names}
    if len(set(renamed.values())) < len(names):
        raise ValueError(f"the labels must differ, got {'; '.join(renamed.values())}")
    return renamed


def relabeled(exhibits: Exhibits, labels: Labels | None) -> Exhibits:
    """Rename the series of the first chart, or its categories, in every chart and table."""
    first = next((chart for chart in exhibits.charts.values() if not chart.is_map), None)
    if not labels or first is None:
        return exhibits
    old = list(map(position_text, first.names))
    is_single = isinstance(labels, str) or (isinstance(labels, Sequence) and len(labels) == 1)
    # With one unnamed series, several labels rename its categories and a single label names it.
    if old == [""] and not is_single:
        old = [x for x in first.panels[0].positions if isinstance(x, str)] or old
    names = renaming(old, labels)
    # Charts against a numeric setting shorten a name such as "LARS, batch size 32" to "LARS".
    names = {o.partition(", ")[0]: n.partition(", ")[0] for o, n in names.items()} | names

    def text(value: str) -> str:
        return _renamed(value, names) if value else value

    def marks(found: list[Mark]) -> list[Mark]:
        return [replace(m, x=text(m.x)) if isinstance(m.x, str) else m for m in found]

    def series(one: Series) -> Series:
        name = names.get(position_text(one.name), one.name)
        return replace(one, name=name, marks=marks(one.marks), events=marks(one.events))

    def chart(one: Chart) -> Chart:
        panels = [replace(panel, series=list(map(series, panel.series))) for panel in one.panels]
        title = text(one.title) if one.is_map else one.title
        # An analysis has titles such as "From NAME (0) to each run (1)".
        title = re.sub(r"(?<=^From ).*(?= \(0\))", lambda start: text(start[0]), title)
        return replace(one, title=title, panels=one.panels if one.is_map else panels)

    def table(one: Table) -> Table:
        rows = [[*map(text, row[: one.stub]), *row[one.stub :]] for row in one.rows]
        return replace(one, head=list(map(text, one.head)), rows=rows)

    charts = {name: chart(one) for name, one in exhibits.charts.items()}
    return replace(
        exhibits, charts=charts, tables={k: table(t) for k, t in exhibits.tables.items()}
    )


def _renamed(text: str, names: Mapping[str, str]) -> str:
    """Rename the whole text, or else the part before its first comma."""
    head, comma, rest = text.partition(", ")
    return names.get(text, names.get(head, head) + comma + rest)
