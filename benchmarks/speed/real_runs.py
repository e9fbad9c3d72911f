"""The start-up and the step time of `offbeat.run` on this system.

    python -m benchmarks.speed.real_runs

Two workers train an MLP on Digits. Start-up is the part of the call that the run's clock does not
count. The step time is the run's time divided by the gradients of one worker.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Sequence
from functools import partial

import torch

import offbeat
from benchmarks.common import options
from offbeat.core.method import Method
from offbeat.methods import AllReduceSGD, AsyncSGD
from offbeat.problems import Digits

WORKERS = 2
CASES = {"10 kB": (32, 4000), "4 MB": (13_400, 200)}
"""The hidden units and the steps for each size of the model."""


def measure(method: Method, hidden: int, steps: int) -> tuple[float, float]:
    """Return the seconds of a run's start-up and of one of its steps."""
    problem = Digits(hidden=hidden)
    samples = WORKERS * steps * problem.batch_size
    began = time.perf_counter()
    run = offbeat.run(
        method,
        problem,
        cluster=offbeat.Cluster(workers=WORKERS),
        optimizer=partial(torch.optim.SGD, lr=0.001),
        budget=offbeat.Budget(samples=samples),
        evaluate_every=samples,
        progress=False,
    )
    if run.error:
        raise RuntimeError(run.error)
    return time.perf_counter() - began - run.seconds, run.seconds / steps


def summary(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--rounds", type=options.rounds, default=3)
    asked = parser.parse_args(arguments)
    first, _ = measure(AsyncSGD(), 32, 1)
    print(f"The first run starts in {first:.1f} s.\n")
    print("| Method | Model | Start-up, s | Step, ms |\n|---|---|---|---|")
    figures = {}
    for size, (hidden, steps) in CASES.items():
        for method in (AllReduceSGD(), AsyncSGD()):
            rounds = [
                measure(method, hidden, 4 if asked.quick else steps)
                for _ in range(1 if asked.quick else asked.rounds)
            ]
            name = type(method).__name__
            figures[f"{name}, {size}"] = rounds
            startups = [startup for startup, _ in rounds]
            milliseconds = [1e3 * step for _, step in rounds]
            print(f"| {name} | {size} | {summary(startups)} | {summary(milliseconds)} |")
    options.write({"first": first, "rounds": figures}, asked.out)


if __name__ == "__main__":
    main()
