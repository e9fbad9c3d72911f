"""A comparison of a CNN with batch norm on all cores against one, and the cost of an evaluation.

    python -m benchmarks.speed.all_cores

The limit for `jobs=-1` is what all cores gain on plain loops in separate processes, which is less
than their number if they share hardware. The comparison should take at most 1.3 times that limit,
with equal results. An evaluation should take at most 0.75 of the CPU time of a plain PyTorch pass
over as many images.
"""

from __future__ import annotations

import functools
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import offbeat
from benchmarks.common import options
from offbeat import Budget, Cluster
from offbeat.methods import AsyncSGD
from offbeat.problems import Supervised
from offbeat.system.cores import available_cores
from offbeat.tensors.batch_norm import MAX_ESTIMATION_SAMPLES

BATCH_SIZE = 32
MAX_EVALUATION, MAX_OVER_LIMIT = 0.75, 1.3
SETTINGS: dict[str, Any] = {
    "cluster": Cluster(workers=8),
    "optimizer": functools.partial(torch.optim.SGD, lr=0.01),
    "evaluator": "serial",
}
LOOP = """
import sys, time, torch
torch.set_num_threads(1)
layer, x = torch.nn.Conv2d(16, 32, 3), torch.randn(32, 16, 14, 14)
print(flush=True)
input()
began = time.perf_counter()
for _ in range(int(sys.argv[1])):
    layer(x).sum().backward()
print(time.perf_counter() - began)
"""


def network() -> nn.Module:
    def block(inputs: int, outputs: int) -> list[nn.Module]:
        conv = nn.Conv2d(inputs, outputs, 3, padding=1)
        return [conv, nn.BatchNorm2d(outputs), nn.ReLU(), nn.MaxPool2d(2)]

    head = nn.Flatten(), nn.Dropout(0.25), nn.Linear(32 * 49, 10)
    return nn.Sequential(*block(1, 16), *block(16, 32), *head)


def timed[T](clock: Callable[[], float], function: Callable[[], T]) -> tuple[T, float]:
    began = clock()
    return function(), clock() - began


def seconds_per_loop(processes: int, steps: int) -> float:
    """Start one plain loop in each process at once, and divide the time by their number."""
    command, pipe = [sys.executable, "-c", LOOP, str(steps)], subprocess.PIPE
    children: list[Any] = [
        subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) for _ in range(processes)
    ]
    for child in children:
        child.stdout.readline()
    for child in children:
        print(file=child.stdin, flush=True)
    return max(float(child.communicate()[0]) for child in children) / processes


def evaluation_ratio(problem: Supervised, images: Tensor, steps: int) -> float:
    """Return the CPU time that each further evaluation adds to a run, relative to a plain pass."""
    budget, model, data = Budget(samples=steps * BATCH_SIZE), network(), problem.data()
    simulate = functools.partial(offbeat.simulate, AsyncSGD(), problem, budget=budget, **SETTINGS)
    few, short = timed(time.process_time, lambda: simulate(evaluate_every=10**9))
    many, long = timed(time.process_time, lambda: simulate(evaluate_every=BATCH_SIZE))
    # The metrics use the test set, and as many training samples.
    counts = {True: min(MAX_ESTIMATION_SAMPLES, len(data.train)), False: 2 * len(data.test)}

    @torch.no_grad()
    def plain_pass() -> None:
        for is_training, count in counts.items():
            model.train(is_training)
            for batch in images[:count].split(BATCH_SIZE):
                model(batch)

    plain = statistics.median(timed(time.process_time, plain_pass)[1] for _ in range(5))
    return (long - short) / (len(many.metrics) - len(few.metrics)) / plain


def comparison_figures(problem: Supervised, samples: int, loop_steps: int) -> dict[str, Any]:
    compare = functools.partial(
        offbeat.compare_methods,
        [AsyncSGD()],
        problem,
        budget=Budget(samples=samples),
        rates=[0.001, 0.003, 0.01, 0.03],
        seeds=range(2),
        evaluate_every=samples // 2,
        **SETTINGS,
    )
    parallel, parallel_seconds = timed(time.perf_counter, lambda: compare(jobs=-1))
    serial, serial_seconds = timed(time.perf_counter, lambda: compare(jobs=1))
    pairs = zip(serial.entries[0].runs, parallel.entries[0].runs, strict=True)
    cores = available_cores()
    loops = seconds_per_loop(cores, loop_steps) / seconds_per_loop(1, loop_steps)
    return {
        "cores": cores,
        "seconds on one core": serial_seconds,
        "ratio": parallel_seconds / serial_seconds,
        "limit": max(1 / cores, loops),
        "equal": all(torch.equal(a.vector, b.vector) for a, b in pairs),
    }


def verdict(ratio: float, target: float) -> str:
    return f"at most {target:.2f}: {'met' if ratio <= target else 'missed'}"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--only", choices=["evaluation", "comparison"], help="measure one part")
    asked = parser.parse_args(arguments)
    torch.set_num_threads(1)
    torch.manual_seed(0)
    count, steps, loop_steps = (320, 2, 2) if asked.quick else (4000, 13, 1500)
    images, labels = torch.randn(count * 5 // 4, 1, 28, 28), torch.randint(10, (count * 5 // 4,))
    problem = Supervised(
        model_factory=network,
        train=TensorDataset(images[:count], labels[:count]),
        test=TensorDataset(images[count:], labels[count:]),
        loss_function=F.cross_entropy,
        batch_size=BATCH_SIZE,
    )
    offbeat.simulate(AsyncSGD(), problem, budget=Budget(samples=BATCH_SIZE), **SETTINGS)  # Warm up.
    figures: dict[str, Any] = {}
    if asked.only != "comparison":
        ratio = figures["evaluation"] = evaluation_ratio(problem, images, steps)
        print(f"An evaluation takes {ratio:.2f} of a plain pass ({verdict(ratio, MAX_EVALUATION)})")
    if asked.only != "evaluation":
        found = figures["comparison"] = comparison_figures(problem, count, loop_steps)
        print(
            f"{found['cores']} cores take {found['ratio']:.2f} of one core's "
            f"{found['seconds on one core']:.0f} s, and the limit is {found['limit']:.2f} "
            f"({verdict(found['ratio'], MAX_OVER_LIMIT * found['limit'])}); "
            f"the results {'are equal' if found['equal'] else 'differ'}"
        )
    options.write(figures, asked.out)


if __name__ == "__main__":
    main()
