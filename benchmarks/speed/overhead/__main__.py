"""Real runs against baselines: steps, all-reduce, servers, the scheduler and shared parameters.

    python -m benchmarks.speed.overhead all
    python -m benchmarks.speed.overhead steps mean --rounds 5 --out figures.json

Each variant has its own single-threaded processes. Variants are interleaved so that machine load
affects them equally. Results are medians over rounds, or ratios of medians. Missing baselines are
reported and skipped; install them with `pip install -e '.[bench]'`.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Sequence

import torch

from benchmarks.common import options
from benchmarks.common.figures import show

from . import mean, scheduler, server, shared, steps

PARTS = {
    "steps": steps.measure,
    "mean": mean.measure,
    "server": server.measure,
    "scheduler": scheduler.measure,
    "shared": shared.measure,
}


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.prog = f"python -m {__package__}"
    parser.add_argument("parts", nargs="+", choices=[*PARTS, "all"], metavar="PART",
                        help=", ".join([*PARTS, "all"]))  # fmt: skip
    parser.add_argument(
        "--rounds", type=options.rounds, help="measurement rounds (default: 5; 1 with --quick)"
    )
    asked = parser.parse_args(arguments)
    load = os.getloadavg()[0]
    names = list(PARTS) if "all" in asked.parts else list(dict.fromkeys(asked.parts))
    turns = asked.rounds or (1 if asked.quick else 5)
    torch.set_num_threads(1)
    measured = [part for name in names for part in PARTS[name](rounds=turns, quick=asked.quick)]
    show(measured)
    if asked.quick:
        print("quick mode is a smoke test; its timings are not meaningful")
    figures = {
        "machine": {
            "cores": os.cpu_count(),
            "processor": platform.machine(),
            "torch": torch.__version__,
            "load before": load,
        },
        "rounds": turns,
        "parts": {part.name: part.as_json() for part in measured},
    }
    options.write(figures, asked.out)


if __name__ == "__main__":
    main()
