"""The table and the figure of a PyTorch model's collisions."""

from __future__ import annotations

from pathlib import Path

from rich.console import Console
from rich.markup import escape

from ...charts.drawing import draw
from ...charts.images import PAGE_WIDTH, save_figure
from ...charts.model import EXHIBITS_FILE, Chart, Exhibits, Mark, Panel, Series
from ...charts.numbers import percentage
from ...hogwild.models import WHOLE_MODEL, ModelCollisions, collision_table, workers_text
from ...textio.csv_output import write_rows
from ..columns import Column, fit_tables


def collision_exhibits(result: ModelCollisions) -> Exhibits:
    """Return the figure of the last updates, and the table."""
    return Exhibits(
        {"updates": _updates(result)}, {"collisions": collision_table(result)}, "Hogwild!"
    )


def write_collisions(result: ModelCollisions, directory: Path) -> list[Path]:
    """Write the figure, the rates and the exhibits for `export` to an existing directory."""
    exhibits, frame = collision_exhibits(result), result.to_dataframe()
    exhibits.save(directory)
    write_rows(directory / "collisions.csv", frame.columns, frame.itertuples(index=False))
    figure = save_figure(draw(exhibits.charts["updates"]), directory / "updates.png")
    return [figure, directory / "collisions.csv", directory / EXHIBITS_FILE]


def print_collisions(result: ModelCollisions, out: Console) -> None:
    """Print the table and its note."""
    table = collision_table(result)
    workers, tensor, *rest = (
        Column(title=escape(title), cells=list(map(escape, cells)))
        for title, *cells in zip(table.head, *table.rows, strict=True)
    )
    for part in fit_tables([workers, tensor], rest, out.width):
        out.print(part)
    out.print(table.note, markup=False, highlight=False)


def _updates(result: ModelCollisions) -> Chart:
    """Return a panel for each run. One worker cannot collide, so it is shown only if alone."""
    totals = [row for row in result.rows if row["tensor"] == WHOLE_MODEL]
    panels: list[Panel] = []
    for total in [row for row in totals if row["workers"] > 1] or totals:
        series = [
            Series(name, [Mark(k, update.tolist()) for k, update in enumerate(100 * shares, 1)])
            for name, shares in result.recent[total["workers"]].items()
        ]
        title = f"{workers_text(total['workers'])}: {percentage(total['collided'])} collided"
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
