"""The tables and the figure of a PyTorch model's collisions."""

from __future__ import annotations

from pathlib import Path

from rich.console import Console
from rich.markup import escape

from ...charts.drawing import draw
from ...charts.images import PAGE_WIDTH, save_figure
from ...charts.model import EXHIBITS_FILE, Chart, Exhibits, Mark, Panel, Series, Table
from ...experiments.curves import PERCENT_METRICS, extra_metric_names, main_metric, metric_label
from ...hogwild import CountedRun, ModelCollisions
from ...textio.csv_output import write_rows
from ..columns import Column, fit_tables
from .table import percentage, with_one_precision

DEFINITIONS = (
    "A write is a nonzero entry of a gradient, and collides if another worker wrote that entry "
    "since the read. Touched is the mean share of the entries that one gradient writes, and "
    "collided the share of the writes that collide. Lost writes are not counted."
)


def collision_exhibits(result: ModelCollisions) -> Exhibits:
    """Return the figure of the last updates, and tables by tensor and by number of workers."""
    tables = {"tensors": _by_tensor(result.runs), "workers": _by_workers(result)}
    return Exhibits({"updates": _updates(result.runs)}, tables, "Hogwild!")


def write_collisions(result: ModelCollisions, directory: Path) -> list[Path]:
    """Write the figure, the rates and the exhibits for `export` to an existing directory."""
    exhibits, frame = collision_exhibits(result), result.to_dataframe()
    exhibits.save(directory)
    write_rows(directory / "collisions.csv", frame.columns, frame.itertuples(index=False))
    figure = save_figure(draw(exhibits.charts["updates"]), directory / "updates.png")
    return [figure, directory / "collisions.csv", directory / EXHIBITS_FILE]


def print_collisions(result: ModelCollisions, out: Console) -> None:
    """Print both tables."""
    for table in (_by_tensor(result.runs), _by_workers(result)):
        first, *rest = (
            Column(title=escape(title).replace(", ", "\n"), cells=list(map(escape, cells)))
            for title, *cells in zip(table.head, *table.rows, strict=True)
        )
        for part in fit_tables([first], rest, out.width):
            out.print(part)
        out.print(table.note, markup=False, highlight=False, end="\n\n")


def _by_workers(result: ModelCollisions) -> Table:
    runs, final = result.runs, [run.metrics for run in result.runs]
    columns = {
        "workers": [str(run.workers) for run in runs],
        "batch size": [str(run.batch_size) for run in runs],
        "updates": [f"{run.updates:,}" for run in runs],
        "touched": [percentage(run.total.touched) for run in runs],
        "collided": [percentage(run.total.collided) for run in runs],
        "staleness": [f"{run.staleness:.2f}" for run in runs],
    }
    for name in dict.fromkeys(["loss", main_metric(final), *extra_metric_names(final)]):
        values = [
            "failed" if run.error else percentage(value) if name in PERCENT_METRICS else value
            for run, value in zip(runs, (row.get(name) for row in final), strict=True)
        ]
        columns[metric_label(name, "test")] = with_one_precision(values)
    notes = [
        f"Simulated Hogwild with plain SGD at learning rate {result.lr:g}. Staleness is the mean "
        "number of updates between a gradient's read and its writes."
    ]
    for run in runs:
        notes += [f"With {_workers(run)}: {text}." for text in (run.error, *run.notes) if text]
    rows = [list(row) for row in zip(*columns.values(), strict=True)]
    return Table("Collisions in the whole model", list(columns), rows, " ".join(notes))


def _by_tensor(runs: list[CountedRun]) -> Table:
    tensors = runs[0].tensors
    columns = {"tensor": list(tensors), "size": [f"{each.size:,}" for each in tensors.values()]}
    for run in runs:
        rates = run.tensors.values()
        columns[f"{_workers(run)}, touched"] = [percentage(each.touched) for each in rates]
        columns[f"{_workers(run)}, collided"] = [percentage(each.collided) for each in rates]
    rows = [list(row) for row in zip(*columns.values(), strict=True)]
    return Table("Collisions by tensor", list(columns), rows, DEFINITIONS)


def _updates(runs: list[CountedRun]) -> Chart:
    """Return a panel for each run. One worker cannot collide, so it is shown only if alone."""
    panels: list[Panel] = []
    for run in [run for run in runs if run.workers > 1] or runs:
        series: list[Series] = []
        for name, shares in run.recent.items():
            first = run.updates - len(shares) + 1
            marks = [Mark(k, row.tolist()) for k, row in enumerate(100 * shares, first)]
            series.append(Series(name, marks))
        title = f"{_workers(run)}: {percentage(run.total.collided)} collided"
        panels.append(Panel(title=title, y="", series=series))
    panel_height = max(3.6, 0.22 * len(panels[0].series))
    return Chart(
        kind="raster",
        x="update",
        panels=panels,
        value="collided writes (%); blue: none; white: no writes",
        limits=(0, 100),
        size=(PAGE_WIDTH, panel_height * ((len(panels) + 1) // 2)),
        title="Writes and collisions of the last updates",
        caption="Each column is one update, and each row a bin of consecutive parameters. The "
        "heights of the tensors are not to scale. The titles give the rate of the whole run.",
    )


def _workers(run: CountedRun) -> str:
    return "1 worker" if run.workers == 1 else f"{run.workers} workers"
