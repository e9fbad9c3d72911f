"""Run the scripts in examples/."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

EXAMPLES = Path(__file__).parents[2] / "examples"


def run(out: Path, name: str, *arguments: str) -> None:
    """Run an example like `python examples/NAME ARGUMENTS`, but in this process."""
    sys.argv = [name, *arguments]
    runpy.run_path(str(EXAMPLES / name), run_name="__main__")


TEXT = "to be, or not to be: that is the question\n" * 60
