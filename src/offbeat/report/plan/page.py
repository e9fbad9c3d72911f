"""The HTML report of `offbeat plan`, which predicts each method's speed on a cluster.

Besides the table, it shows which method wins as the bandwidth and the slowest worker's speed vary.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

from ...charts import palette
from ...charts.model import Chart, Mark, Panel, Series
from ...planning import MapCell, Plan, Row
from ...planning.bottlenecks import CAUSES
from ...planning.results import BALANCED_SUFFIX, MIN_GAIN
from ..html.document import embed, write_document
from . import text

_CAUSE_COLORS = dict(zip(CAUSES, (palette.COLORS[k] for k in (0, 1, 3, 2, 4, 7)), strict=True))


def write_page(plan: Plan, path: Path | str, command: str | None = None) -> Path:
    """Write a report that works offline.

    Args:
        plan: The result of `offbeat.plan`.
        path: The output file, which is written atomically.
        command: The command that reproduces the plan.
    """
    styles = {row.name: palette.style_of(k) for k, row in enumerate(plan.rows)}
    titles = {row.name: row.title for row in plan.rows}
    # The map of winners has a row for each straggler slowdown, and a column for each bandwidth.
    grid = [
        (straggler, [_cell(cell, styles, titles) for cell in cells])
        for straggler, cells in groupby(plan.cells, lambda cell: cell.straggler)
    ]
    time_to_loss = _time_to_loss_chart(plan) if grid else None
    return write_document(
        "offbeat.report.plan",
        Path(path),
        plan=plan,
        text=text,
        margin=f"{MIN_GAIN:.0%}",
        causes=_CAUSE_COLORS,
        grid=grid,
        curves=embed(_utilization_chart(plan)) if grid else None,
        to_loss=embed(time_to_loss) if time_to_loss else None,
        command=command,
    )


def _cell(cell: MapCell, styles: Mapping[str, Any], titles: Mapping[str, str]) -> dict[str, Any]:
    """Return the template data for one combination of bandwidth and straggler slowdown."""
    ranked = sorted(cell.predictions.items(), key=lambda item: item[1].step_seconds)
    suffix = BALANCED_SUFFIX if cell.predictions[cell.winner].is_balanced else ""
    return {
        "bandwidth": text.bandwidth(cell.bandwidth),
        "winner": titles[cell.winner] + suffix,
        "color": styles[cell.winner].color,
        "seconds": text.number(cell.predictions[cell.winner].step_seconds),
        "is_given": cell.bandwidth_factor == 1 and cell.straggler == 1,
        "ranking": "\n".join(f"{text.number(p.step_seconds)} s  {name}" for name, p in ranked),
    }


@dataclass(frozen=True)
class _Estimate(Mark):
    """An expected value with a range, which need not be symmetric."""

    span: tuple[float, float] = (0, 0)

    @property
    def band(self) -> tuple[float, float]:
        return self.span


def _time_to_loss_chart(plan: Plan) -> Chart | None:
    """Plot the time to match one DDP step, for DDP and its best alternative, if that is known."""
    if plan.alternative is None or plan.alternative.loss is None:
        return None

    def marks(row: Row) -> Iterator[Mark]:
        if row.loss and (row.is_baseline or row is plan.alternative):
            for cell in plan.cells:
                if cell.straggler == 1 and (prediction := cell.predictions.get(row.name)):
                    factors = row.loss.steps_factor, *row.loss.steps_range
                    mean, low, high = (prediction.step_seconds * factor for factor in factors)
                    yield _Estimate(text.bandwidth(cell.bandwidth), [mean], span=(low, high))

    # The other methods have empty series, so that colors match the other figures.
    series = [Series(row.title, [*marks(row)]) for row in plan.rows]
    panel = Panel(y="seconds per DDP step", series=series, log=True)
    return Chart(x="bandwidth of the slowest link", panels=[panel])


def _utilization_chart(plan: Plan) -> Chart:
    """Plot each method's utilization against the bandwidth, without an added straggler."""
    cells = [cell for cell in plan.cells if cell.straggler == 1]
    series = [
        Series(
            row.title,
            [
                Mark(text.bandwidth(cell.bandwidth), [cell.predictions[row.name].utilization])
                for cell in cells
                if row.name in cell.predictions
            ],
        )
        for row in plan.rows
    ]
    panel = Panel(y="utilization", series=series, percent=True, limits=(-0.02, 1.03))
    return Chart(x="bandwidth of the slowest link", panels=[panel])
