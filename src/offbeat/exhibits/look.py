"""The user's choices for the appearance of a chart."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from .model import Chart, Series, position_text

Scale = Literal["linear", "log"]
Labels = Mapping[str, str] | Sequence[str]
"""New names for series or categories: by their current names, or one for each, in order."""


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
        if len(labels) != len(names):
            listed = "; ".join(names) or "the only series"
            raise ValueError(f"expected {len(names)} labels, for {listed}; got {len(labels)}")
        labels = dict(zip(names, labels, strict=True))
    for name in labels.keys() - set(names):
        raise ValueError(f"no series is named {name!r}; choose from {'; '.join(names)}")
    renamed = {name: str(labels.get(name, name)) for name in names}
    if len(set(renamed.values())) < len(names):
        raise ValueError(f"the labels must differ, got {'; '.join(renamed.values())}")
    return renamed


def relabeled(chart: Chart, labels: Labels | None) -> Chart:
    """Return the chart with its series renamed, or the categories of a single unnamed series."""
    if not labels:
        return chart
    old = list(map(position_text, chart.names))
    is_single = isinstance(labels, str) or (isinstance(labels, Sequence) and len(labels) == 1)
    if old == [""] and not is_single:  # A single label names the series.
        old = [x for x in chart.panels[0].positions if isinstance(x, str)] or old
    names = renaming(old, labels)

    def renamed(series: Series) -> Series:
        if (name := position_text(series.name)) in names:
            return replace(series, name=names[name])
        return replace(series, marks=[replace(m, x=names.get(str(m.x), m.x)) for m in series.marks])

    panels = [replace(panel, series=list(map(renamed, panel.series))) for panel in chart.panels]
    return replace(chart, panels=panels)
