"""Command-line options shared by the benchmark scripts."""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

QUICK = "run a short smoke test"


def parser(description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the common options `--quick` and `--out`."""
    made = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    made.add_argument("--quick", action="store_true", help=QUICK)
    made.add_argument("--out", type=out_file, help="write all results to this JSON file")
    return made


def rounds(text: str) -> int:
    """Parse a number of measurement rounds.

    Raises:
        argparse.ArgumentTypeError: if it is not an integer of at least 1.
    """
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(
            f"invalid number of rounds {text!r}; expected an integer of at least 1"
        )
    return int(text)


def out_file(text: str) -> Path:
    """Parse the path of an output file.

    Raises:
        argparse.ArgumentTypeError: if its directory does not exist.
    """
    path = Path(text)
    if not path.parent.is_dir():
        raise argparse.ArgumentTypeError(
            f"{text}: directory {path.parent} does not exist; create it first"
        )
    return path


def write(figures: Any, out: Path | None) -> None:
    """Write the results to `out` as JSON, unless it is None."""
    if out is not None:
        out.write_text(json.dumps(figures, indent=2, allow_nan=False) + "\n")
