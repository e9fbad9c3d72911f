"""The kinds of figures that `plot`, `export_results` and `offbeat export` draw on request."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from ..charts.look import Labels, relabel_exhibits
from ..charts.model import Chart, Exhibits
from ..results.reading.rankings import Ranking
from .runs.staleness import staleness_chart
from .runs.tuning import tuning_chart

Kind = Literal["heatmap", "staleness", "timeline", "tuning"]
_CONTENTS = ("metrics", "x", "y", "target", "baseline", "columns")


@dataclass(frozen=True, kw_only=True)
class FigureKind:
    """How one kind of figure is drawn.

    Args:
        summary: what it draws, for the command's help.
        chart: builds it from the runs, and from whether it must have only one panel. It is None for
            a heat map, which a sweep builds, and for a timeline, which is no `Chart`.
        has_own_series: whether `labels` renames the chart's series instead of the rows.
        refused: the arguments that do not apply to it.
        reason: why they do not.
    """

    summary: str
    chart: Callable[[Ranking, bool], Chart] | None = None
    has_own_series: bool = False
    refused: Sequence[str] = ()
    reason: str = ""


KINDS: dict[Kind, FigureKind] = {
    "heatmap": FigureKind(summary="a sweep over two numeric settings"),
    "staleness": FigureKind(
        summary="the distribution of staleness",
        chart=lambda ranking, _: staleness_chart(ranking),
        has_own_series=True,
        refused=_CONTENTS,
        reason="a figure of staleness has fixed axes",
    ),
    "timeline": FigureKind(
        summary="when each node computes, waits and sends",
        refused=(*_CONTENTS, "xscale", "yscale", "xlabel", "ylabel", "colors", "ax"),
        reason="a timeline takes only where, title, labels, size and legend",
    ),
    "tuning": FigureKind(
        summary="the scores of a comparison's trials against the learning rate",
        chart=tuning_chart,
        refused=_CONTENTS,
        reason="the tuning figure shows the score that selected, against the learning rate",
    ),
}


def check_kind(kind: Kind | None, **arguments: object) -> None:
    """Raise ValueError if the kind is unknown, or refuses an argument that is not None."""
    if kind is None:
        return
    if kind not in list(KINDS):
        raise ValueError(f"kind is {kind!r:.200}; choose from {', '.join(KINDS)}, or leave it out")
    for name, value in arguments.items():
        if value is not None and name in KINDS[kind].refused:
            raise ValueError(f"{name} is {value!r:.200}, but {KINDS[kind].reason}; remove {name}")


def kind_exhibits(
    kind: Kind | None,
    rank: Callable[[Labels | None], Sequence[Ranking]],
    labels: Labels | None,
    *,
    overlay: bool = False,
) -> Exhibits | None:
    """Return a chart for each problem, or None if the kind has no `chart`.

    `rank` returns the ranking of each problem, given the labels of the rows.
    """
    row = KINDS[kind] if kind else None
    if kind is None or row is None or row.chart is None:
        return None
    by_problem = rank(None if row.has_own_series else labels)
    charts = {
        f"{kind}-{k}" if len(by_problem) > 1 else kind: row.chart(ranking, overlay)
        for k, ranking in enumerate(by_problem, 1)
    }
    exhibits = Exhibits(charts, {}, kind.capitalize())
    return relabel_exhibits(exhibits, labels) if row.has_own_series else exhibits
