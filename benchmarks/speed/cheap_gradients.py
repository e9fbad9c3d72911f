"""The simulator's CPU time on quadratics and logistic regression, relative to a baseline.

    python -m benchmarks.speed.cheap_gradients

Most baselines are the NumPy loop that one would write for a theory paper. It computes as many
gradients and evaluates about as often. Each case also runs with `evaluator="serial"`, which turns
off batching and replicas. All take turns on one thread, and times include the setup.
"""

from __future__ import annotations

import functools
import heapq
import itertools
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from benchmarks.common import options
from offbeat import Budget, Cluster, Method
from offbeat.methods import DPSGD, AsyncSGD
from offbeat.problems import Objective, Problem, Split, Supervised
from offbeat.topology import Complete, Ring, Topology
from offbeat.topology.mixing import mixing_matrix

RATES = np.geomspace(1e-4, 1e-2, 16).tolist()
RATE, L2, NOISE, TEST_SAMPLES = 1e-4, 1e-3, 0.1, 256


class Case(NamedTuple):
    """Functions that return their CPU seconds. `simulation` takes the name of an evaluator."""

    simulation: Callable[[Any], float]
    baseline: Callable[[], float]


def timed(function: Callable[..., object]) -> Callable[..., float]:
    def seconds(*arguments: Any, **keywords: Any) -> float:
        began = time.process_time()
        function(*arguments, **keywords)
        return time.process_time() - began

    return seconds


@timed
def simulate(
    method: Method, problem: Problem, workers: int, gradients: int, evaluator: Any, **settings: Any
) -> None:
    samples = gradients * problem.batch_size
    run = offbeat.simulate(
        method,
        problem,
        cluster=Cluster(workers=workers),
        budget=Budget(samples=samples),
        evaluator=evaluator,
        **{"optimizer": functools.partial(torch.optim.SGD, lr=RATE), "evaluate_train": 0}
        | settings,
    )
    assert run.error is None
    assert run.metrics[-1].samples == samples


@timed
def sweep(method: Method, problem: Problem, workers: int, gradients: int, evaluator: Any) -> None:
    rows = offbeat.run_sweep(
        method,
        problem,
        {"optimizer.lr": RATES},
        cluster=Cluster(workers=workers),
        budget=Budget(samples=gradients),
        optimizer=functools.partial(torch.optim.SGD, weight_decay=0.0),
        evaluate_train=0,
        evaluator=evaluator,
    )
    assert all(row.samples == gradients for row in rows)


# Quadratics


def finishing_workers(rng: np.random.Generator, workers: int) -> Iterator[int]:
    heap = sorted((rng.lognormal(0, 0.2), worker) for worker in range(workers))
    while True:
        now, worker = heap[0]
        heapq.heapreplace(heap, (now + rng.lognormal(0, 0.2), worker))
        yield worker


@timed
def quadratic_loop(curvature: Any, rates: Sequence[float], workers: int, gradients: int) -> None:
    rng, size, interval = np.random.default_rng(0), len(curvature), max(1, gradients // 30)
    for rate in rates:
        x = np.ones(size, np.float32)
        held = np.tile(x, (workers, 1))
        for step, worker in zip(range(gradients), finishing_workers(rng, workers), strict=False):
            x -= rate * (curvature * held[worker] + NOISE * rng.standard_normal(size, np.float32))
            held[worker] = x
            if step % interval == 0:
                _ = curvature @ (x * x)


def objective_grid(gradients: int) -> Case:
    curvature = torch.linspace(0.01, 1, 500)
    problem = Objective(function=lambda x: curvature @ x**2 / 2, start=torch.ones(500), noise=NOISE)
    return Case(
        functools.partial(sweep, AsyncSGD(), problem, 16, gradients),
        functools.partial(quadratic_loop, curvature.numpy(), RATES, 16, gradients),
    )


def quadratic(gradients: int) -> Case:
    curvature = torch.linspace(0.01, 1, 1000)
    problem = Objective(
        function=lambda x: 0.5 * (curvature * x * x).sum(), start=torch.ones(1000), noise=NOISE
    )
    return Case(
        functools.partial(simulate, AsyncSGD(), problem, 100, gradients),
        functools.partial(quadratic_loop, curvature.numpy(), [RATE], 100, gradients),
    )


# Logistic regression


def logistic(samples: int, features: int, **fields: Any) -> tuple[Any, Any, Supervised]:
    """Return linearly separable inputs and labels, and their problem."""
    rng = np.random.default_rng(0)
    inputs = rng.standard_normal((samples, features), np.float32)
    labels = (inputs @ rng.standard_normal(features) > 0).astype(np.float32)
    train, test = (
        Split(torch.from_numpy(inputs[:count]), torch.from_numpy(labels[:count, None]))
        for count in (samples, TEST_SAMPLES)
    )
    problem = Supervised(
        model_factory=functools.partial(nn.Linear, features, 1, bias=False),
        train=train,
        test=test,
        validation=test,
        loss_function=F.binary_cross_entropy_with_logits,
        **fields,
    )
    return inputs, labels, problem


def logistic_loss(inputs: Any, labels: Any, x: Any) -> float:
    return np.logaddexp(0, (1 - 2 * labels[:TEST_SAMPLES]) * (inputs[:TEST_SAMPLES] @ x)).mean()


def penalty_grid(gradients: int) -> Case:
    def penalty(model: Any) -> torch.Tensor:
        return L2 / 2 * model.weight.square().sum()

    workers, rng = 16, np.random.default_rng(0)
    inputs, labels, problem = logistic(4096, 500, batch_size=1, penalty=penalty)
    ring = mixing_matrix(Ring(), workers)

    @timed
    def loop() -> None:
        """Compute one gradient at a time, and keep all models in one array."""
        for rate in RATES:
            x = np.zeros((workers, 500), np.float32)
            for round in range(gradients // workers):
                step = np.empty_like(x)
                for i in range(workers):
                    row = rng.integers(len(inputs))
                    error = 1 / (1 + np.exp(-inputs[row] @ x[i])) - labels[row]
                    step[i] = error * inputs[row] + L2 * x[i]
                x = (ring @ x - rate * step).astype(np.float32)
                if round % 3 == 0:
                    logistic_loss(inputs, labels, x.mean(0))

    return Case(functools.partial(sweep, DPSGD(), problem, workers, gradients), loop)


def gossip(topology: Topology, workers: int, batch_size: int, gradients: int) -> Case:
    inputs, labels, problem = logistic(65_536, 30, batch_size=batch_size)
    mixing, rng = mixing_matrix(topology, workers).astype(np.float32), np.random.default_rng(0)
    rounds, shard = max(1, gradients // workers), len(inputs) // workers

    @timed
    def loop() -> None:
        """Compute the gradients of all workers at once."""
        x = np.zeros((workers, 30), np.float32)
        for round in range(rounds):
            offsets = rng.integers(shard, size=(workers, batch_size))
            rows = shard * np.arange(workers)[:, None] + offsets
            errors = 1 / (1 + np.exp(-(inputs[rows] @ x[..., None])[..., 0])) - labels[rows]
            x = mixing @ x - RATE * (errors[:, None] @ inputs[rows])[:, 0] / batch_size
            if round % max(1, rounds // 30) == 0:
                logistic_loss(inputs, labels, x.mean(0))

    method = DPSGD(topology=topology)
    return Case(functools.partial(simulate, method, problem, workers, workers * rounds), loop)


# Costs that are compared with another simulation, or with PyTorch


def noise(gradients: int) -> Case:
    """Compare a noisy `Objective` with an exact one."""

    def seconds(evaluator: Any, noise: float = NOISE) -> float:
        start = torch.ones(100)
        problem = Objective(function=lambda x: 0.01 * (x * x).sum(), start=start, noise=noise)
        return simulate(AsyncSGD(), problem, 64, gradients, evaluator, evaluate_every=gradients)

    return Case(seconds, functools.partial(seconds, "auto", noise=0))


def short_run(gradients: int) -> Case:
    """Compare a short run of a new seed with the serial backend, which has nothing to trace."""
    problem, seeds = logistic(1024, 30, batch_size=8)[2], itertools.count()

    def seconds(evaluator: Any) -> float:
        settings = {"seed": next(seeds), "evaluate_every": 8 * gradients}
        return simulate(AsyncSGD(), problem, 8, gradients, evaluator, **settings)

    return Case(seconds, functools.partial(seconds, "serial"))


def evaluation(workers: int) -> Case:
    """Compare one evaluation of many workers with their stacked consensus distance."""
    problem = Objective(function=lambda x: 1e-4 * (x * x).sum(), start=torch.ones(200))
    models = list(torch.randn(workers, 200))

    def seconds(evaluator: Any) -> float:
        times: list[float] = []

        def record(_: object) -> None:
            times.append(time.process_time())

        simulate(AsyncSGD(), problem, workers, 12, evaluator, evaluate_every=1, progress=record)
        # These evaluations are one gradient apart.
        return min(end - start for start, end in itertools.pairwise(times[3:11]))

    @timed
    def consensus() -> None:
        stacked = torch.stack(models)
        (stacked - stacked.mean(dim=0)).square().sum(dim=1).mean().sqrt().item()

    return Case(seconds, lambda: min(consensus() for _ in range(7)))


CASES: dict[str, tuple[Callable[[int], Case], int, str]] = {
    "objective-grid": (objective_grid, 1600, "NumPy"),
    "penalty-grid": (penalty_grid, 1600, "NumPy"),
    "quadratic": (quadratic, 3000, "NumPy"),
    "ring-64": (functools.partial(gossip, Ring(), 64, 32), 3840, "NumPy"),
    "ring-1024": (functools.partial(gossip, Ring(), 1024, 1), 4096, "NumPy"),
    "complete-64": (functools.partial(gossip, Complete(), 64, 1), 128, "NumPy"),
    "noise": (noise, 2500, "No noise"),
    "short-run": (short_run, 100, "Serial"),
    "evaluation": (evaluation, 2000, "Stacked consensus"),
}
"""The function that makes each case, its number of gradients or workers, and its baseline."""


def summary(ratios: Sequence[float]) -> str:
    return f"{statistics.median(ratios):.1f} ({min(ratios):.1f} to {max(ratios):.1f})"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=options.rounds, default=5)
    asked = parser.parse_args(arguments)
    torch.set_num_threads(1)
    figures: dict[str, dict[str, list[float]]] = {}
    print("| Case | Baseline | Default | Serial |")
    for name in asked.only:
        make, size, baseline = CASES[name]
        case = make(16 if asked.quick else size)
        case.simulation("auto"), case.baseline()  # Warm up.
        ratios = figures[name] = {"auto": [], "serial": []}
        for _ in range(1 if asked.quick else asked.rounds):
            for evaluator, values in ratios.items():
                values.append(case.simulation(evaluator) / case.baseline())
        cells = map(summary, ratios.values())
        print(f"| {name} | {baseline} | {' | '.join(cells)} |", flush=True)
    options.write(figures, asked.out)


if __name__ == "__main__":
    main()
