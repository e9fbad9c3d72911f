"""Write a finished study's report.html, report.md, PNG figures and exhibits.json."""

from __future__ import annotations

import base64
import shlex
from collections import Counter

from ...charts.drawing import draw
from ...charts.images import save_figure
from ...charts.markup import markdown_text
from ...charts.model import Exhibits
from ...experiments.runs import versions
from ...report.html.document import render_template
from ...util.files import atomic_write
from ..formatting import setup_of
from ..results import StudyResult
from ..schema import CATALOG, Figure
from ..validation import located
from .panels import study_charts
from .tables import part_table, published_table, tuning_table


def write_report(result: StudyResult) -> None:
    """Write the files that present a study's results."""
    study = result.study
    charts = study_charts(result.data)
    figures: list[tuple[str, Figure, str, float]] = []
    for name, chart in charts.items():
        drawn = draw(chart)
        image = base64.b64encode(save_figure(drawn, result.directory / f"{name}.png").read_bytes())
        figures.append((name, study.figures[name], image.decode(), drawn.get_figwidth()))
    # Reconstruct the command that repeats the study.
    built_in = study.path.parent == CATALOG
    overrides = [f"--{name}={value}" for name, value in study.overrides.items()]
    overrides += [f"--set={name}={value}" for name, value in study.variables.items()]
    options = ["--scale", study.scale, *(f"--part={name}" for name in study.selected), *overrides]
    if not any(part.seeds for part in study.parts.values()):
        options.append(f"--num_seeds={study.seeds}")
    source = study.name if built_in else study.path.name
    with located(study, "published"):
        published = [published_table(result, table) for table in study.published]
    tuning = {"tuning": tuning_table(result)} if result.searches else {}
    tables = {"verdicts": result.verdict_table()} if result.findings else {}
    tables |= {f"results-{name}": result.table(name) for name in study.parts} | tuning
    tables |= {f"published-{k}": table for k, table in enumerate(published, 1) if table.rows}
    verdicts = " ".join(f"{f.label.capitalize()}: {f.claim.rstrip('.')}." for f in result.headlines)
    text = "\n".join(filter(None, [verdicts, study.description, " ".join(study.notes)]))
    # `offbeat export` reads the charts and tables from this file.
    Exhibits(charts, tables, study.question, text).save(result.directory)
    context = {
        "study": study,
        "result": result,
        "built_in": built_in,
        "overrides": shlex.join(overrides),
        "setup": setup_of(result.data, study.part_of(study.claims[0].of if study.claims else {})),
        "has_other_settings": any(not name.startswith("problem") for name in study.overrides),
        "command": shlex.join(["offbeat", "study", source, *options]),
        "statuses": Counter(run.record.status for run in result.data.all_runs()),
        "warnings": sum(bool(search.warning) for search in result.searches),
        "figures": figures,
        "published": published,
        "tables": [*(part_table(result, name) for name in study.parts), *tuning.values()],
        "versions": versions(),
    }
    for name, template in (("report.md", "report.md"), ("report.html", "report.html.jinja")):
        text = render_template(
            "offbeat.studies.report", template, {"text": markdown_text}, **context
        )
        with atomic_write(result.directory / name) as path:
            path.write_bytes(text.encode())
