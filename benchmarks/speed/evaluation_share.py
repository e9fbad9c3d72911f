"""Default runs of a small residual network against a loop that only trains, in CPU time.

    python -m benchmarks.speed.evaluation_share --data-dir mnist

One run has eight workers and the default budget. The other has one worker, and stops at a training
loss. The loop computes as many gradients, and never evaluates. The run that stops is also compared
with the same loop when it checks the training loss after every fifth step, on as many samples as
the run does. Each round uses another seed.
"""

from __future__ import annotations

import functools
import statistics
import time
from collections.abc import Sequence
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import offbeat
from benchmarks.common import mnist, options
from offbeat import Budget, Cluster
from offbeat.methods import SGD, AllReduceSGD
from offbeat.problems import Supervised
from offbeat.training.evaluation import MAX_TRAIN_SAMPLES

BATCH_SIZE, WIDTH = 32, 16
CHECK_EVERY, CHECK_BATCH_SIZE = 5, 64
OPTIMIZER = functools.partial(torch.optim.SGD, lr=0.05)
CASES = {
    "default": (AllReduceSGD(), 8, None),
    "train_loss": (SGD(), 1, Budget(train_loss=0.15, epochs=30)),
}
"""The method, number of workers and budget of each run."""


class Residual(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.convs = nn.ModuleList([nn.Conv2d(1, WIDTH, 3, stride=2, padding=1)])
        self.convs.extend(nn.Conv2d(WIDTH, WIDTH, 3, padding=1) for _ in range(2))
        self.norms = nn.ModuleList(nn.BatchNorm2d(WIDTH) for _ in range(3))
        self.out = nn.Linear(WIDTH * 49, 10)

    def forward(self, x: Tensor) -> Tensor:
        x = F.relu(self.norms[0](self.convs[0](x)))
        inner = self.norms[2](self.convs[2](F.relu(self.norms[1](self.convs[1](x)))))
        return self.out(F.avg_pool2d(F.relu(x + inner), 2).flatten(1))


@torch.no_grad()
def training_loss(model: nn.Module, train: TensorDataset) -> float:
    inputs, targets = train[:MAX_TRAIN_SAMPLES]
    model.eval()
    outputs = torch.cat([model(batch) for batch in inputs.split(CHECK_BATCH_SIZE)])
    model.train()
    return F.cross_entropy(outputs, targets).item()


def loop_seconds(train: TensorDataset, samples: int, *, checks: bool = False) -> float:
    model = Residual()
    optimizer, began = OPTIMIZER(model.parameters()), time.process_time()
    for step in range(1, samples // BATCH_SIZE + 1):
        inputs, targets = train[torch.randint(len(train), (BATCH_SIZE,))]
        optimizer.zero_grad()
        F.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        if checks and step % CHECK_EVERY == 0:
            training_loss(model, train)
    return time.process_time() - began


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--data-dir", type=Path, required=True, help=mnist.HELP)
    parser.add_argument("--rounds", type=options.rounds, default=5)
    asked = parser.parse_args(arguments)
    torch.set_num_threads(1)
    train = TensorDataset(*mnist.read(asked.data_dir, "train", 300 if asked.quick else 20_000))
    problem = Supervised(
        model_factory=Residual,
        train=train,
        test=TensorDataset(*mnist.read(asked.data_dir, "t10k", 8 if asked.quick else 10_000)),
        loss_function=F.cross_entropy,
        batch_size=BATCH_SIZE,
    )
    simulate = functools.partial(offbeat.simulate, problem=problem, optimizer=OPTIMIZER)
    simulate(SGD(), cluster=Cluster(workers=1), budget=Budget(samples=BATCH_SIZE))  # Warm up.
    figures: dict[str, list[float]] = {name: [] for name in CASES}
    against_checks = figures["train_loss, against a loop that checks"] = []
    for name, (method, workers, full_budget) in CASES.items():
        budget = Budget(samples=workers * BATCH_SIZE) if asked.quick else full_budget
        for seed in range(1 if asked.quick else asked.rounds):
            began = time.process_time()
            run = simulate(method, cluster=Cluster(workers=workers), budget=budget, seed=seed)
            seconds = time.process_time() - began
            assert run.error is None
            samples = run.metrics[-1].samples
            figures[name].append(seconds / loop_seconds(train, samples))
            if name == "train_loss":
                against_checks.append(seconds / loop_seconds(train, samples, checks=True))
    print("| Run | Time relative to the loop |")
    for name, ratios in figures.items():
        spread = f"{min(ratios):.1f} to {max(ratios):.1f}"
        print(f"| {name} | {statistics.median(ratios):.1f} ({spread}) |", flush=True)
    options.write(figures, asked.out)


if __name__ == "__main__":
    main()
