"""Whole simulations of a user's own models against a plain training loop, in CPU time on one core.

    python -m benchmarks.speed.own_models --data-dir mnist

The simulation has eight workers, a `TensorDataset` and 30 evaluations. The loop computes as many
gradients, and evaluates as often on as many samples. It reads its batches either with a
`DataLoader`, as most scripts do, or by indexing the tensors, which is faster.

With `--tutorial`, the measure is wall time on all cores with default threads and options, against a
loop that tests after each epoch. Its `Dataset` converts each image when it is read, as those of
torchvision do.
"""

from __future__ import annotations

import functools
import os
import statistics
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

import offbeat
from benchmarks.common import mnist, options
from offbeat.methods import AllReduceSGD, AsyncSGD
from offbeat.problems import Supervised

BATCH_SIZE, EVALUATIONS = 32, 31
OPTIMIZER = functools.partial(torch.optim.SGD, lr=0.01)
Batches = Callable[[TensorDataset, int, bool], Iterable[Sequence[Tensor]]]


class MLP(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.hidden, self.out = nn.Linear(784, 256), nn.Linear(256, 10)

    def forward(self, x: Tensor) -> Tensor:
        return self.out(F.relu(self.hidden(x.flatten(1))))


class LeNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Conv2d(1, 6, 5, padding=2), nn.Conv2d(6, 16, 5)
        self.pool = nn.MaxPool2d(2, 2)
        self.wide, self.narrow, self.out = (
            nn.Linear(400, 120),
            nn.Linear(120, 84),
            nn.Linear(84, 10),
        )

    def forward(self, x: Tensor) -> Tensor:
        x = self.pool(F.relu(self.first(x)))
        x = self.pool(F.relu(self.second(x)))
        return self.out(F.relu(self.narrow(F.relu(self.wide(torch.flatten(x, 1))))))


class Transformer(nn.Module):
    """Reads an image as a sequence of rows."""

    def __init__(self) -> None:
        super().__init__()
        self.embed, self.out = nn.Linear(28, 64), nn.Linear(64, 10)
        layer = nn.TransformerEncoderLayer(64, 4, 256, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, 2)

    def forward(self, x: Tensor) -> Tensor:
        return self.out(self.encoder(self.embed(x[:, 0])).mean(1))


def batch_norm_cnn() -> nn.Module:
    first = nn.Conv2d(1, 16, 3, 2), nn.BatchNorm2d(16), nn.ReLU()
    second = nn.Conv2d(16, 32, 3, 2), nn.BatchNorm2d(32), nn.ReLU()
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(32 * 6 * 6, 10))


class Pictures(Dataset[tuple[Tensor, int]]):
    """Converts and normalizes a PIL image on each access."""

    def __init__(self, images: Tensor, targets: Tensor) -> None:
        self.data, self.targets = (255 * images[:, 0]).round().byte().numpy(), targets

    def __len__(self) -> int:
        return len(self.data)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        pixels = torch.from_numpy(np.array(Image.fromarray(self.data[index])))
        mean, deviation = torch.tensor([[[0.13]]]), torch.tensor([[[0.31]]])
        return (pixels[None].float().div(255) - mean) / deviation, int(self.targets[index])


@dataclass(frozen=True)
class Case:
    model: Callable[[], nn.Module]
    gradients: int
    test_size: int


CASES = {
    "lenet": Case(LeNet, 960, 500),
    "transformer": Case(Transformer, 240, 128),
}


def indexed(data: TensorDataset, size: int, shuffle: bool) -> Iterable[Sequence[Tensor]]:
    order = torch.randperm(len(data)) if shuffle else torch.arange(len(data))
    return ([tensor.index_select(0, rows) for tensor in data.tensors] for rows in order.split(size))


def loop(batches: Batches, case: Case, train: TensorDataset, test: TensorDataset) -> None:
    model, step = case.model(), 0
    optimizer = OPTIMIZER(model.parameters())
    while step < case.gradients:
        for inputs, targets in batches(train, BATCH_SIZE, True):
            optimizer.zero_grad()
            F.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
            if (step := step + 1) == case.gradients:
                break
    model.eval()
    with torch.no_grad():
        for _ in range(EVALUATIONS):
            for inputs, targets in batches(test, 256, False):
                logits = model(inputs)
                F.cross_entropy(logits, targets).item()
                (logits.argmax(1) == targets).sum().item()


def simulation(method: type, case: Case, train: TensorDataset, test: TensorDataset) -> None:
    problem = Supervised(
        model_factory=case.model,
        train=train,
        test=test,
        validation=test,
        loss_function=F.cross_entropy,
        batch_size=BATCH_SIZE,
    )
    run = offbeat.simulate(
        method(),
        problem,
        cluster=offbeat.Cluster(workers=8),
        optimizer=OPTIMIZER,
        budget=offbeat.Budget(samples=case.gradients * BATCH_SIZE),
        evaluate_train=0,
        evaluate_every=max(BATCH_SIZE, case.gradients * BATCH_SIZE // (EVALUATIONS - 1)),
    )
    assert run.error is None
    assert run.metrics[-1].samples == case.gradients * BATCH_SIZE


LOOPS = {
    "DataLoader": functools.partial(loop, DataLoader),
    "indexed": functools.partial(loop, indexed),
}
SIMULATIONS = {m.__name__: functools.partial(simulation, m) for m in (AllReduceSGD, AsyncSGD)}


def measure(case: Case, folder: Path, rounds: int) -> dict[str, list[float]]:
    """Return each contestant's milliseconds per gradient in each round."""
    train = TensorDataset(*mnist.read(folder, "train", 20_000))
    test = TensorDataset(*mnist.read(folder, "t10k", case.test_size))
    contestants = LOOPS | SIMULATIONS
    for run in contestants.values():  # Warm up imports and first calls.
        run(replace(case, gradients=8), train, TensorDataset(*test[:8]))
    times: dict[str, list[float]] = {name: [] for name in contestants}
    for _ in range(rounds):
        for name, run in contestants.items():
            began = time.process_time()
            run(case, train, test)
            times[name].append(1e3 * (time.process_time() - began) / case.gradients)
    return times


TUTORIAL_MODELS = {"mlp": MLP, "lenet": LeNet, "cnn": batch_norm_cnn, "transformer": Transformer}
TUTORIAL_EPOCHS = 2


def tutorial_loop(model: Callable[[], nn.Module], train: Dataset, test: Dataset) -> None:
    network = model()
    optimizer = OPTIMIZER(network.parameters())
    for _ in range(TUTORIAL_EPOCHS):
        network.train()
        for inputs, targets in DataLoader(train, BATCH_SIZE, shuffle=True):
            optimizer.zero_grad()
            F.cross_entropy(network(inputs), targets).backward()
            optimizer.step()
        network.eval()
        with torch.no_grad():
            for inputs, targets in DataLoader(test, 500):
                (network(inputs).argmax(1) == targets).sum().item()


def tutorial_run(
    model: Callable[[], nn.Module], train: Dataset, test: Dataset, *, preload: bool = False
) -> None:
    problem = Supervised(
        model_factory=model,
        train=train,
        test=test,
        loss_function=F.cross_entropy,
        batch_size=BATCH_SIZE,
        preload=preload,
    )
    cluster = offbeat.Cluster(workers=8)
    budget = offbeat.Budget(samples=TUTORIAL_EPOCHS * len(train))  # As many as the loop's.
    run = offbeat.simulate(AsyncSGD(), problem, cluster=cluster, optimizer=OPTIMIZER, budget=budget)
    assert run.error is None


def measure_tutorial(name: str, folder: Path, rounds: int, size: int) -> dict[str, list[float]]:
    """Return each contestant's wall-clock seconds in each round, including any preloading."""
    parts = mnist.read(folder, "train", size), mnist.read(folder, "t10k", size // 6)
    tensors, pictures = ([kind(*part) for part in parts] for kind in (TensorDataset, Pictures))
    contestants = {
        "loop, tensors": (tutorial_loop, tensors),
        "run, tensors": (tutorial_run, tensors),
        "loop, pictures": (tutorial_loop, pictures),
        "run, pictures": (tutorial_run, pictures),
        "run, preloaded": (functools.partial(tutorial_run, preload=True), pictures),
    }
    tutorial_run(TUTORIAL_MODELS[name], *[TensorDataset(*tensors[0][:300])] * 2)  # Warm up.
    times: dict[str, list[float]] = {key: [] for key in contestants}
    for _ in range(rounds):
        for key, (run, data) in contestants.items():
            began = time.perf_counter()
            run(TUTORIAL_MODELS[name], *data)
            times[key].append(time.perf_counter() - began)
    return times


def print_tutorial(folder: Path, rounds: int, size: int) -> dict[str, dict[str, list[float]]]:
    figures = {}
    print("| Model | Time relative to the loop: tensors | Pictures | Preloaded pictures |")
    for name in TUTORIAL_MODELS:
        times = figures[name] = measure_tutorial(name, folder, rounds, size)
        pairs = ("tensors", "tensors"), ("pictures", "pictures"), ("preloaded", "pictures")
        cells = [
            relative_time(times[f"run, {ours}"], times[f"loop, {loop}"]) for ours, loop in pairs
        ]
        print(f"| {' | '.join([name, *cells])} |", flush=True)
    return figures


def relative_time(own: Sequence[float], baseline: Sequence[float]) -> str:
    ratios = [ours / theirs for ours, theirs in zip(own, baseline, strict=True)]
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--data-dir", type=Path, required=True, help=mnist.HELP)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=options.rounds, default=5)
    parser.add_argument("--tutorial", action="store_true", help="measure wall time on a Dataset")
    asked = parser.parse_args(arguments)
    if asked.tutorial:
        rounds, size = (1, 300) if asked.quick else (asked.rounds, 12_000)
        options.write(print_tutorial(asked.data_dir, rounds, size), asked.out)
        return
    cores = os.sched_getaffinity(0)
    torch.set_num_threads(1)
    os.sched_setaffinity(0, {max(cores)})
    figures = {}
    print("| Model | Method | ms per gradient | Time relative to a DataLoader | To indexing |")
    for name in asked.cases:
        case = replace(CASES[name], gradients=8, test_size=8) if asked.quick else CASES[name]
        times = figures[name] = measure(case, asked.data_dir, 1 if asked.quick else asked.rounds)
        for method in SIMULATIONS:
            cells = [f"{statistics.median(times[method]):.2f}"]
            cells += [relative_time(times[method], times[baseline]) for baseline in LOOPS]
            print(f"| {' | '.join([name, method, *cells])} |", flush=True)
    os.sched_setaffinity(0, cores)
    options.write(figures, asked.out)


if __name__ == "__main__":
    main()
