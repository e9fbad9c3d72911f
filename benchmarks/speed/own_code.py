"""The time that a run and a comparison take with a proof, without one, and on a lazy `Dataset`.

    python -m benchmarks.speed.own_code --out new.json

Eight `AsyncSGD` workers train on random data with default options. A model without a proof is the
same model, but stores its output in an attribute. A comparison tries six learning rates.

For times relative to another release, run this with its Python first, and pass its `--out` file as
`--baseline`.
"""

from __future__ import annotations

import json
import statistics
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

import offbeat
from benchmarks.common import options
from offbeat.methods import AsyncSGD
from offbeat.problems import Supervised

CLUSTER = offbeat.Cluster(workers=8)
OPTIMIZER = partial(torch.optim.SGD, lr=0.05)
RATES = [0.003, 0.01, 0.03, 0.1, 0.2, 0.3]
CLOCKS = {"CPU": time.process_time, "wall": time.perf_counter}


class MLP(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.hidden = nn.Linear(256, 32)
        self.out = nn.Linear(32, 10)

    def forward(self, x: Tensor) -> Tensor:
        return self.out(F.relu(self.hidden(x.flatten(1))))


class CNN(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Conv2d(1, 8, 3, padding=1)
        self.second = nn.Conv2d(8, 16, 3, padding=1)
        self.out = nn.Linear(256, 10)

    def forward(self, x: Tensor) -> Tensor:
        x = F.max_pool2d(F.relu(self.first(x)), 2)
        x = F.max_pool2d(F.relu(self.second(x)), 2)
        return self.out(x.flatten(1))


class Storing(nn.Module):
    """Keeps the output of a model, which fails the proof."""

    def __init__(self, kind: Callable[[], nn.Module]) -> None:
        super().__init__()
        self.model = kind()

    def forward(self, x: Tensor) -> Tensor:
        self.output = self.model(x)
        return self.output


class Normalized(Dataset[tuple[Tensor, int]]):
    """Transforms each image when it is read."""

    def __init__(self, images: Tensor, labels: Tensor) -> None:
        self.images = images
        self.labels = labels

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return (self.images[index] - 0.1) / 0.9, int(self.labels[index])


CASES = {
    "proved MLP": (MLP, TensorDataset),
    "unproved MLP": (partial(Storing, MLP), TensorDataset),
    "proved CNN": (CNN, TensorDataset),
    "unproved CNN": (partial(Storing, CNN), TensorDataset),
    "lazy dataset": (MLP, Normalized),
}


def problem_of(case: str) -> Supervised:
    model, dataset = CASES[case]
    images = torch.randn(2500, 1, 16, 16, generator=torch.Generator().manual_seed(0))
    labels = images.flatten(1)[:, :10].argmax(1)
    return Supervised(
        model_factory=model,
        train=dataset(images[:2000], labels[:2000]),
        test=dataset(images[2000:], labels[2000:]),
        loss_function=F.cross_entropy,
        batch_size=32,
    )


def run(problem: Supervised, scale: float) -> None:
    budget = offbeat.Budget(epochs=20 * scale)
    offbeat.simulate(AsyncSGD(), problem, cluster=CLUSTER, optimizer=OPTIMIZER, budget=budget)


def comparison(problem: Supervised, scale: float) -> None:
    budget = offbeat.Budget(epochs=5 * scale)
    offbeat.compare_methods(
        [AsyncSGD()],
        problem,
        cluster=CLUSTER,
        budget=budget,
        rates=RATES,
        extend=0,
        seeds=[0],
        progress=False,
    )


def measure(
    work: Callable[[Supervised, float], None], case: str, rounds: int, scale: float
) -> dict[str, float]:
    """Return the median seconds on each clock."""
    work(problem_of(case), 0.05)  # Warm up imports and first calls.
    times: dict[str, list[float]] = {name: [] for name in CLOCKS}
    for _ in range(rounds):
        problem = problem_of(case)  # A new one, so that no round reuses the checks of another.
        began = {name: clock() for name, clock in CLOCKS.items()}
        work(problem, scale)
        for name, clock in CLOCKS.items():
            times[name].append(clock() - began[name])
    return {name: statistics.median(seconds) for name, seconds in times.items()}


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=options.rounds, default=5)
    parser.add_argument("--baseline", type=Path, help="the --out file of another release")
    asked = parser.parse_args(arguments)
    baseline = json.loads(asked.baseline.read_text(encoding="utf-8")) if asked.baseline else {}
    rounds = 1 if asked.quick else asked.rounds
    scale = 0.05 if asked.quick else 1.0
    figures: dict[str, dict[str, float]] = {}
    print("| Case | Work | CPU time | Wall time |")
    for case in asked.cases:
        for work in run, comparison:
            key = f"{case}, {work.__name__}"
            figures[key] = measure(work, case, rounds, scale)
            cells = [case, work.__name__]
            for name, seconds in figures[key].items():
                ratio = f" ({seconds / baseline[key][name]:.2f})" if key in baseline else ""
                cells.append(f"{seconds:.2f} s{ratio}")
            print(f"| {' | '.join(cells)} |", flush=True)
    options.write(figures, asked.out)


if __name__ == "__main__":
    main()
