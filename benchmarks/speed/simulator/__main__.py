"""Simulator throughput, compared with plain PyTorch loops on the same cores.

    python -m benchmarks.speed.simulator
    python -m benchmarks.speed.simulator --repeats 3 --only digits transformer
    python -m benchmarks.speed.simulator --quick

Variants are interleaved so that machine load affects them equally. A ratio is the simulator's
median time over the loop's, so lower is better.
"""

from __future__ import annotations

import argparse
import gc
import resource
import statistics
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import torch

from benchmarks.common import options
from offbeat.experiments.experiment import DEFAULT_SAMPLES
from offbeat.methods import ADPSGD, SGD, AllReduceSGD, AsyncSGD, StochasticGradientPush
from offbeat.problems import Supervised
from offbeat.system.cores import available_cores

from .sweeps import digits_grid, lenet_grid
from .workloads import (
    cifar_shaped,
    digits,
    mnist_shaped,
    one_core,
    random_text,
    simulate,
    train,
)

MEMORY_LIMIT = 2e9
"""The target for peak memory with 4,096 workers, in bytes."""


def median_costs(
    variants: Mapping[str, tuple[Callable[[int], float], int]], repeats: int
) -> dict[str, float]:
    """Print and return microseconds per gradient, given each variant's timer and gradient count."""
    costs: dict[str, list[float]] = {label: [] for label in variants}
    for _ in range(repeats):
        for label, (seconds, gradients) in variants.items():
            gc.collect()  # Do not charge a variant for the previous one's garbage.
            costs[label].append(1e6 * seconds(gradients) / gradients)
    medians = {label: statistics.median(taken) for label, taken in costs.items()}
    for label, taken in costs.items():
        spread = f"{min(taken):.0f} to {max(taken):.0f}"
        print(f"  {label:38} {medians[label]:6.0f} us per gradient ({spread})", flush=True)
    return medians


def relative_time(problem: Supervised, workers: int, gradients: int, repeats: int) -> float:
    """Compare `AsyncSGD` with a plain loop on one thread or on all cores, whichever is faster."""
    simulated, cores = partial(simulate, AsyncSGD(), problem, workers), available_cores()
    variants = {
        "simulator": (simulated, gradients),
        "plain, 1 thread": (partial(train, problem, threads=1), gradients),
        # Shorter, because on a busy machine several threads can be 20 times slower than one.
        "plain, all cores": (partial(train, problem, threads=cores), gradients // 4),
    }
    first = simulated(gradients)
    costs = median_costs(variants, repeats)
    ours = costs.pop("simulator")
    print(f"  the first simulation took {first - gradients * ours / 1e6:.1f} s more")
    return ours / min(costs.values())


def digits_run(repeats: int, quick: bool) -> float:
    return relative_time(digits(16, 64), 64, 128 if quick else 6400, repeats)


def transformer_run(repeats: int, quick: bool) -> float:
    return relative_time(random_text(16), 8, 8 if quick else 240, repeats)


def lenet_run(repeats: int, quick: bool) -> float:
    return one_core_relative_time(mnist_shaped(64), repeats, quick)


def cifar_run(repeats: int, quick: bool) -> float:
    return one_core_relative_time(cifar_shaped(2 if quick else 64), min(repeats, 3), quick)


def one_core_relative_time(problem: Supervised, repeats: int, quick: bool) -> float:
    """Compare one worker, with the default budget and evaluations, with a plain loop."""
    gradients = 1 if quick else DEFAULT_SAMPLES // problem.batch_size
    simulated = partial(simulate, SGD(), problem, 1)
    variants = {
        "simulator": (partial(simulated, ends_only=False), gradients),
        "simulator, 2 evaluations": (simulated, gradients),
        "plain": (partial(train, problem, threads=1), gradients),
    }
    with one_core():
        ours, ends_only, plain = median_costs(variants, repeats).values()
    print(f"  ratio with 2 evaluations {ends_only / plain:.2f}")
    return ours / plain


def scaling(repeats: int, quick: bool) -> float:
    """Return the largest cost ratio of four methods. Setup and evaluation count."""
    sizes = {4: 16, 8: 16} if quick else {64: 6400, 4096: 8 * 4096}
    problems = {workers: digits(16, workers) for workers in sizes}
    ratios: list[float] = []
    for method in AsyncSGD(), ADPSGD(), StochasticGradientPush(), AllReduceSGD():
        variants: dict[str, tuple[Callable[[int], float], int]] = {}
        for workers, gradients in sizes.items():
            simulated = partial(simulate, method, problems[workers], workers)
            simulated(workers)
            variants[f"{type(method).__name__}, {workers} workers"] = simulated, gradients
        few, many = median_costs(variants, repeats).values()
        ratios.append(many / few)
        print(f"  ratio {ratios[-1]:.2f}")
    unit = 1 if sys.platform == "darwin" else 1024
    peak = unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    verdict = "met" if peak < MEMORY_LIMIT else "missed"
    print(f"  peak memory {peak / 1e9:.2f} GB, target under {MEMORY_LIMIT / 1e9:g} GB: {verdict}")
    return max(ratios)


@dataclass(frozen=True)
class Row:
    title: str
    measure: Callable[[int, bool], float]
    at_most: float

    def verdict(self, ratio: float) -> str:
        return f"at most {self.at_most:.2g}: {'met' if ratio <= self.at_most else 'missed'}"


ROWS = {
    "lenet": Row("LeNet-5, batch 64, one run on one core", lenet_run, at_most=1 / 3),
    "lenet-grid": Row("LeNet-5, 8 workers, 6 learning rates x 2 seeds", lenet_grid, at_most=1 / 4),
    "cifar": Row("CIFAR-100 LeNet, augmented, batch 64, one core", cifar_run, at_most=1 / 2.5),
    "digits-grid": Row(
        "digits MLP, 16 workers, 18 learning rates, one core", digits_grid, at_most=1 / 10
    ),
    "digits": Row("digits MLP, 64 workers, one run", digits_run, at_most=1 / 3),
    "transformer": Row(
        "small Transformer with dropout, 8 workers, one run", transformer_run, at_most=1 / 1.3
    ),
    "workers": Row("cost per gradient, 4,096 workers over 64", scaling, at_most=1.5),
}


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.prog = f"python -m {__package__}"
    parser.add_argument("--quick", action="store_true", help=options.QUICK)
    parser.add_argument(
        "--repeats", type=options.rounds, help="repetitions (default: 5; 1 with --quick)"
    )
    parser.add_argument(
        "--only", nargs="+", choices=ROWS, default=ROWS, help="rows to measure (default: all)"
    )
    asked = parser.parse_args(arguments)
    repeats = asked.repeats or (1 if asked.quick else 5)
    print(f"{available_cores()} cores, torch {torch.__version__}, {repeats} repetitions")
    ratios: dict[Row, float] = {}
    for row in (ROWS[name] for name in asked.only):
        print(f"\n{row.title}", flush=True)
        ratios[row] = row.measure(repeats, asked.quick)
    print(f"\n{'work':56} ratio  target")
    for row, ratio in ratios.items():
        print(f"{row.title:56} {ratio:5.2f}  {'not judged' if asked.quick else row.verdict(ratio)}")


if __name__ == "__main__":
    main()
