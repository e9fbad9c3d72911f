"""Tuned comparisons of a CNN with batch norm against plain loops over the full grid, in CPU time.

    python -m benchmarks.speed.tuned_cnn --data-dir mnist

The loops only train: every learning rate that the full grid tried on three seeds, and three final
runs. They are also the race's baseline. Their time is extrapolated from steps between the
comparison's runs, so that the machine's load affects both equally. Comparisons that select the same
learning rate must end with the same models.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import offbeat
from benchmarks.common import figures, mnist, options
from benchmarks.speed.simulator.workloads import one_core
from offbeat import Budget, Cluster
from offbeat.compare import Entry
from offbeat.methods import AsyncSGD
from offbeat.problems import Supervised

BATCH_SIZE, WORKERS, GRADIENTS, SEEDS = 32, 8, 512, (0, 1, 2)


class CNN(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.convs = nn.ModuleList([nn.Conv2d(1, 8, 3, 2, 1), nn.Conv2d(8, 16, 3, 2, 1)])
        self.norms = nn.ModuleList([nn.BatchNorm2d(8), nn.BatchNorm2d(16)])
        self.drop, self.out = nn.Dropout(0.25), nn.Linear(16 * 7 * 7, 10)

    def forward(self, x: Tensor) -> Tensor:
        for conv, norm in zip(self.convs, self.norms, strict=True):
            x = F.relu(norm(conv(x)))
        return self.out(self.drop(x.flatten(1)))


class PlainLoop:
    """A training loop that counts its steps and their CPU time."""

    def __init__(self, train: TensorDataset) -> None:
        self.model, self.train = CNN(), train
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)
        self.steps, self.seconds = 0, 0.0

    def advance(self, steps: int) -> None:
        began = time.process_time()
        for rows in torch.randint(len(self.train), (steps, BATCH_SIZE)):
            inputs, targets = self.train[rows]
            self.optimizer.zero_grad()
            F.cross_entropy(self.model(inputs), targets).backward()
            self.optimizer.step()
        self.steps += steps
        self.seconds += time.process_time() - began


def measure(
    train: TensorDataset, test: TensorDataset, gradients: int, **settings: Any
) -> tuple[Entry, float]:
    """Return a comparison's only row, and its time relative to one loop."""
    problem = Supervised(
        model_factory=CNN,
        train=train,
        test=test,
        loss_function=F.cross_entropy,
        batch_size=BATCH_SIZE,
    )
    loop, began = PlainLoop(train), time.process_time()
    comparison = offbeat.compare_methods(
        [AsyncSGD()],
        problem,
        cluster=Cluster(workers=WORKERS),
        budget=Budget(samples=gradients * BATCH_SIZE),
        seeds=SEEDS,
        progress=lambda _: loop.advance(gradients // 10),
        **settings,
    )
    seconds = time.process_time() - began - loop.seconds
    (entry,) = comparison.entries
    assert [run.error for run in entry.runs] == [None] * len(SEEDS)
    return entry, seconds / (gradients * loop.seconds / loop.steps)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--data-dir", type=Path, required=True, help=mnist.HELP)
    parser.add_argument("--rounds", type=options.rounds, default=5)
    asked = parser.parse_args(arguments)
    torch.set_num_threads(1)
    train = TensorDataset(*mnist.read(asked.data_dir, "train", 300 if asked.quick else 6000))
    test = TensorDataset(*mnist.read(asked.data_dir, "t10k", 8 if asked.quick else 1000))
    rounds, gradients, rates = (1, 10, [0.01]) if asked.quick else (asked.rounds, GRADIENTS, None)
    intervals = {"default": None, "five": math.ceil(gradients * BATCH_SIZE / 5)}
    trials = figures.Part(name="trials", title="Trials")
    times = figures.Part(name="times", title="CPU time relative to the loops")
    selected = figures.Part(name="rates", title="Selected learning rate")
    expected: dict[float, list[Tensor]] = {}
    loops = 0
    with one_core():
        measure(train, test, 10, tune="none")  # Warm up.
        for _, evaluations, tune in itertools.product(range(rounds), intervals, ("grid", "race")):
            settings = {"tune": tune, "rates": rates, "evaluate_every": intervals[evaluations]}
            entry, ratio = measure(train, test, gradients, **settings)
            loops = loops or len(entry.trials) + len(SEEDS)  # The full grid comes first.
            assert entry.rate is not None
            tensors = [t for run in entry.runs for t in (run.vector, *run.buffers.values())]
            first = expected.setdefault(entry.rate, tensors)
            torch.testing.assert_close(tensors, first, rtol=0, atol=0)
            label = f"{tune}, {evaluations} evaluations"
            trials.add(label, len(entry.trials))
            selected.add(label, entry.rate)
            times.add(label, ratio / loops)
    times.notes.append("equal learning rates ended with equal models")
    figures.show([trials, selected, times])
    options.write({part.name: part.as_json() for part in (trials, selected, times)}, asked.out)


if __name__ == "__main__":
    main()
