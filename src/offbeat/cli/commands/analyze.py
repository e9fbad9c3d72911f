"""`offbeat analyze RUN...`: measure the loss landscape around the final models of saved runs."""

from __future__ import annotations

import dataclasses
import math
import shlex
from collections.abc import Sequence

from rich.table import Table
from rich.text import Text

from ... import analysis
from ...analysis.objective import collect_warnings
from ...experiments.curves import budget_miss
from ...experiments.naming import problem_key
from ...experiments.runs import Run
from ...experiments.setting_text import setup_text
from ...report.analysis import Results, write_page
from ...report.analysis.results import Member
from ...report.runs.sources import find_runs, named_runs
from ...util.notices import say
from ...util.progress import progress_bar
from ..directories import locked_output_directory
from ..errors import UsageError, one_line, usage_error
from ..output import console
from ..parsers import add_names, command_parser, parse_command

COLUMNS_PER_TABLE = 4


def analyze(options: Sequence[str]) -> int:
    """Run `offbeat analyze` and return its exit code."""
    parser = command_parser("analyze")
    add_names(
        parser,
        "directories",
        "Run directories, or directories that contain runs. Imports the code that they name.",
    )
    parser.add_argument(
        "--out", type=str | None, help="Output directory. Defaults to one in runs/."
    )
    parser.add_class_arguments(analysis.Settings, as_group=False)
    parsed = parse_command(parser, options)
    if not parsed.directories:
        raise UsageError("nothing to analyze; specify at least one run directory")
    with locked_output_directory(parsed.out, "analysis") as out:
        fields = dataclasses.fields(analysis.Settings)
        results = Results(analysis.Settings(**{field.name: parsed[field.name] for field in fields}))
        runs = _load_runs(parsed.directories, results)
        _measure(runs, results)
        if not results.analyses:
            raise UsageError("; ".join(results.notes))
        results.save(out)
        write_page(results, out / "report.html", shlex.join(["offbeat", "analyze", *options]))
    _print(results)
    print(f"wrote report.html, analysis.csv and analysis.json to {out}")
    print(f"for image files, run `offbeat export {shlex.quote(str(out))} --format png`")
    return 0 if len(results.analyses) == len(runs) else 1


def _load_runs(directories: Sequence[str], results: Results) -> dict[str, Run]:
    """Return the runs by unique name, and record their directories and groups in `results`."""
    entries = named_runs(find_runs(directories), by_problem=False)
    runs: dict[str, Run] = {}
    for entry in entries:
        name = entry.name
        runs[name], results.directories[name] = entry.run, str(entry.directory)
        # Runs that differ only in the seed form a group, and share a column of the table.
        group = entry.group.name
        # A shortfall says how a run fell short, for example by missing its target.
        shortfall = miss.label if (miss := budget_miss(entry.run)) else ""
        final = _final_metrics(entry.run)
        results.members[name] = Member(group, dict(entry.group.values), shortfall, final)
    descriptions = [(run.description, run.mode) for run in runs.values()]
    results.setup = setup_text(
        descriptions, labels=[member.group for member in results.members.values()]
    )
    return runs


def _final_metrics(run: Run) -> dict[str, float]:
    """Return a run's accuracy and loss by title, and its training loss if the budget has one."""
    split, values = run.description.evaluate_on, dict[str, float]()
    for last in run.metrics[-1:]:
        values = {f"{split} accuracy (%)": 100 * last.accuracy, f"{split} loss": last.loss}
        if run.description.stops_at_loss:
            values["training loss"] = last.train_loss
    return {f"final {title}": value for title, value in values.items() if math.isfinite(value)}


def _measure(runs: dict[str, Run], results: Results) -> None:
    """Analyze each run into `results`. A run that cannot be analyzed gets a note instead.

    The "path" measure is the loss on the line between two final models. Each run gets a path from
    the first run with the same problem, and from the first with the same problem and seed.
    """
    settings = results.settings
    first_by_problem, first_by_seed = dict[str, str](), dict[object, str]()
    with progress_bar("analyze", transient=True) as bar:

        def show_progress(measure: str) -> None:
            if bar:
                bar(len(results.analyses) / len(runs), measure)

        for name, run in runs.items():
            changes: list[str] = []
            try:
                with collect_warnings(changes):
                    result = results.analyses[name] = analysis.analyze(run, settings, show_progress)
                problem = problem_key(run)
                same_problem = first_by_problem.setdefault(problem, name)
                same_seed = first_by_seed.setdefault((problem, run.description.seed), name)
                for origin in dict.fromkeys([same_problem, same_seed]):
                    if origin != name and "path" in settings.measures:
                        with collect_warnings(results.notes):
                            path = analysis.path_between(runs[origin], run, settings)
                        results.paths[origin, name] = path
            except Exception as error:
                reason = usage_error(error)
                results.notes.append(f"cannot analyze {results.directories[name]}: {reason}")
                continue
            finally:
                results.notes += [f"{results.directories[name]}: {change}" for change in changes]
            results.notes += [note for note in result.notes if note not in results.notes + changes]
            if run.error:
                results.notes.append(f"{name} ended with an error: {one_line(run.error)}")
    if len(first_by_problem) > 1:
        results.notes.append("the runs use different problems, so their losses are not comparable")


def _print(results: Results) -> None:
    names, rows = list(results.groups), results.table()
    for start in range(0, len(names), COLUMNS_PER_TABLE):
        columns = slice(start, start + COLUMNS_PER_TABLE)
        table = Table(box=None, pad_edge=False)
        table.add_column(no_wrap=True)
        for name in names[columns]:
            table.add_column(Text(name), justify="right", overflow="fold")
        for title, cells in rows.items():
            table.add_row(title, *map(Text, cells[columns]))
        console().print(table, "")
    print(results.table_note)
    for note in results.notes:
        say(note)
