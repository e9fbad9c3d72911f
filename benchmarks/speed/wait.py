"""How long a user waits with offbeat's defaults, relative to a hand-written loop.

    python -m benchmarks.speed.wait --data-dir mnist

Each side of each job runs in a new process, on all cores and with PyTorch's default threads. The
ratio is of wall time from the start of the process to its exit, so use an idle machine. On a busy
one, run this under `taskset -c 0` and read the ratio of CPU time.

Eight workers train an `nn.Module` of the user's own on MNIST. The loop is what a student would
write: it indexes tensors, keeps a stale model for each worker, and orders the workers with a heap.

- `run-*` asks how the test accuracy of asynchronous SGD develops. The loop tests ten times.
- `compare-*` asks whether all-reduce or asynchronous SGD ends more accurate, each at its best
  learning rate, over three seeds. The loop tries six rates on one seed, and evaluates only at the
  end of a run. The accuracies show what each side's tuning found, and the trials what it cost.
  `compare-long` has a budget from which offbeat selects its cheaper search.
"""

from __future__ import annotations

import argparse
import heapq
import json
import math
import os
import random
import statistics
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from benchmarks.common import mnist, options

WORKERS, BATCH_SIZE, SEEDS = 8, 32, range(3)
RATE, RATES = 0.03, (0.003, 0.01, 0.03, 0.1, 0.3, 1.0)
Data = Sequence[Tensor]
Answer = dict[str, float]


class MLP(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.hidden, self.out = nn.Linear(784, 256), nn.Linear(256, 10)

    def forward(self, x: Tensor) -> Tensor:
        return self.out(F.relu(self.hidden(x.flatten(1))))


class CNN(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.convs = nn.ModuleList([nn.Conv2d(1, 8, 3, padding=1), nn.Conv2d(8, 16, 3, padding=1)])
        self.norms, self.out = nn.ModuleList(map(nn.BatchNorm2d, (8, 16))), nn.Linear(784, 10)

    def forward(self, x: Tensor) -> Tensor:
        for conv, norm in zip(self.convs, self.norms, strict=True):
            x = F.max_pool2d(F.relu(norm(conv(x))), 2)
        return self.out(x.flatten(1))


class Job(NamedTuple):
    model: Callable[[], nn.Module]
    train_size: int
    test_size: int
    epochs: int
    compares: bool
    target: float | None = None
    """The ratio of times to stay below."""


JOBS = {
    "run-mlp": Job(MLP, 60_000, 10_000, epochs=3, compares=False),
    "run-cnn": Job(CNN, 60_000, 10_000, epochs=1, compares=False),
    "compare-mlp": Job(MLP, 12_000, 2_000, epochs=1, compares=True),
    "compare-cnn": Job(CNN, 3_000, 1_000, epochs=1, compares=True),
    "compare-long": Job(MLP, 60_000, 10_000, epochs=5, compares=True, target=1.2),
}


def by_hand(
    job: Job, train: Data, test: Data, is_async: bool, rate: float, seed: int, tests: int = 1
) -> float:
    """Train one model, test it `tests` times, and return its last accuracy."""
    torch.manual_seed(seed)
    random.seed(seed)
    net = job.model()
    x, y = train
    steps = job.epochs * len(x) // BATCH_SIZE
    live: list[Tensor] = list(net.parameters())
    server = [p.detach().clone() for p in live] if is_async else live
    stale = [[p.detach().clone() for p in live] for _ in range(WORKERS * is_async)]
    optimizer = torch.optim.SGD(server, rate)
    events = [(0.0, k) for k in range(WORKERS)]
    accuracy = math.nan
    for step, rows in enumerate(torch.randint(len(x), (steps, BATCH_SIZE)), 1):
        if is_async:
            now, k = heapq.heappop(events)
            heapq.heappush(events, (now + random.lognormvariate(0, 0.25), k))
            for p, value in zip(live, stale[k], strict=True):
                p.data = value
            gradients = torch.autograd.grad(F.cross_entropy(net(x[rows]), y[rows]), live)
            for p, gradient in zip(server, gradients, strict=True):
                p.grad = gradient
            optimizer.step()
            torch._foreach_copy_(stale[k], server)
        else:
            (F.cross_entropy(net(x[rows]), y[rows]) / WORKERS).backward()
            if step % WORKERS == 0:
                optimizer.step()
                optimizer.zero_grad()
        if step * tests // steps > (step - 1) * tests // steps:
            with torch.no_grad():
                guesses = torch.cat([net.eval()(part).argmax(1) for part in test[0].split(256)])
            accuracy = (guesses == test[1]).float().mean().item()
            net.train()
    return accuracy


def with_loop(job: Job, train: Data, test: Data) -> Answer:
    if not job.compares:
        return {"accuracy": by_hand(job, train, test, True, RATE, 0, tests=10)}
    train, held_out = zip(*(part.split(len(part) * 9 // 10) for part in train), strict=True)
    answer: Answer = {}
    for name, is_async in (("AllReduceSGD", False), ("AsyncSGD", True)):
        rate = max(RATES, key=partial(by_hand, job, train, held_out, is_async, seed=1000))
        finals = (by_hand(job, train, test, is_async, rate, seed) for seed in SEEDS)
        answer[f"accuracy of {name}"] = statistics.fmean(finals)
        answer[f"trials of {name}"] = len(RATES)
    return answer


def with_offbeat(job: Job, train: Data, test: Data) -> Answer:
    import offbeat  # The loop's process must not pay for this.
    from offbeat.methods import AllReduceSGD, AsyncSGD

    problem = offbeat.problems.Supervised(
        model_factory=job.model,
        train=TensorDataset(*train),
        test=TensorDataset(*test),
        loss_function=F.cross_entropy,
        batch_size=BATCH_SIZE,
    )
    settings: dict[str, Any] = {
        "cluster": offbeat.Cluster(workers=WORKERS),
        "budget": offbeat.Budget(epochs=job.epochs),
        "optimizer": partial(torch.optim.SGD, lr=RATE),
    }
    if not job.compares:
        return {"accuracy": offbeat.simulate(AsyncSGD(), problem, **settings).metrics[-1].accuracy}
    methods = [AllReduceSGD(), AsyncSGD()]
    comparison = offbeat.compare_methods(methods, problem, seeds=SEEDS, **settings)
    answer: Answer = {}
    for method, entry in zip(methods, comparison.entries, strict=True):
        name = type(method).__name__
        finals = (run.metrics[-1].accuracy for run in entry.runs)
        answer[f"accuracy of {name}"] = statistics.fmean(finals)
        answer[f"trials of {name}"] = len(entry.trials)
    return answer


SIDES = {"offbeat": with_offbeat, "loop": with_loop}


def answer_of(job: Job, side: str, folder: Path, *, quick: bool) -> Answer:
    train = mnist.read(folder, "train", 300 if quick else job.train_size)
    test = mnist.read(folder, "t10k", 8 if quick else job.test_size)
    return SIDES[side](job, train, test)


def timed(arguments: Sequence[str]) -> Answer:
    """Answer a job in a new process, and return that answer with the times of the process."""
    environment = {name: value for name, value in os.environ.items() if name != "OMP_NUM_THREADS"}
    command = [sys.executable, "-m", "benchmarks.speed.wait", *arguments]
    began = os.times()
    output = subprocess.check_output(command, env=environment)
    _, _, user, system, wall = (now - then for now, then in zip(os.times(), began, strict=True))
    return {"wall time, s": wall, "CPU time, s": user + system, **json.loads(output)}


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--data-dir", type=Path, required=True, help=mnist.HELP)
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS))
    parser.add_argument("--rounds", type=options.rounds, default=1)
    parser.add_argument("--side", choices=SIDES, help=argparse.SUPPRESS)
    asked = parser.parse_args(arguments)
    if asked.side:
        job = JOBS[asked.jobs[0]]
        print(json.dumps(answer_of(job, asked.side, asked.data_dir, quick=asked.quick)))
        return
    from benchmarks.common import figures  # The timed processes must not pay for this.

    common = ["--data-dir", str(asked.data_dir), *["--quick"] * asked.quick]
    parts = [figures.Part(name=name, title=name) for name in asked.jobs]
    for part in parts:
        for side in [*SIDES] * asked.rounds:
            for what, value in timed([*common, "--jobs", part.name, "--side", side]).items():
                part.add(f"{side}, {what}", value)
        for clock in ("wall time", "CPU time"):
            ours, theirs = (part.median(f"{side}, {clock}, s") for side in SIDES)
            part.compare(f"{clock} relative to the loop", ours / theirs, JOBS[part.name].target)
        figures.show([part])
    options.write({part.name: part.as_json() for part in parts}, asked.out)


if __name__ == "__main__":
    main()
