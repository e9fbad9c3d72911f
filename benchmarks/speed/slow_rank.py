"""An unchanged DDP script with slow ranks: torchrun, `offbeat launch` and the simulator.

    python -m benchmarks.speed.slow_rank --data-dir mnist

It trains examples/mnist_ddp.py in four settings. In `half`, two of four ranks are twice as slow. In
`slow`, one of four is four times slower, and in `stalls`, four equal ranks stall at random. These
sleep for each sample, so that four ranks fit on two cores. `busy` does not sleep: one of two ranks
shares its core with a busy process.

The baselines are DDP on all ranks, and DDP on the fast ranks alone with the same batch size per
rank. With stalls, the latter is a single rank, which waits for no other.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import runpy
import socket
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.nn.functional as F

import offbeat
from benchmarks.common import mnist, options
from offbeat import methods
from offbeat.cluster import Stalling
from offbeat.problems import Supervised
from offbeat.schedule import Cosine

SCRIPT = Path(__file__).parents[2] / "examples" / "mnist_ddp.py"
EPOCHS = 2
DDP, FAST, BALANCED, SHARED = "DDP", "DDP on the fast ranks", "Balanced DDP", "Shared AsyncSGD"
JOBS = {
    DDP: (),
    FAST: (),
    BALANCED: ("--balance-batches",),
    SHARED: ("--method=AsyncSGD", "--share-batches"),
}
"""The options of `offbeat launch`. Without any, the script runs on its own."""


@dataclass(frozen=True)
class Setting:
    """A cluster, whose first `fast` ranks are those that the job `FAST` uses.

    Args:
        seconds: each rank's seconds per full batch, or None for no sleep.
        stall: the length of a stall in seconds.
    """

    seconds: Sequence[float] | None
    fast: int
    stall: float = 0.0
    jobs: Sequence[str] = tuple(JOBS)

    def ranks(self, job: str) -> int:
        return self.fast if job == FAST else len(self.seconds) if self.seconds else 2


SETTINGS = {
    "half": Setting((0.05, 0.05, 0.1, 0.1), fast=2),
    "slow": Setting((0.05, 0.05, 0.05, 0.2), fast=3),
    "stalls": Setting((0.05, 0.05, 0.05, 0.05), fast=1, stall=0.5),
    "busy": Setting(None, fast=1, jobs=(DDP, FAST, BALANCED)),
}


def measured(job: str, setting: Setting, folder: Path, limit: int, seed: int) -> list[float]:
    """Return the seconds of the script's training loop, and the test accuracy that it prints."""
    script = [SCRIPT, f"--data-dir={folder}", f"--limit={limit}", f"--seed={seed}"]
    script += [f"--epochs={EPOCHS}", f"--stall-seconds={setting.stall}"]
    script += ["--step-seconds", *map(str, setting.seconds)] if setting.seconds else []
    command = [sys.executable, *(("-m", "offbeat", "launch", *JOBS[job]) if JOBS[job] else ())]
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        variables = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(probe.getsockname()[1])}
    size, cores = setting.ranks(job), sorted(os.sched_getaffinity(0))
    variables |= {"WORLD_SIZE": str(size), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    with contextlib.ExitStack() as stack:
        log = stack.enter_context(tempfile.TemporaryFile("w+"))

        def start(words: Sequence[object], rank: int) -> subprocess.Popen[bytes]:
            """Start ranks as srun would, so that each can be given a core."""
            pinned = [] if setting.seconds else ["taskset", "--cpu-list", cores[rank]]
            env = os.environ | variables | {"RANK": str(rank), "LOCAL_RANK": str(rank)}
            process = subprocess.Popen(
                [*map(str, [*pinned, *words])], env=env, stdout=log, stderr=log
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        if not setting.seconds:
            start([sys.executable, "-c", "import signal; signal.alarm(1200)\nwhile True: pass"], 1)
        codes = [rank.wait(1200) for rank in [start([*command, *script], r) for r in range(size)]]
        log.seek(0)
        output = log.read()
    found = re.search(r"trained in ([\d.]+) s, test accuracy ([\d.]+)%", output)
    if any(codes) or found is None:
        sys.exit(f"{job} failed:\n{output}")
    print(*re.findall(r"batch sizes .*\n|keeps equal batches.*\n", output)[-1:], end="")
    return [float(found[1]), float(found[2]) / 100]


def simulated(job: str, setting: Setting, folder: Path, limit: int, seed: int) -> list[float]:
    script = runpy.run_path(str(SCRIPT))
    test = script["mnist"](folder, "t10k", limit)
    problem = Supervised(
        model_factory=script["cnn"],
        train=script["mnist"](folder, "train", limit),
        validation=test,  # The script holds out no training images.
        test=test,
        loss_function=F.cross_entropy,
        batch_size=script["BATCH_SIZE"],
    )
    chance, computes = script["STALL_PROBABILITY"], {}
    for rank, seconds in enumerate(setting.seconds[: setting.ranks(job)]):
        mean, factor = seconds + chance * setting.stall, 1 + setting.stall / seconds
        computes[rank] = Stalling(seconds=mean, sigma=0, probability=chance, factor=factor)
    run = offbeat.simulate(
        methods.AsyncSGD() if job == SHARED else methods.AllReduceSGD(),
        problem,
        cluster=offbeat.Cluster(
            workers=len(computes),
            computes=computes,
            bandwidth="10Gbit/s",
            balance_batches=job == BALANCED,
        ),
        optimizer=functools.partial(torch.optim.Adam, lr=script["LEARNING_RATE"]),
        schedule=Cosine(),
        budget=offbeat.Budget(epochs=EPOCHS),
        seed=seed,
    )
    return [run.seconds, run.metrics[-1].accuracy]


def row(setting: str, job: str, runs: dict[str, list[list[float]]], ddp: list[list[float]]) -> str:
    """Ratios are to DDP with the same seed."""
    ratios = [own[0] / theirs[0] for own, theirs in zip(runs["measured"], ddp, strict=True)]
    (seconds, accuracy), predicted = (
        [statistics.mean(column) for column in zip(*each, strict=True)] for each in runs.values()
    )
    ratio = f"{statistics.mean(ratios):.3f} ({min(ratios):.3f} to {max(ratios):.3f})"
    cells = [f"{predicted[0]:.1f}", f"{predicted[1]:.2%}"] if predicted else ["", ""]
    return f"| {' | '.join([setting, job, f'{seconds:.1f}', ratio, f'{accuracy:.2%}', *cells])} |"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--data-dir", type=Path, required=True, help=mnist.HELP)
    parser.add_argument("--settings", nargs="+", choices=SETTINGS, default=list(SETTINGS))
    asked = parser.parse_args(arguments)
    limit, seeds = (1024, range(1)) if asked.quick else (60_000, range(3))
    figures = {
        name: {job: {"measured": [], "simulated": []} for job in SETTINGS[name].jobs}
        for name in asked.settings
    }
    for how in (measured, simulated):
        for name, jobs in figures.items():
            for seed in seeds if how is measured or SETTINGS[name].seconds else ():
                for job, runs in jobs.items():
                    result = how(job, SETTINGS[name], asked.data_dir, limit, seed)
                    runs[how.__name__].append(result)
                    text = f"{result[0]:.1f} s, {result[1]:.2%}"
                    print(f"{name}, {job}, seed {seed}, {how.__name__}: {text}", flush=True)
    print("\n| Setting | Job | Seconds | Of DDP's | Accuracy | Simulated seconds | Accuracy |")
    print("|---" * 7 + "|")
    for name, jobs in figures.items():
        print(
            *(row(name, job, runs, jobs[DDP]["measured"]) for job, runs in jobs.items()), sep="\n"
        )
    options.write(figures, asked.out)


if __name__ == "__main__":
    main()
