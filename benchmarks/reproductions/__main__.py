"""Reproduce published results at their own size; see docs/studies/reproductions.md.

Each result has a table with one row per run. This fills in the rows that have no result yet, so
it can be interrupted and repeated, and several processes can share one table. To repeat a run,
clear its `cpu_seconds`.
"""

import argparse
from pathlib import Path

from . import asynchronous, cifar, delayed, figures, plain_lamb, plain_loop, relaysum
from .tables import fill

ROOT = Path(__file__).resolve().parents[2]
RESULTS = {"delayed": delayed, "cifar": cifar, "relaysum": relaysum, "asynchronous": asynchronous}
CHECKS = {
    "plain-loop": plain_loop.compare,
    "plain-lamb": plain_lamb.compare,
    "last-batch": plain_lamb.with_last_batch,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.prog = f"python -m {__package__}"
    parser.add_argument("result", choices=[*RESULTS, "figures", *CHECKS])
    parser.add_argument("--tables", type=Path, default=ROOT / "docs" / "studies" / "results")
    parser.add_argument("--out", type=Path, default=Path("runs"), help="for checkpoints")
    arguments = parser.parse_args()
    name = arguments.result
    if name == "figures":
        figures.draw(arguments.tables, arguments.tables.parent / "images")
    elif name in CHECKS:
        CHECKS[name]()
    else:
        folder = arguments.out / f"reproduce-{name}"
        fill(arguments.tables / f"{name}.csv", RESULTS[name].run, folder)


if __name__ == "__main__":
    main()
