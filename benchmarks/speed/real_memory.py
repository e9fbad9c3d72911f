"""The peak memory of `offbeat.run`, in model sizes.

    python -m benchmarks.speed.real_memory

Two workers train an MLP of 152 MB with plain SGD. The figure is the peak proportional set size
(PSS) of all processes, minus that of the same method with a tiny model, divided by the model's
size. Each run starts a new interpreter. Needs Linux, and 2 GB of free memory per worker.

`--methods script` measures Hogwild! as a plain script, whose workers update a shared module.
"""

from __future__ import annotations

import multiprocessing
import statistics
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import torch
from torch import nn

import offbeat
from benchmarks.common import options
from offbeat.methods import METHODS
from offbeat.problems import Split, Supervised

BATCH_SIZE, WORKERS = 32, 2
WIDTH, TINY_WIDTH, QUICK_WIDTH = 3072, 8, 1024
GRADIENTS, TINY_GRADIENTS = 40, 2000


def network(width: int) -> nn.Module:
    hidden = [layer for _ in range(4) for layer in (nn.Linear(width, width), nn.ReLU())]
    return nn.Sequential(nn.Linear(64, width), nn.ReLU(), *hidden, nn.Linear(width, 10))


def train_script(model: nn.Module, data: Split, gradients: int, workers: int) -> None:
    """Train with Hogwild! in plain PyTorch, without evaluations."""

    def work() -> None:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        for _ in range(gradients // workers):
            batch = torch.randint(len(data.inputs), (BATCH_SIZE,))
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(data.inputs[batch]), data.targets[batch]).backward()
            optimizer.step()

    model.share_memory()
    processes = [multiprocessing.get_context("fork").Process(target=work) for _ in range(workers)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    if any(process.exitcode for process in processes):
        raise RuntimeError("a worker of the script failed")


def train(method: str, width: int, gradients: int, workers: int) -> None:
    torch.manual_seed(0)
    torch.set_num_threads(1)
    inputs, targets = torch.randn(4096, 64), torch.randint(10, (4096,))
    if method == "script":
        train_script(network(width), Split(inputs, targets), gradients, workers)
        return
    problem = Supervised(
        model_factory=partial(network, width),
        train=Split(inputs, targets),
        test=Split(inputs[:32], targets[:32]),
        loss_function=nn.functional.cross_entropy,
        batch_size=BATCH_SIZE,
    )
    run = offbeat.run(
        METHODS[method](),
        problem,
        cluster=offbeat.Cluster(workers=workers),
        optimizer=partial(torch.optim.SGD, lr=0.01),
        budget=offbeat.Budget(samples=gradients * BATCH_SIZE),
        progress=False,
    )
    if run.error:
        raise RuntimeError(run.error)


def tree_bytes(pid: int) -> int:
    """Return the PSS of a process and its descendants."""
    folder = Path("/proc", str(pid))
    own = 1024 * int((folder / "smaps_rollup").read_text().partition("Pss:")[2].split()[0])
    children = " ".join(path.read_text() for path in folder.glob("task/*/children"))
    return own + sum(tree_bytes(int(child)) for child in children.split())


def peak_bytes(method: str, width: int, gradients: int, workers: int) -> int:
    """Call `train` in a new process, and return the peak of its `tree_bytes`."""
    context, peak = multiprocessing.get_context("spawn"), 0
    process = context.Process(target=train, args=(method, width, gradients, workers))
    process.start()
    assert process.pid is not None
    while process.is_alive():
        with suppress(OSError, IndexError):  # A process has just ended.
            peak = max(peak, tree_bytes(process.pid))
        time.sleep(0.05)
    if process.exitcode:
        raise RuntimeError(f"the run of {method} exited with code {process.exitcode}")
    return peak


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--methods", nargs="+", default=["Hogwild", "AllReduceSGD", "AsyncSGD"])
    parser.add_argument("--workers", type=int, default=WORKERS)
    parser.add_argument("--rounds", type=options.rounds, default=3)
    asked = parser.parse_args(arguments)
    width, rounds = (QUICK_WIDTH, 1) if asked.quick else (WIDTH, asked.rounds)
    with torch.device("meta"):
        size = sum(parameter.nbytes for parameter in network(width).parameters())
    print(f"| Method | Peak in model sizes of {size / 1e6:.0f} MB |\n|---|---|")
    figures = {}
    for method in asked.methods:
        tiny = peak_bytes(method, TINY_WIDTH, TINY_GRADIENTS, asked.workers)
        totals = [peak_bytes(method, width, GRADIENTS, asked.workers) for _ in range(rounds)]
        peaks = [(total - tiny) / size for total in totals]
        figures[method] = peaks
        median = statistics.median(peaks)
        print(f"| {method} | {median:.1f} ({min(peaks):.1f} to {max(peaks):.1f}) |", flush=True)
    options.write(figures, asked.out)


if __name__ == "__main__":
    main()
