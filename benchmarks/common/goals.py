"""The time each method takes to reach the final result of all-reduce SGD.

The goal is 99% of all-reduce's final accuracy with the same seed. Each method's time to the goal is
divided by that of all-reduce. A run that never reaches the goal has an infinite time.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from offbeat.runs.run import Run

REFERENCE = "AllReduceSGD"
GOAL = 0.99
"""The goal, as a fraction of the reference's final accuracy."""


@dataclass(frozen=True, kw_only=True)
class Times:
    """The result of one method with one seed.

    Args:
        accuracy: the final test accuracy.
        goal: the accuracy to reach.
        seconds, samples: the cost of reaching the goal, or infinity (null in JSON) if missed.
        lasted: the duration of the whole run, in seconds.
    """

    accuracy: float
    goal: float
    seconds: float
    samples: float
    lasted: float


def times(runs: Mapping[str, Sequence[Run]]) -> dict[str, list[Times]]:
    """Return each method's result for each seed. All methods must have the same order of seeds."""
    goals = [GOAL * run.metrics[-1].accuracy for run in runs[REFERENCE]]
    return {
        name: [_to(goal, run) for run, goal in zip(of_method, goals, strict=True)]
        for name, of_method in runs.items()
    }


def _to(goal: float, run: Run) -> Times:
    reached = run.reached(goal)
    return Times(
        accuracy=run.metrics[-1].accuracy,
        goal=goal,
        seconds=reached.seconds if reached else math.inf,
        samples=reached.samples if reached else math.inf,
        lasted=run.seconds,
    )


def lasted(found: Mapping[str, Sequence[Times]], name: str) -> float:
    """Return the median duration of a method's runs, in seconds."""
    return statistics.median(of_seed.lasted for of_seed in found[name])


def ratios(found: Mapping[str, Sequence[Times]], name: str) -> list[float]:
    """Return a method's time to the goal divided by the reference's, for each seed."""
    return [
        own.seconds / reference.seconds
        for own, reference in zip(found[name], found[REFERENCE], strict=True)
    ]


def ratio(found: Mapping[str, Sequence[Times]], name: str) -> float:
    """Return the median of `ratios`."""
    return statistics.median(ratios(found, name))


def table(
    rates: Mapping[str, float],
    simulated: Mapping[str, Sequence[Times]],
    measured: Mapping[str, Sequence[Times]],
) -> str:
    """Return a Markdown table of the measured and simulated results."""
    lines = [
        "| method | learning rate | test accuracy | seconds to target | simulated | ratio, "
        "median (min to max) | simulated |",
        "|---|---|---|---|---|---|---|",
    ]
    for name, rate in rates.items():
        real, virtual = measured[name], simulated[name]
        own = ratios(measured, name)
        lines.append(
            f"| {name} | {rate:g} | "
            f"{statistics.mean(t.accuracy for t in real):.1%} | "
            f"{statistics.median(t.seconds for t in real):.2f} | "
            f"{statistics.median(t.seconds for t in virtual):.2f} | "
            f"{statistics.median(own):.2f} ({min(own):.2f} to {max(own):.2f}) | "
            f"{ratio(simulated, name):.2f} |"
        )
    return "\n".join(lines)


def as_json(
    rates: Mapping[str, float],
    simulated: Mapping[str, Sequence[Times]],
    measured: Mapping[str, Sequence[Times]],
) -> dict[str, Any]:
    """Return the median ratios and every run's result. Non-finite values become null."""
    return {
        name: {
            "rate": rate,
            "median ratio": _finite(ratio(measured, name)),
            "median ratio, simulated": _finite(ratio(simulated, name)),
            "runs": [_row(found) for found in measured[name]],
            "runs, simulated": [_row(found) for found in simulated[name]],
        }
        for name, rate in rates.items()
    }


def _row(found: Times) -> dict[str, float | None]:
    return {name: _finite(value) for name, value in vars(found).items()}


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None
