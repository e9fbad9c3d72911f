"""The self-contained HTML report of `offbeat hogwild`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from ...charts.drawing import draw
from ...charts.images import save_figure
from ...hogwild import Outcome
from ..html.document import embed, write_document
from . import published
from .figures import charts, hogwild_exhibits
from .table import by_problem, columns, definitions, describe_problem, notes, rows


def write_pages(outcomes: Sequence[Outcome], directory: Path | str, command: str) -> list[Path]:
    """Write report.html and one PNG per figure to an existing directory."""
    directory = Path(directory)
    page = write_page(outcomes, directory / "report.html", command)
    figures = hogwild_exhibits(outcomes).charts.items()
    return [page, *(save_figure(draw(chart), directory / f"{name}.png") for name, chart in figures)]


def write_page(outcomes: Sequence[Outcome], path: Path | str, command: str | None = None) -> Path:
    """Write a self-contained HTML report that works offline.

    Args:
        outcomes: one or more results.
        path: output file, written atomically.
        command: the command that reproduces the results.

    Raises:
        OSError: the file cannot be written.
    """
    path = Path(path)
    groups = list[dict[str, Any]]()
    for problem, group in by_problem(outcomes).items():
        titles, lines = columns(group)
        groups.append(
            {
                "problem": problem,
                "about": describe_problem(group[0].outcome),
                "titles": titles,
                "lines": lines,
                "notes": [" ".join(definitions(group)), *notes(group)],
            }
        )
    return write_document(
        "offbeat.report.hogwild",
        path,
        groups=groups,
        charts=[
            (chart, panel.title, embed(replace(chart, panels=[panel])))
            for chart in charts(rows(outcomes)).values()
            for panel in chart.panels
        ],
        published=published,
        command=command,
    )
