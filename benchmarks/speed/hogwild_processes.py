"""Hogwild! scaling from one process to two, in offbeat and in PyTorch's example.

    python -m benchmarks.speed.hogwild_processes
    python -m benchmarks.speed.hogwild_processes --quick

Uses the network and settings of `mnist_hogwild` in pytorch/examples, on random MNIST-shaped images.
The example updates a `share_memory()` module in place, with the default thread count or one thread.
The same loop with a private module per process gives the machine's upper bound. Variants are
interleaved and train for a few seconds each; results are medians over rounds.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import math
import os
import statistics
import time
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from typing import Any

import torch

# This import makes tensors that are passed to other processes use shared memory.
import torch.multiprocessing
import torch.nn.functional as F
from torch import Tensor, nn

import offbeat
from benchmarks.common import options
from offbeat.methods import Hogwild
from offbeat.problems import Data, Problem, Split
from offbeat.system.forks import start_fork_server

BATCH = 64
RATE, MOMENTUM = 0.01, 0.5
IMAGES = 12_000


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(1, 10, kernel_size=5)
        self.conv2 = nn.Conv2d(10, 20, kernel_size=5)
        self.conv2_drop = nn.Dropout2d()
        self.fc1 = nn.Linear(320, 50)
        self.fc2 = nn.Linear(50, 10)

    def forward(self, images: Tensor) -> Tensor:
        """Return log-probabilities (b, 10) for images (b, 1, 28, 28)."""
        x = F.relu(F.max_pool2d(self.conv1(images), 2))
        x = F.relu(F.max_pool2d(self.conv2_drop(self.conv2(x)), 2))
        x = F.relu(self.fc1(x.view(-1, 320)))
        x = F.dropout(x, training=self.training)
        return F.log_softmax(self.fc2(x), dim=1)


@functools.cache
def random_images() -> Split:
    generator = torch.Generator().manual_seed(0)
    images = torch.randn(IMAGES, 1, 28, 28, generator=generator)
    return Split(images, torch.randint(10, (IMAGES,), generator=generator))


@dataclass(frozen=True, kw_only=True)
class RandomImages(Problem):
    batch_size: int = BATCH

    def model(self) -> nn.Module:
        return Net()

    def data(self) -> Data:
        few = random_images().take(torch.arange(BATCH))
        return Data(train=random_images(), validation=few, test=few)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.nll_loss(outputs, targets)

    def evaluate(self, outputs: Tensor, targets: Tensor) -> dict[str, float]:
        return {"loss": self.loss(outputs, targets).item()}


@dataclass(frozen=True, kw_only=True)
class Turn:
    """How long each variant trains at a time, in seconds.

    Args:
        warmup: the untimed part.
        counted: the timed part.
    """

    warmup: float = 0.5
    counted: float


def ours(processes: int, turn: Turn) -> float:
    """Return the samples per second of `offbeat.run`."""
    run = offbeat.run(
        Hogwild(),
        RandomImages(),
        cluster=offbeat.Cluster(workers=processes),
        optimizer=functools.partial(torch.optim.SGD, lr=RATE, momentum=MOMENTUM),
        budget=offbeat.Budget(seconds=turn.warmup + turn.counted),
        evaluate_every=1_000_000_000,
    )
    assert run.error is None, run.error
    after = run.trace.gradients["end_ns"] / 1e9 - turn.warmup
    return float(((after >= 0) & (after < turn.counted)).sum()) * BATCH / turn.counted


@dataclass(frozen=True, kw_only=True)
class Loops:
    """The settings of the processes that run the example's training loop.

    Args:
        threads: the number of threads per process, or None for PyTorch's default.
        shared: whether the processes train one module instead of one each.
    """

    threads: int | None
    shared: bool = True


def train(loops: Loops, model: nn.Module, rank: int, orders: Any) -> None:
    """Train during each interval that arrives on `orders`, and reply with the number of steps."""
    if loops.threads is not None:
        torch.set_num_threads(loops.threads)
    if not loops.shared:
        model = copy.deepcopy(model)
    torch.manual_seed(1 + rank)
    model.train()
    train = random_images()
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE, momentum=MOMENTUM)

    def step() -> None:
        # Indexing a whole batch is faster than the example's loader, which fetches single samples.
        batch = torch.randint(IMAGES, (BATCH,))
        optimizer.zero_grad()
        loss = F.nll_loss(model(train.inputs[batch]), train.targets[batch])
        loss.backward()
        optimizer.step()

    orders.send("ready")
    while (order := orders.recv()) is not None:
        begin, end = order
        while time.monotonic() < begin:
            step()
        steps = 0
        while time.monotonic() < end:
            step()
            steps += 1
        orders.send(steps)


@contextlib.contextmanager
def example(loops: Loops, processes: int) -> Generator[Callable[[Turn], float]]:
    """Start the example's processes, and yield a function that measures their samples/s."""
    context = start_fork_server()
    model = Net()
    model.share_memory()
    ends: list[Any] = []
    children: list[Any] = []
    for rank in range(processes):
        ours, theirs = context.Pipe()
        child = context.Process(target=train, args=(loops, model, rank, theirs), daemon=True)
        child.start()
        theirs.close()
        ends.append(ours)
        children.append(child)
    for end in ends:
        assert end.recv() == "ready"

    def measure(turn: Turn) -> float:
        begin = time.monotonic() + turn.warmup
        for end in ends:
            end.send((begin, begin + turn.counted))
        return sum(end.recv() for end in ends) * BATCH / turn.counted

    try:
        yield measure
    finally:
        for end in ends:
            end.send(None)
        for child in children:
            child.join()


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument(
        "--rounds", type=options.rounds, help="measurement rounds (default: 7; 1 with --quick)"
    )
    parser.add_argument(
        "--seconds", type=float, default=3.0, help="measured seconds per round (default: 3)"
    )
    asked = parser.parse_args(arguments)
    rounds = asked.rounds or (1 if asked.quick else 7)
    turn = Turn(warmup=0.1, counted=0.3) if asked.quick else Turn(counted=asked.seconds)
    with contextlib.ExitStack() as stack:
        baselines = {
            "example, default threads": Loops(threads=None),
            "example, 1 thread": Loops(threads=1),
            "nothing shared, 1 thread": Loops(threads=1, shared=False),
        }
        variants: dict[tuple[str, int], Callable[[Turn], float]] = {
            ("offbeat, 1 thread", n): functools.partial(ours, n) for n in (1, 2)
        }
        for name, loops in baselines.items():
            for n in (1, 2):
                variants[name, n] = stack.enter_context(example(loops, n))
        figures: dict[tuple[str, int], list[float]] = {variant: [] for variant in variants}
        for _ in range(rounds):
            for variant, measure in variants.items():
                figures[variant].append(measure(turn))
    median = {variant: statistics.median(values) for variant, values in figures.items()}
    print(f"samples per second, medians of {rounds} rounds, {os.cpu_count()} cores\n")
    print("| | 1 process | 2 processes | ratio |")
    print("|---|---|---|---|")
    for name in dict.fromkeys(name for name, _ in variants):
        one, two = median[name, 1], median[name, 2]
        # With --quick, a turn may be too short for a single step.
        print(f"| {name} | {one:,.0f} | {two:,.0f} | {two / one if one else math.nan:.2f} |")
    options.write({f"{name}, {n}": rates for (name, n), rates in figures.items()}, asked.out)


if __name__ == "__main__":
    main()
