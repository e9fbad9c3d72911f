"""The simulator against pfl-research on FedAvg, in CPU time on one core.

    python -m benchmarks.speed.federated --data-dir mnist

Both train the same model on IID shards of MNIST, with the same rounds and evaluations. They take
turns, each in a new process. The time per gradient includes evaluations, and is measured from the
first evaluation after training has begun.
"""

from __future__ import annotations

import functools
import importlib
import multiprocessing
import os
import resource
import statistics
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn

import offbeat
from benchmarks.common import mnist, options


def small() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 32), nn.ReLU(), nn.Linear(32, 10))


def two_layers() -> nn.Module:
    """The "2NN" of the FedAvg paper."""
    hidden = nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU()
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(200, 10))


def cnn() -> nn.Module:
    """The architecture of PyTorch's MNIST example."""
    features = nn.Conv2d(1, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU(), nn.MaxPool2d(2)
    hidden = nn.Dropout(0.25), nn.Flatten(), nn.Linear(9216, 128), nn.ReLU(), nn.Dropout(0.5)
    return nn.Sequential(*features, *hidden, nn.Linear(128, 10))


@dataclass(frozen=True)
class Case:
    model: Callable[[], nn.Module]
    clients: int
    cohort: int
    rounds: int
    evaluate_every: int  # rounds
    test_size: int
    batch_size: int = 10
    local_steps: int = 6
    lr: float = 0.05

    @property
    def shard_size(self) -> int:
        return self.batch_size * self.local_steps

    def gradients(self, rounds: int) -> int:
        return rounds * self.cohort * self.local_steps


CASES = {
    "small": Case(small, 1000, 50, 9, 3, 10_000),
    "2nn": Case(two_layers, 1000, 20, 15, 5, 10_000),
    "cnn": Case(cnn, 100, 5, 6, 2, 300),
}


def train(
    case: Case,
    data: Sequence[Tensor],
    test: Sequence[Tensor],
    seed: int,
    report: Callable[[float], None],
) -> None:
    from offbeat.methods import FedAvg
    from offbeat.problems import Split, Supervised

    problem = Supervised(
        model_factory=case.model,
        train=Split(*data),
        test=Split(*test),
        validation=Split(*test),
        loss_function=F.cross_entropy,
        batch_size=case.batch_size,
    )
    run = offbeat.simulate(
        FedAvg(fraction=case.cohort / case.clients, local_steps=case.local_steps),
        problem,
        cluster=offbeat.Cluster(workers=case.clients),
        optimizer=functools.partial(torch.optim.SGD, lr=case.lr),
        budget=offbeat.Budget(samples=case.gradients(case.rounds) * case.batch_size),
        evaluate_every=case.gradients(case.evaluate_every) * case.batch_size,
        evaluate_train=0,
        seed=seed,
        progress=lambda row: report(row.accuracy),
    )
    assert run.error is None


CONTESTANTS = {"offbeat": "benchmarks.speed.federated", "pfl": "benchmarks.baselines.pfl_research"}
"""The module with each one's `train`."""


def measure(contestant: str, case: Case, folder: Path, seed: int) -> dict[str, float]:
    multiprocessing.current_process().name = "MainProcess"  # pfl runs in no other.
    torch.set_num_threads(1)
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    data = mnist.read(folder, "train", case.clients * case.shard_size)
    test = mnist.read(folder, "t10k", case.test_size)
    for images, _ in (data, test):
        images.sub_(0.13).div_(0.31)
    rows: list[tuple[float, float]] = []
    module = importlib.import_module(CONTESTANTS[contestant])
    module.train(case, data, test, seed, lambda value: rows.append((time.process_time(), value)))
    assert len(rows) == 1 + case.rounds // case.evaluate_every
    seconds = rows[-1][0] - rows[1][0]
    return {
        "ms per gradient": 1e3 * seconds / case.gradients(case.rounds - case.evaluate_every),
        "accuracy": rows[-1][1],
        "peak MiB": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024,
    }


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--data-dir", type=Path, required=True, help=mnist.HELP)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=options.rounds, default=5)
    asked = parser.parse_args(arguments)
    contestants = list(CONTESTANTS) if find_spec("pfl") else ["offbeat"]
    figures: dict[str, dict[str, list[dict[str, float]]]] = {}
    for name in asked.cases:
        case = replace(CASES[name], rounds=2, evaluate_every=1) if asked.quick else CASES[name]
        runs = figures[name] = {contestant: [] for contestant in contestants}
        for seed in range(1 if asked.quick else asked.rounds):
            for contestant in contestants:
                with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
                    job = pool.submit(measure, contestant, case, asked.data_dir, seed)
                    runs[contestant].append(job.result())
        for contestant, rows in runs.items():
            medians = (f"{k} {statistics.median(row[k] for row in rows):.4g}" for k in rows[0])
            print(f"{name}, {contestant}: {', '.join(medians)}", flush=True)
        if "pfl" in runs:
            pairs = zip(runs["offbeat"], runs["pfl"], strict=True)
            ratios = [ours["ms per gradient"] / pfl["ms per gradient"] for ours, pfl in pairs]
            spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
            print(f"{name}: {statistics.median(ratios):.2f} of pfl's time ({spread})")
    options.write(figures, asked.out)


if __name__ == "__main__":
    main()
