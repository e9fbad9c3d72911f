"""The table and the figure of a PyTorch model's collisions."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.markup import escape

from ...charts.drawing import draw
from ...charts.images import PAGE_WIDTH, save_figure
from ...charts.model import EXHIBITS_FILE, Chart, Exhibits, Mark, Panel, Series, Table
from ...hogwild.models import WHOLE_MODEL, ModelCollisions
from ...textio.csv_output import write_rows
from ..columns import Column, fit_tables
from .table import percentage, with_one_precision

DEFINITIONS = (
    "A write is a nonzero entry of a gradient, and collides if another worker wrote that entry "
    "since the read. Touched is the mean share of the entries that one gradient writes, and "
    "collided the share of the writes that collide. Lost writes are not counted. Staleness is the "
    "mean number of updates between a gradient's read and its writes."
)
_FORMATS = {"workers": "d", "size": ",", "staleness": ".2f"}


def collision_exhibits(result: ModelCollisions) -> Exhibits:
    """Return the figure of the last updates, and the table."""
    return Exhibits({"updates": _updates(result)}, {"collisions": _table(result)}, "Hogwild!")


def write_collisions(result: ModelCollisions, directory: Path) -> list[Path]:
    """Write the figure, the rates and the exhibits for `export` to an existing directory."""
    exhibits, frame = collision_exhibits(result), result.to_dataframe()
    exhibits.save(directory)
    write_rows(directory / "collisions.csv", frame.columns, frame.itertuples(index=False))
    figure = save_figure(draw(exhibits.charts["updates"]), directory / "updates.png")
    return [figure, directory / "collisions.csv", directory / EXHIBITS_FILE]


def print_collisions(result: ModelCollisions, out: Console) -> None:
    """Print the table and its note."""
    table = _table(result)
    workers, tensor, *rest = (
        Column(title=escape(title), cells=list(map(escape, cells)))
        for title, *cells in zip(table.head, *table.rows, strict=True)
    )
    for part in fit_tables([workers, tensor], rest, out.width):
        out.print(part)
    out.print(table.note, markup=False, highlight=False)


def _table(result: ModelCollisions) -> Table:
    keys = list(dict.fromkeys(key for row in result.rows for key in row))
    columns = [with_one_precision([_cell(row, key) for row in result.rows]) for key in keys]
    note = f"Simulated Hogwild with plain SGD at learning rate {result.lr:g}. {DEFINITIONS}"
    note += "".join(f" With {_workers(k)}: {error}." for k, error in result.errors.items())
    rows = [list(row) for row in zip(*columns, strict=True)]
    return Table("Collisions by tensor", [key.replace("_", " ") for key in keys], rows, note, 2)


def _cell(row: dict[str, Any], key: str) -> str | float:
    if isinstance(value := row.get(key, ""), str):
        return value
    if key in ("touched", "collided", "test_accuracy") or math.isnan(value):
        return percentage(value)
    return format(value, _FORMATS[key]) if key in _FORMATS else value


def _updates(result: ModelCollisions) -> Chart:
    """Return a panel for each run. One worker cannot collide, so it is shown only if alone."""
    totals = [row for row in result.rows if row["tensor"] == WHOLE_MODEL]
    panels: list[Panel] = []
    for total in [row for row in totals if row["workers"] > 1] or totals:
        series = [
            Series(name, [Mark(k, update.tolist()) for k, update in enumerate(100 * shares, 1)])
            for name, shares in result.recent[total["workers"]].items()
        ]
        title = f"{_workers(total['workers'])}: {percentage(total['collided'])} collided"
        panels.append(Panel(title=title, y="", series=series))
    panel_height = max(3.6, 0.22 * len(panels[0].series))
    return Chart(
        kind="raster",
        x="last updates",
        panels=panels,
        value="collided writes (%); blue: none; white: no writes",
        limits=(0, 100),
        size=(PAGE_WIDTH, panel_height * ((len(panels) + 1) // 2)),
        title="Writes and collisions of the last updates",
        caption="Each column is one update, and each row a bin of consecutive parameters. The "
        "heights of the tensors are not to scale. The titles give the rate of the whole run.",
    )


def _workers(count: int) -> str:
    return "1 worker" if count == 1 else f"{count} workers"
