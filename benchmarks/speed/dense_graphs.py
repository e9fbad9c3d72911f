"""The simulator's CPU time and memory for an MLP on complete graphs.

    python -m benchmarks.speed.dense_graphs

The baseline is a loop that computes as many gradients, and mixes all models with one matrix product
per round. Memory is the growth of the peak during the first run, in models per worker. Each case
therefore has its own process, which uses one core. It needs Linux.
"""

from __future__ import annotations

import functools
import multiprocessing
import os
import resource
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from benchmarks.common import options
from benchmarks.speed.cheap_gradients import summary, timed
from offbeat import Budget, Cluster, Method
from offbeat.methods import DPSGD, AllReduceSGD, StochasticGradientPush
from offbeat.problems import Split, Supervised
from offbeat.topology import Complete

BATCH_SIZE = 32
OPTIMIZER = functools.partial(torch.optim.SGD, lr=0.01)
CASES: dict[str, tuple[Method, int, int]] = {
    "complete-16": (StochasticGradientPush(topology=Complete()), 16, 20),
    "complete-64": (DPSGD(topology=Complete()), 64, 3),
    "direct-64": (AllReduceSGD(), 64, 3),
    "complete-256": (DPSGD(topology=Complete()), 256, 3),
}
"""The method, the number of workers and the steps per worker of each case."""


def mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 10))


@timed
def simulate(data: Split, method: Method, workers: int, steps: int) -> None:
    test, samples = data.take(torch.arange(64)), BATCH_SIZE * workers * steps
    problem = Supervised(
        model_factory=mlp,
        train=data,
        test=test,
        validation=test,
        loss_function=F.cross_entropy,
        batch_size=BATCH_SIZE,
    )
    run = offbeat.simulate(
        method,
        problem,
        cluster=Cluster(workers=workers, all_reduce="direct"),
        optimizer=OPTIMIZER,
        budget=Budget(samples=samples),
        evaluate_every=samples,
    )
    assert run.error is None, run.error


@timed
def loop(data: Split, workers: int, steps: int) -> None:
    model = mlp()
    mixing = torch.full((workers, workers), 1 / workers)  # Any dense matrix takes as long.
    vectors = nn.utils.parameters_to_vector(model.parameters()).detach().repeat(workers, 1)
    mixed, optimizer = torch.empty_like(vectors), OPTIMIZER(model.parameters())
    for _ in range(steps):
        for vector in vectors:
            nn.utils.vector_to_parameters(vector, model.parameters())
            rows = torch.randint(len(data), (BATCH_SIZE,))
            optimizer.zero_grad()
            F.cross_entropy(model(data.inputs[rows]), data.targets[rows]).backward()
            optimizer.step()
        vectors, mixed = torch.mm(mixing, vectors, out=mixed), vectors


def peak_bytes() -> int:
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def measure(method: Method, workers: int, steps: int, rounds: int) -> dict[str, Any]:
    torch.set_num_threads(1)
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    torch.manual_seed(0)
    samples = max(4096, BATCH_SIZE * workers)
    data = Split(torch.randn(samples, 784), torch.randint(10, (samples,)))
    simulate(data, DPSGD(), 2, 1), loop(data, 2, 1)  # Warm up.
    before, peaks, ratios = peak_bytes(), list[int](), list[float]()
    for _ in range(rounds):
        seconds = simulate(data, method, workers, steps)
        peaks.append(peak_bytes())
        ratios.append(seconds / loop(data, workers, steps))
    models = (peaks[0] - before) / workers / sum(p.nbytes for p in mlp().parameters())
    return {"ratios": ratios, "models_per_worker": models, "peak_bytes": peaks[0]}


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=options.rounds, default=5)
    asked = parser.parse_args(arguments)
    figures: dict[str, dict[str, Any]] = {}
    print("| Case | Time relative to the loop | Models per worker | Peak in MiB |")
    for name in asked.only:
        method, workers, steps = CASES[name]
        size = (3, 1, 1) if asked.quick else (workers, steps, asked.rounds)
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            result = figures[name] = process.submit(measure, method, *size).result()
        memory = f"{result['models_per_worker']:.1f} | {result['peak_bytes'] >> 20:,}"
        print(f"| {name} | {summary(result['ratios'])} | {memory} |", flush=True)
    options.write(figures, asked.out)


if __name__ == "__main__":
    main()
