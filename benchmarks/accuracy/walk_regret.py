"""How much a walk loses against a race, where one seed may mislead it.

    python -m benchmarks.accuracy.walk_regret --runs runs.json

Both searches are replayed on the same runs, which train when one of them first needs them and are
kept in `--runs`. Learning rates are rounded to eighths of a decade. Each of six seeds is the first
tuning seed in turn, the next two are the race's others, and the last three are the final seeds.

A final run that diverges counts as untrained, and one that misses the target counts with the time
of the whole budget. Every run has 250,000 samples of Fashion-MNIST or CIFAR-10, at a reduced size.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Sequence
from functools import cache, partial
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import offbeat
from benchmarks.common import options
from offbeat.compare import Trial, best_rate
from offbeat.compare.grids import DEFAULT_EXTENSIONS, REFINEMENTS
from offbeat.compare.tuning.race import HalfDecadeRace
from offbeat.compare.tuning.search import RateSearch, next_half_decade
from offbeat.compare.tuning.walk import MIN_SAMPLES, MIN_VALIDATION, Walk
from offbeat.methods import DPSGD, AllReduceSGD, AsyncSGD
from offbeat.problems import CIFAR10, FashionMNIST, Problem, Supervised
from offbeat.schedule import Constant, Cosine

SEEDS = 6
Curves = dict[str, Any]


def cnn(channels: int) -> nn.Module:
    layers: list[nn.Module] = []
    for inputs, outputs in ((channels, 8), (8, 16)):
        layers += [nn.Conv2d(inputs, outputs, 3, 2, 1), nn.BatchNorm2d(outputs), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(16 * 3 * 3, 10))


def mlp(channels: int) -> nn.Module:
    layers = [nn.Linear(channels * 10 * 10, 48), nn.ReLU(), nn.Linear(48, 48), nn.ReLU()]
    return nn.Sequential(nn.Flatten(), *layers, nn.Linear(48, 10))


@cache
def problem_of(model: Callable[[int], nn.Module], source: Problem) -> Supervised:
    data = source.data()
    indices = ((s, torch.arange(len(s)).split(4000)) for s in (data.train, data.test))
    parts = [split.batch(part) for split, chunks in indices for part in chunks]
    x = torch.cat([F.adaptive_avg_pool2d(images.float(), 10) for images, _ in parts])
    y = torch.cat([labels for _, labels in parts])
    sizes = [len(x) - 2 * MIN_VALIDATION, MIN_VALIDATION, MIN_VALIDATION]
    x = (x - x.mean()) / x.std()
    train, validation, test = map(TensorDataset, x.split(sizes), y.split(sizes))
    return Supervised(
        model_factory=partial(model, x.shape[1]),
        train=train,
        validation=validation,
        test=test,
        loss_function=F.cross_entropy,
        batch_size=128,
    )


class Setup(NamedTuple):
    """A row of a comparison. `rate` is the optimizer's own, from which both searches start."""

    model: Callable[[int], nn.Module]
    source: Problem
    method: offbeat.Method
    workers: int
    target: float = math.nan
    """The accuracy to measure the time to. Without one, only the final model is evaluated."""
    optimizer: Any = partial(torch.optim.SGD, momentum=0.9)
    rate: float = 0.03
    schedule: Any = Cosine()


_PLAIN = {"optimizer": torch.optim.SGD, "rate": 0.1, "schedule": Constant()}
_ADAM = {"optimizer": torch.optim.AdamW, "rate": 0.001}
_FASHION = FashionMNIST()
SETUPS = {
    "mlp-async-plain": Setup(mlp, _FASHION, AsyncSGD(), 16, 0.72, **_PLAIN),
    "cnn-async": Setup(cnn, _FASHION, AsyncSGD(), 16),
    "mlp-async": Setup(mlp, _FASHION, AsyncSGD(), 16, 0.72),
    "cnn-gossip": Setup(cnn, _FASHION, DPSGD(), 8),
    "mlp-gossip": Setup(mlp, _FASHION, DPSGD(), 8, 0.78),
    "cnn-cifar-allreduce": Setup(cnn, CIFAR10(batches=1), AllReduceSGD(), 8),
    "mlp-async-adam": Setup(mlp, _FASHION, AsyncSGD(), 16, 0.75, **_ADAM),
}


def train(setup: Setup, rate: float, seed: int, samples: int) -> Curves:
    run = offbeat.simulate(
        setup.method,
        problem_of(setup.model, setup.source),
        cluster=offbeat.Cluster(workers=setup.workers),
        optimizer=partial(setup.optimizer, lr=rate),
        schedule=setup.schedule,
        budget=offbeat.Budget(samples=samples),
        seed=seed,
        evaluate_every=2 * samples if math.isnan(setup.target) else samples // 30,
        evaluator="serial" if setup.model is cnn else "auto",  # Threads would cost more CPU time.
        evaluate_train=0,
        track=["validation"],
        progress=False,
    )
    names = ("seconds", "accuracy", "validation_accuracy", "validation_loss")
    return {"failed": bool(run.error), **{n: [row[n] for row in run.metrics] for n in names}}


class Runs:
    """The runs of one setup, each of which trains once."""

    def __init__(self, name: str, path: Path, samples: int) -> None:
        self.name, self.setup, self.path, self.samples = name, SETUPS[name], path, samples
        lines = path.read_text().splitlines() if path.exists() else []
        self.saved = dict(map(json.loads, lines))

    def __call__(self, rate: float, seed: int) -> Curves:
        eighths = round(8 * math.log10(rate))
        key = f"{self.name} {self.samples} {eighths} {seed}"
        if key not in self.saved:
            self.saved[key] = train(self.setup, 10 ** (eighths / 8), seed, self.samples)
            with self.path.open("a") as file:
                print(json.dumps([key, self.saved[key]]), file=file)
        return self.saved[key]

    def time_to_target(self, run: Curves, column: str) -> float | None:
        rows = zip(run["seconds"], run[column], strict=True)
        return next((seconds for seconds, value in rows if value >= self.setup.target), None)

    def trial(self, rate: float, seed: int, *, timed: bool) -> Trial:
        run = self(rate, seed)
        first, *_, last = run["validation_loss"] * 2
        return Trial(
            label=self.name,
            rate=rate,
            seed=seed,
            loss=math.inf if run["failed"] else last,
            accuracy=run["validation_accuracy"][-1],
            seconds_to_target=self.time_to_target(run, "validation_accuracy") if timed else None,
            _first_loss=first,
            _has_rising_loss=last > first,
        )


def searches(start: float) -> dict[str, RateSearch]:
    grid = [next_half_decade(start, step) for step in (-1, 0, 1)]
    shared: dict[str, Any] = {"label": "", "extend": DEFAULT_EXTENSIONS}
    race: dict[str, Any] = {"seed_count": 3, "refinements": REFINEMENTS}
    return {
        "walk": Walk(space={"rate": list(grid)}, **shared),
        "race": HalfDecadeRace(space={"rate": list(grid)}, **shared, **race),
    }


def replay(search: RateSearch, runs: Runs, first_seed: int, *, timed: bool) -> tuple[float, int]:
    """Return the result of the final runs, and the number of trials and abandoned runs."""
    seeds = [(first_seed + k) % SEEDS for k in range(SEEDS)]
    for proposed in search.rounds():
        for values in proposed:
            for seed in search.next_seeds(values, seeds[:3]):
                search.trials.append(runs.trial(values["rate"], seed, timed=timed))
    rates = search.final_rates() if isinstance(search, Walk) else [best_rate(search.trials)]
    finals: list[Curves] = []
    spent = len(search.trials)
    for rate in filter(None, rates):
        spent += len(finals)
        finals = [runs(rate, seed) for seed in seeds[3:]]
        if not any(run["failed"] for run in finals):
            break
    if not timed:
        return fmean(100 * run["accuracy"][0 if run["failed"] else -1] for run in finals), spent
    whole = max(
        run["seconds"][-1] for key, run in runs.saved.items() if key.split()[0] == runs.name
    )
    times = (None if run["failed"] else runs.time_to_target(run, "accuracy") for run in finals)
    return fmean(seconds or whole for seconds in times), spent


def measure(runs: Runs, *, timed: bool) -> dict[str, float]:
    """Return the walk's loss in points, or in percent of the time, with the costs of both."""
    pairs = [
        {k: replay(s, runs, seed, timed=timed) for k, s in searches(runs.setup.rate).items()}
        for seed in range(SEEDS)
    ]
    race = fmean(pair["race"][0] for pair in pairs)
    scale = 100 / race if timed else -1
    losses = [scale * (pair["walk"][0] - pair["race"][0]) for pair in pairs]
    return {
        "race": race,
        "loss of the walk": fmean(losses),
        "standard error": stdev(losses) / math.sqrt(SEEDS),
        **{f"runs of the {k}": fmean(pair[k][1] for pair in pairs) for k in ("walk", "race")},
    }


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--runs", type=options.out_file, required=True, help="a file to resume")
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=list(SETUPS))
    parser.add_argument("--goals", nargs="+", choices=["final", "time"], default=["final", "time"])
    asked = parser.parse_args(arguments)
    figures: dict[str, dict[str, float]] = {}
    for goal in asked.goals:
        for name in asked.setups:
            if goal == "time" and math.isnan(SETUPS[name].target):
                continue
            runs = Runs(name, asked.runs, 4096 if asked.quick else MIN_SAMPLES)
            found = figures[f"{name}, {goal}"] = measure(runs, timed=goal == "time")
            print(
                f"{name}, {goal}:", ", ".join(f"{k} {v:.2f}" for k, v in found.items()), flush=True
            )
    options.write(figures, asked.out)


if __name__ == "__main__":
    main()
