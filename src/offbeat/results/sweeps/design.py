"""Read a sweep for `effect`."""

from __future__ import annotations

from ...runs.curves import metric_label
from ...runs.outcome import ACCURACY_REACHED, BARELY_TRAINED
from ..ranking.design import Design, Outcome, Variant, evaluation_spacing
from .pivot import recorded_metrics
from .row import SEED
from .rows import Rows
from .runs import SweepRuns


def design_of_sweep(sweep: Rows) -> Design:
    display = sweep._display
    names = recorded_metrics(sweep)
    variants: list[Variant] = []
    for record, group in sweep._recorded_groups():
        outcomes = [
            Outcome(
                row.values.get(SEED),
                {name: row.get(name) for name in names},
                row.error,
                list(filter(None, [row.shortfall, BARELY_TRAINED if row.barely_trained else ""])),
                _cell_spacing(sweep, row.cell) if row.stop == ACCURACY_REACHED else {},
                met_accuracy=row.stop == ACCURACY_REACHED,
                start=row._start,
            )
            for row in group.rows
        ]
        work = display.works.get(group.rows[0].cell) if group.rows else None
        extra = display.free_extra_of(group.rows[0]) if group.rows else {}
        variants.append(Variant(record, outcomes, work, extra=extra))
    titles = {name: metric_label(name, sweep.split) for name in names}
    caption = " ".join(filter(None, [sweep.setup, display.training, display.selection.note]))
    return Design(
        variants=variants,
        titles=titles,
        caption=caption,
        notes=sweep._staleness_notes,
        main=names[0],
        texts=sweep._text_settings,
        is_simulated=not display.is_real,
    )


def _cell_spacing(sweep: Rows, cell: str) -> dict[str, float]:
    """Like `evaluation_spacing`, if the cell was saved."""
    if not isinstance(sweep.runs, SweepRuns):
        return {}
    curve = sweep.runs.of_cells([cell]).curves().get(cell)
    return evaluation_spacing(curve) if curve else {}
