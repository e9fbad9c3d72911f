"""`offbeat analyze RUN...`: measure the loss landscape around the final models of saved runs."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from rich.table import Table
from rich.text import Text

from ... import analysis
from ...report.analysis import Results, write_page
from ...report.analysis import analyze as analyze_runs
from ...runs.notes import CALLER_SUMMARIZES
from ...system.shell import command_line, quote
from ...util.callers import set_context_var
from ...util.notices import say
from ..directories import locked_output_directory
from ..errors import UsageError, usage_errors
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
        settings = {field.name: parsed[field.name] for field in fields}
        with usage_errors(), set_context_var(CALLER_SUMMARIZES):
            results = analyze_runs(parsed.directories, progress=True, **settings)
        results.save(out)
        write_page(results, out / "report.html", command_line("offbeat", "analyze", *options))
    _print(results)
    print(f"wrote report.html, analysis.csv and analysis.json to {out}")
    print(f"for image files, run `offbeat export {quote(out)} --format png`")
    return 0 if len(results.analyses) == len(results.members) else 1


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
