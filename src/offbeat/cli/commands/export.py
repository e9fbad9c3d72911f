"""`offbeat export DIR...`: write one run's trace, or the figures and tables of any results."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

from ...report.export import write_csv_tables, write_perfetto
from ...report.kinds import KINDS, Kind
from ...results.reading.directories import directory_kind
from ...runs.run import load_run
from ...system.shell import in_folder
from ..errors import UsageError, one_line, writing
from ..output import console
from ..parsers import add_names, command_parser, parse_command, split_name_and_values

_OTHER_FORMATS = "--format pdf, svg, png, latex or document"
_FIGURE_OPTIONS: dict[str, tuple[Any, str]] = {
    "metrics": (
        str,
        "Comma-separated metrics, one figure each; train_loss+loss puts two in one figure. For a "
        "study or an analysis, the names of its figures.",
    ),
    "kind": (
        Kind,
        " ".join(f"{name} draws {kind.summary}." for name, kind in KINDS.items()),
    ),
    "where": (
        str,
        "Part of a sweep or comparison to show, such as delay=0,4 or method=AsyncSGD. Repeat it "
        "for several settings.",
    ),
    "x": (
        str,
        "Horizontal axis: seconds, samples, epoch, steps, bytes or a setting that varies. Several "
        "settings, such as method.local_steps,method.period, apply to one directory each.",
    ),
    "y": (str, "Setting on the vertical axis of a heat map."),
    "xscale": (Literal["linear", "log"], "Scale of the horizontal axis. Automatic by default."),
    "yscale": (Literal["linear", "log"], "Scale of the vertical axis. Automatic by default."),
    "xlabel": (str, "Label of the horizontal axis."),
    "ylabel": (str, "Label of the vertical axis."),
    "labels": (
        str,
        "Comma-separated names for series or categories. Repeat it for names with commas.",
    ),
    "size": (str, "Width and height of each chart in inches, such as 3.3x2.5."),
    "columns": (str, "Comma-separated columns of the tables, such as accuracy,loss,sent."),
    "target": (float | str, "Target to mark and to measure the time to, such as 0.9 or loss=0.3."),
    "baseline": (str, "Method that speedups refer to."),
}
"""The type and help of each option for figures and tables. None of them applies to a trace."""


def export(options: Sequence[str]) -> int:
    """Run `offbeat export` and return its exit code."""
    parser = command_parser("export")
    add_names(
        parser,
        "directories",
        "Directory of a run, study, comparison, sweep or analysis. Figures and tables can also "
        "combine several runs and comparisons.",
    )
    parser.add_argument(
        "--format",
        type=Literal["perfetto", "csv", "pdf", "svg", "png", "latex", "document"],
        default="perfetto",
        help="perfetto or csv for a run's trace; pdf, svg or png for figures; latex for tables; "
        "document for both, with a main.tex that includes them.",
    )
    parser.add_argument(
        "--out",
        type=str | None,
        help="Output directory, or file for perfetto. Defaults to DIR/trace.json, DIR/trace for "
        "csv, and otherwise DIR/export.",
    )
    for name, (option_type, help_text) in _FIGURE_OPTIONS.items():
        repeatable: Any = {"action": "append"} if name in ("labels", "where") else {}
        parser.add_argument(f"--{name}", type=option_type, help=help_text, **repeatable)
    parsed = parse_command(parser, options)
    if not parsed.directories:
        raise UsageError("nothing to export; specify a directory of results")
    directory = Path(parsed.directories[0])
    values = {name: parsed[name] for name in _FIGURE_OPTIONS if parsed[name] is not None}
    if parsed.format not in ("perfetto", "csv"):
        out = Path(parsed.out or directory / "export")
        return _export_results(parsed.directories, parsed.format, out, values)
    if values or len(parsed.directories) > 1:
        culprit = f"--{next(iter(values))}" if values else "a second directory"
        raise UsageError(f"{culprit} does not apply to a trace; choose {_OTHER_FORMATS}")
    is_csv = parsed.format == "csv"
    out = Path(parsed.out or directory / ("trace" if is_csv else "trace.json"))
    try:
        run = load_run(directory)
    except ValueError as error:
        if directory_kind(directory):
            raise UsageError(f"{directory} is not a single run; choose {_OTHER_FORMATS}") from error
        raise UsageError(one_line(error)) from error
    with writing(out):
        if is_csv:
            write_csv_tables(run, out)
        else:
            write_perfetto(run, out)
    destination = f"CSV tables to {out}" if is_csv else f"{out}; open it in https://ui.perfetto.dev"
    console().print(f"wrote {destination}", markup=False, highlight=False, soft_wrap=True)
    return 0


def _export_results(directories: list[str], kind: Any, out: Path, values: dict[str, Any]) -> int:
    """Parse the lists and the size in the option `values`, and export in the format `kind`."""
    # Imported here: traces do not need Matplotlib.
    from ...report.publication import export_results

    for name in values.keys() & {"metrics", "columns"}:
        values[name] = [part.strip() for part in values[name].split(",")]
    if len(values.get("labels", ())) == 1:  # Repeated `--labels` may contain commas.
        values["labels"] = [part.strip() for part in values["labels"][0].split(",")]
    if "where" in values:
        values["where"] = _parse_where(values["where"])
    if "size" in values:
        if not (size := re.fullmatch(r"(\d*\.?\d+)[x,](\d*\.?\d+)", values["size"])):
            raise UsageError(f"--size {values['size']}: expected inches, such as 3.3x2.5")
        values["size"] = tuple(map(float, size.groups()))
    with writing(out):
        paths = export_results(directories, kind, out, **values)
    print(f"wrote {', '.join(path.name for path in paths)} to {out}")
    if kind == "document":
        print(f"compile it with: {in_folder(out, 'pdflatex main.tex')}")
    return 0


def _parse_where(options: Sequence[str]) -> dict[str, list[str]]:
    where: dict[str, list[str]] = {}
    for option in options:
        name, values = split_name_and_values("--where", option)
        where.setdefault(name, []).extend(values)
    return where
