"""`offbeat report DIR...`: write one HTML page about saved runs."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from ...results.reading.directories import directory_kind
from ...system.shell import quote
from ..errors import UsageError, writing
from ..output import console
from ..parsers import add_names, command_parser, parse_command


def report(options: Sequence[str]) -> int:
    """Run `offbeat report` and return its exit code."""
    parser = command_parser("report")
    add_names(parser, "directories", "Run directories, or directories that contain runs.")
    parser.add_argument("--out", type=str, default="report.html", help="Output file.")
    parser.add_argument(
        "--target",
        type=float | str | None,
        help="Rank methods by the time to this target, such as 0.9 (accuracy), loss=0.3 or "
        '"mae<=2". Defaults to the comparison\'s target. Without one, the final value ranks.',
    )
    parser.add_argument(
        "--baseline",
        type=str | None,
        help="Method that speedups refer to. Defaults to AllReduceSGD, SGD or the first method.",
    )
    parsed = parse_command(parser, options)
    if not parsed.directories:
        raise UsageError("nothing to report; specify at least one run directory")
    out = Path(parsed.out)
    if out.is_dir():
        raise UsageError(f"--out {out} is a directory; specify a file name")
    if (suffix := out.suffix.lower()[1:]) in ("pdf", "svg", "png", "tex"):
        raise UsageError(
            f"--out {out}: a report is an HTML file; use `offbeat export "
            f"{quote(parsed.directories[0])} --format {suffix.replace('tex', 'latex')}`"
        )
    with writing(out):
        _write(list(map(Path, parsed.directories)), out, parsed.target, parsed.baseline)
    console().print(f"wrote {out}", markup=False, highlight=False, soft_wrap=True)
    return 0


def _write(
    directories: Sequence[Path], out: Path, target: float | str | None, baseline: str | None
) -> None:
    """Write the report. Results of `offbeat hogwild` have a page of their own."""
    hogwild = [directory for directory in directories if directory_kind(directory) == "hogwild"]
    if not hogwild:
        # Imported here: other commands need neither Plotly nor Jinja.
        from ...report.html import find_runs, write_report

        runs = find_runs(directories) if len(directories) > 1 else directories[0]
        write_report(runs, out, target=target, baseline=baseline)
        return
    if len(hogwild) < len(directories):
        raise UsageError(
            f"{hogwild[0]} contains `offbeat hogwild` results, which cannot be combined with "
            "other runs; create separate reports"
        )
    if target is not None or baseline is not None:
        raise UsageError("--target and --baseline do not apply to `offbeat hogwild` results")
    from ...hogwild import load
    from ...report.hogwild import write_page

    write_page([outcome for directory in hogwild for outcome in load(directory)], out)
