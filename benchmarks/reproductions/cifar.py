"""The wide LeNet on CIFAR-100, as in the logged notebooks of lucavgn/AML_Project5."""

import math
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch

import offbeat
from offbeat.experiments.metrics import Metrics
from offbeat.methods import SGD, LocalSGD
from offbeat.optim import LAMB
from offbeat.problems import CIFAR100
from offbeat.schedule import Schedule
from offbeat.util.files import atomic_write

from .tables import Row

EPOCHS, WARMUP = 150, 5


@dataclass(frozen=True, kw_only=True)
class CosinePerEpoch(Schedule):
    epoch: int

    def factor(self, samples: int) -> float:
        return (1 + math.cos(math.pi * (samples // self.epoch) / EPOCHS)) / 2


@dataclass(frozen=True, kw_only=True)
class LinearPerEpoch(Schedule):
    epoch: int

    def factor(self, samples: int) -> float:
        done = samples // self.epoch
        return min((done + 1) / WARMUP, (EPOCHS - done) / (EPOCHS - WARMUP))


# The method, workers, batch size, steps of all workers in one of the source's epochs, optimizer and
# schedule. The source ends each pass with a smaller batch, and Local SGD's epoch is two rounds.
MOMENTUM = partial(torch.optim.SGD, momentum=0.9, weight_decay=4e-4)
LAMB_ON_ALL = partial(LAMB, lr=0.004, eps=1e-8, weight_decay=0.1, adapt="all")
RUNS = {
    "momentum-sgd": (SGD(), 1, 64, 782, partial(MOMENTUM, lr=0.001), CosinePerEpoch),
    "lamb-4096": (SGD(), 1, 4096, 13, LAMB_ON_ALL, LinearPerEpoch),
    "local-8x64": (
        LocalSGD(local_steps=64),
        8,
        64,
        1024,
        partial(MOMENTUM, lr=0.008),
        CosinePerEpoch,
    ),
}


def run(row: Row, folder: Path) -> dict[str, object]:
    method, workers, batch_size, steps, optimizer, schedule = RUNS[row["run"]]
    epoch, published = steps * batch_size, ["-", *row["published"].split()]
    clock = folder.with_suffix(".cpu")
    began = time.process_time() - (float(clock.read_text()) if clock.exists() else 0)

    def report(metrics: Metrics) -> None:
        with atomic_write(clock) as part:
            part.write_text(f"{time.process_time() - began:.0f}")
        done, ours = metrics.samples // epoch, 100 * metrics.accuracy
        print(f"{row['run']}, epoch {done}: {ours:.2f}, published {published[done]}", flush=True)

    result = offbeat.simulate(
        method,
        CIFAR100(augment=True, validation=0, batch_size=batch_size),
        cluster=offbeat.Cluster(workers=workers),
        optimizer=optimizer,
        schedule=schedule(epoch=epoch),
        budget=offbeat.Budget(samples=EPOCHS * epoch),
        evaluate_every=epoch,
        evaluate_train=0,
        progress=report,
        directory=folder,
        checkpoint=120,
        resume=True,
    )
    if result.error:
        raise RuntimeError(result.error)
    by_epoch = {metrics.samples // epoch: 100 * metrics.accuracy for metrics in result.metrics}
    curve = " ".join(f"{by_epoch[done]:.2f}" for done in range(1, EPOCHS + 1))
    return {"ours": curve, "cpu_seconds": clock.read_text()}
