"""Write a finished study's report.html, report.md, PNG figures and exhibits.json."""

from __future__ import annotations

import base64
from collections import Counter

from ...charts.drawing import draw
from ...charts.images import save_figure
from ...charts.markup import markdown_text
from ...report.html.document import render_template
from ...runs.files import versions
from ...system.shell import command_line
from ...util.files import atomic_write
from ..formatting import setup_caption
from ..results import StudyResult, published_tables, study_exhibits
from ..schema import CATALOG, Figure, Study
from .tables import part_table


def write_report(result: StudyResult) -> None:
    """Write the files that present a study's results."""
    study, exhibits = result.study, study_exhibits(result)
    figures: list[tuple[str, Figure, str, float]] = []  # Name, figure, base64 PNG, inches wide.
    for name, chart in exhibits.charts.items():
        plot = draw(chart)
        image = base64.b64encode(save_figure(plot, result.directory / f"{name}.png").read_bytes())
        figures.append((name, study.figures[name], image.decode(), plot.get_figwidth()))
    built_in = study.path.parent == CATALOG
    tuning = [exhibits.tables["tuning"]] if result.searches else []
    exhibits.save(result.directory)  # For `offbeat export`.
    context = {
        "study": study,
        "result": result,
        "built_in": built_in,
        "overrides": command_line(*_override_options(study)),
        "setup": setup_caption(
            result.data, study.part_of(study.claims[0].of if study.claims else {})
        ),
        "has_other_settings": any(not name.startswith("problem") for name in study.overrides),
        "command": _command(study, built_in),
        "statuses": Counter(run.record.status for run in result.data.all_runs()),
        "warnings": sum(bool(search.warning) for search in result.searches),
        "figures": figures,
        "published": published_tables(result),
        "tables": [*(part_table(result, name) for name in study.parts), *tuning],
        "versions": versions(),
    }
    for name, template in (("report.md", "report.md"), ("report.html", "report.html.jinja")):
        text = render_template(
            "offbeat.studies.report", template, {"text": markdown_text}, **context
        )
        with atomic_write(result.directory / name) as path:
            path.write_bytes(text.encode())


def _override_options(study: Study) -> list[str]:
    options = [f"--{name}={value}" for name, value in study.overrides.items()]
    return options + [f"--set={name}={value}" for name, value in study.variables.items()]


def _command(study: Study, built_in: bool) -> str:
    """Return the shell command that repeats the study."""
    options = ["--scale", study.scale, *(f"--part={name}" for name in study.selected)]
    options += _override_options(study)
    if not any(part.seeds for part in study.parts.values()):
        options.append(f"--num_seeds={study.seeds}")
    return command_line("offbeat", "study", study.name if built_in else study.path.name, *options)
