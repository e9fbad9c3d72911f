"""Check the step times that `offbeat plan` predicts against real training.

For each model and bandwidth: run `offbeat calibrate`, save the predictions, and only then train
with DDP and four offbeat methods. The two machines are network namespaces with one core each, which
requires root, `ip` and `tc`. Every result is saved as it arrives; repeat the command to resume.

A shared machine changes speed for seconds at a time, so the whole procedure is repeated in rounds.
The table has the median and range of the rounds.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import sys
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import torch
import torch._dynamo  # Optimizers import it. Do so once instead of in every rank.
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.multiprocessing.spawn import start_processes

from offbeat import distribute
from offbeat.cli.commands.calibrate import calibrate
from offbeat.experiments.config import build, experiment_parser, parse
from offbeat.experiments.experiment import Experiment
from offbeat.methods import AllReduceSGD, LocalSGD, StochasticGradientPush, StreamingDiLoCo
from offbeat.planning import plan
from offbeat.problems import Problem, Split, Supervised
from offbeat.system.allocator import keep_freed_memory
from offbeat.util.files import atomic_write
from tests.support.namespaces import Network, skip_reason

OPTIMIZERS = {"transformer": "AdamW(lr=1e-4)", "cnn": "SGD(lr=0.01, momentum=0.9)"}
MBITS = (250, 1000)
METHODS = {
    "DDP": AllReduceSGD(),
    "AllReduceSGD": AllReduceSGD(),
    "OverlapSGP": StochasticGradientPush(overlap=1),
    "LocalSGD": LocalSGD(),
    "StreamingDiLoCo": StreamingDiLoCo(),
}
WARM_UP, STEPS = 4, 16
"""The timed steps span whole synchronization periods of every method."""
CALIBRATION_SECONDS = 5
MEDIAN_TARGET, WORST_TARGET = 0.10, 0.25
TIMEOUT = 120


class Cell(NamedTuple):
    """Predicted and measured seconds per step."""

    model: str
    mbit: int
    method: str
    predicted: float
    measured: float

    @property
    def error(self) -> float:
        return self.predicted / self.measured - 1


def transformer() -> Problem:
    """Two encoder layers with 1.6 M parameters, on 8 sequences of 64 tokens."""

    def model() -> nn.Module:
        layers = (nn.TransformerEncoderLayer(256, 4, 1024, 0.0, batch_first=True) for _ in range(2))
        return nn.Sequential(*layers)

    data = Split(*torch.randn(2, 128, 64, 256, generator=torch.Generator().manual_seed(0)))
    return Supervised(
        model_factory=model, train=data, test=data, loss_function=F.mse_loss, batch_size=8
    )


def cnn() -> Problem:
    """Six convolutions with 1.1 M parameters, on 16 images of 32 by 32 pixels."""

    def model() -> nn.Module:
        layers: list[nn.Module] = []
        for inputs, outputs in itertools.pairwise([3, 64, 64, 128, 128, 256, 256]):
            stride = 1 if inputs == outputs else 2
            layers += [
                nn.Conv2d(inputs, outputs, 3, stride, 1),
                nn.GroupNorm(8, outputs),
                nn.ReLU(),
            ]
        return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(256, 10))

    images = torch.randn(512, 3, 32, 32, generator=torch.Generator().manual_seed(0))
    data = Split(images, torch.arange(512) % 10)
    return Supervised(
        model_factory=model, train=data, test=data, loss_function=F.cross_entropy, batch_size=16
    )


def run_calibration(options: Sequence[str]) -> None:
    with contextlib.redirect_stdout(sys.stderr):
        sys.exit(calibrate(options))


def train(experiment: Experiment, name: str, quick: bool, out: Path) -> None:
    """Save the wall-clock seconds per step, averaged over both ranks."""
    keep_freed_memory()  # As calibration does.
    dist.init_process_group("gloo", timeout=timedelta(seconds=TIMEOUT))
    torch.manual_seed(dist.get_rank())
    problem = experiment.problem
    model, data = problem.model(), problem.data().train
    inner = experiment.optimizer(model.parameters())
    block: Any = contextlib.nullcontext(inner)
    if name == "DDP":
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    else:
        block = distribute(model, inner, method=METHODS[name], sync_gradients=True, timeout=TIMEOUT)
    warm_up, steps = (0, 1) if quick else (WARM_UP, STEPS)
    with block as optimizer:
        marks = [time.perf_counter()]
        for _ in range(warm_up + steps):
            inputs, targets = data.batch(torch.randint(len(data), (problem.batch_size,)))
            problem.loss(model(inputs), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
            marks.append(time.perf_counter())
    seconds = torch.tensor((marks[-1] - marks[warm_up]) / steps)
    dist.all_reduce(seconds)
    if dist.get_rank() == 0:
        save(out, seconds.item() / dist.get_world_size())
    del model  # DDP can deadlock if it holds the last reference to the process group.
    dist.destroy_process_group()


def on_both_machines(mbit: int, work: Callable[..., None], *arguments: Any) -> None:
    def run_rank(rank: int) -> None:
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[rank % len(cores)]})
        os.environ.update(network.rank_environment(rank))
        with network.hosts[rank].entered():
            work(*arguments)

    # A smaller burst makes the kernel segment every packet; a larger one exceeds the bandwidth.
    with Network(hosts=2, rate=f"{mbit}mbit", burst="128kb") as network:
        start_processes(run_rank, nprocs=2, start_method="fork")


def save(path: Path, value: object) -> None:
    with atomic_write(path) as draft:
        draft.write_text(json.dumps(value, indent=2) + "\n")


def check(model: str, mbit: int, out: Path, quick: bool) -> list[Cell]:
    """Calibrate, predict and measure, skipping whatever `out` already has."""
    folder = out / f"{model}-{mbit}{'-quick' * quick}"
    cluster_file, predictions = folder / "cluster.yaml", folder / "predicted.json"
    results = {name: folder / f"measured-{name}.json" for name in METHODS}
    if not predictions.exists() and any(path.exists() for path in results.values()):
        sys.exit(f"planned_steps.py: {folder} has measurements but no predictions; use a new --out")
    job = ["--problem", f"{__file__}:{model}", "--optimizer", OPTIMIZERS[model]]
    if not cluster_file.exists():
        seconds = f"--seconds={0.2 if quick else CALIBRATION_SECONDS}"
        on_both_machines(mbit, run_calibration, [*job, seconds, f"--out={cluster_file}"])
    parser = experiment_parser("planned_steps.py")
    options = [*job, "--method=AllReduceSGD", f"--cluster={cluster_file}"]
    experiment = build(parser, parse(parser, options))
    if not predictions.exists():
        rows = plan(METHODS, cluster=experiment.cluster, utilization=None, winner_map=False).rows
        save(predictions, {row.name: row.prediction.step_seconds for row in rows})
    for name, path in results.items():
        if not path.exists():
            on_both_machines(mbit, train, experiment, name, quick, path)
    predicted = json.loads(predictions.read_text())
    return [
        Cell(model, mbit, name, predicted[name], json.loads(path.read_text()))
        for name, path in results.items()
    ]


def report(rounds: Sequence[Sequence[Cell]]) -> str:
    def spread(seconds: Sequence[float]) -> str:
        return f"{1e3 * median(seconds):.0f} ({1e3 * min(seconds):.0f} to {1e3 * max(seconds):.0f})"

    lines = ["| Model | Mbit/s | Method | Predicted, ms | Measured, ms | Error |", "|---" * 6 + "|"]
    cells: list[Cell] = []
    for repeats in zip(*rounds, strict=True):
        predicted, measured = [c.predicted for c in repeats], [c.measured for c in repeats]
        cell = repeats[0]._replace(predicted=median(predicted), measured=median(measured))
        cells.append(cell)
        times = f"{spread(predicted)} | {spread(measured)} | {cell.error:+.1%}"
        lines.append(f"| {cell.model} | {cell.mbit} | {cell.method} | {times} |")
    single = [abs(cell.error) for own in rounds for cell in own]
    lines += ["", f"Single rounds: median error {median(single):.1%}, worst {max(single):.1%}"]
    errors = [abs(cell.error) for cell in cells]
    lines.append(f"Median error: {median(errors):.1%} (target {MEDIAN_TARGET:.0%})")
    lines.append(f"Worst error: {max(errors):.1%} (target {WORST_TARGET:.0%})")
    for margin in (MEDIAN_TARGET, WORST_TARGET):
        right = [
            fast.predicted < slow.predicted
            for fast, slow in itertools.permutations(cells, 2)
            if (fast.model, fast.mbit) == (slow.model, slow.mbit)
            and slow.measured > (1 + margin) * fast.measured
        ]
        lines.append(f"Right winner in {sum(right)} of {len(right)} pairs over {margin:.0%} apart")
    return "\n".join(lines)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("runs/predictions"))
    parser.add_argument("--models", nargs="+", choices=OPTIMIZERS, default=list(OPTIMIZERS))
    parser.add_argument("--mbit", nargs="+", type=int, default=MBITS, help="link bandwidths")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--quick", action="store_true", help="only check that the script works")
    options = parser.parse_args(arguments)
    if min(options.rounds, *options.mbit) < 1:
        parser.error("--rounds and --mbit must be at least 1")
    if (reason := skip_reason()) is not None:
        sys.exit(f"planned_steps.py: {reason}")
    torch.set_num_threads(1)
    rounds: list[list[Cell]] = [[] for _ in range(1 if options.quick else options.rounds)]
    for number, cells in enumerate(rounds, start=1):
        for model, mbit in itertools.product(options.models, options.mbit):
            cells.extend(check(model, mbit, options.out / f"round-{number}", options.quick))
    print(report(rounds))


if __name__ == "__main__":
    main()
