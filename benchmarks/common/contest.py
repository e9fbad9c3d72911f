"""Tune each method's learning rate, then compare the methods in real runs.

All methods use one grid of learning rates. Tuning simulates the same cluster, on the validation
split and with other seeds than are reported. All-reduce sets the target accuracy, so it gets the
learning rate with the best mean final accuracy. Every other method gets the one with the shortest
median time to that target, because two learning rates with equal final accuracy can differ twofold
in time.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import os
import statistics
from collections.abc import Callable, Mapping, Sequence

import torch

from offbeat import Experiment
from offbeat.api import simulate_experiment
from offbeat.compare import HALF_DECADES
from offbeat.compare.tuning.search import tuning_seeds
from offbeat.core.method import Method
from offbeat.grid.search import at_edge
from offbeat.runs.run import Run
from offbeat.system.parallel import parallel_map

from .goals import REFERENCE, times

QUICK_RATES = (0.1, 0.3)

Runs = dict[str, list[Run]]
"""Each method's runs, in the order of the seeds."""


def tune(
    methods: Mapping[str, Method], experiment: Experiment, *, seeds: Sequence[int], quick: bool
) -> tuple[dict[str, float], Runs]:
    """Print and return each method's learning rate, with its simulated runs on the test split.

    Raises:
        SystemExit: a method fails in the simulator.
    """
    rates = QUICK_RATES if quick else HALF_DECADES
    with parallel_map(1 if quick else os.cpu_count() or 1) as share:

        def simulated(
            experiment: Experiment, chosen: Mapping[str, float], seeds: Sequence[int]
        ) -> Runs:
            planned = [
                dataclasses.replace(
                    experiment,
                    method=methods[name],
                    optimizer=functools.partial(torch.optim.SGD, lr=rate),
                    seed=seed,
                )
                for name, rate in chosen.items()
                for seed in seeds
            ]
            runs = share(simulate_experiment, planned)
            return {name: [next(runs) for _ in seeds] for name in chosen}

        tuning = dataclasses.replace(experiment, evaluate_on="validation")
        others = tuning_seeds(seeds)
        chosen = choose(
            {rate: simulated(tuning, dict.fromkeys(methods, rate), others) for rate in rates}
        )
        for name, rate in chosen.items():
            edge = ", at the edge of the grid" if at_edge(rate, rates) else ""
            print(f"{name}: learning rate {rate:g}{edge}", flush=True)
        runs = simulated(experiment, chosen, seeds)
    for name, of_method in runs.items():
        for run in of_method:
            if run.error is not None:
                raise SystemExit(f"{name}: {run.error}")
    return chosen, runs


def choose(tried: Mapping[float, Runs]) -> dict[str, float]:
    """Return the best of the tried learning rates for each method.

    One with a failed run ranks last. If none reaches the target, the most accurate wins.
    """

    def accuracy(name: str, rate: float) -> float:
        runs = tried[rate][name]
        return statistics.mean(-math.inf if r.error else r.metrics[-1].accuracy for r in runs)

    best = max(tried, key=functools.partial(accuracy, REFERENCE))

    def cost(name: str, rate: float) -> tuple[bool, float, float]:
        found = times({REFERENCE: tried[best][REFERENCE], name: tried[rate][name]})[name]
        seconds = statistics.median(of_seed.seconds for of_seed in found)
        final = accuracy(name, rate)
        return final == -math.inf, seconds, -final

    return {
        name: best if name == REFERENCE else min(tried, key=functools.partial(cost, name))
        for name in tried[best]
    }


def in_turns(simulated: Runs, measure: Callable[[Run], Run]) -> Runs:
    """Repeat each simulated run with `measure`, and return the measured runs."""
    runs: Runs = {name: [] for name in simulated}
    for of_seed in zip(*simulated.values(), strict=True):
        # Methods take turns, so that the machine's load affects them equally.
        for name, run in zip(simulated, of_seed, strict=True):
            runs[name].append(measure(run))
        print(f"seed {of_seed[0].experiment.seed} done", flush=True)
    return runs


def print_notes(name: str, runs: Sequence[Run]) -> None:
    """Print the first note of a method's runs, and the number of notes."""
    notes = [note for run in runs for note in run.notes]
    if notes:
        print(f"note: {name}: {notes[0]}; {len(notes)} such notes in {len(runs)} runs")
