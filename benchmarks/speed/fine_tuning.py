"""The CPU time and peak memory of a short fine-tuning run, relative to a plain loop.

    python -m benchmarks.speed.fine_tuning --rounds 3

Four all-reduce workers compute 96 gradients at batch size 16, with AdamW and gradient clipping. The
models have the shapes of MiniLM-L6 and ResNet-18, and load random weights from a file, as
pretrained models do. The loop accumulates as many gradients, and evaluates the test set as often
as the simulation did.

Each side runs in a new process on one core. Times exclude imports, and memory includes them.
Needs Linux.
"""

from __future__ import annotations

import multiprocessing
import os
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader

import offbeat
from benchmarks.common import figures, options
from offbeat.methods import AllReduceSGD

WORKERS = 4
BATCH_SIZE = 16
TRAIN_SIZE = 4000
ADAMW = partial(torch.optim.AdamW, lr=1e-4)
Samples = list[dict[str, Any]]


def encoder() -> transformers.PreTrainedModel:
    config = transformers.BertConfig(
        hidden_size=384, num_hidden_layers=6, num_attention_heads=12, intermediate_size=1536
    )
    return transformers.BertForSequenceClassification(config)


def sentences(count: int) -> Samples:
    tokens = torch.randint(30_000, (count, 24))
    return [{"input_ids": row, "labels": k % 2} for k, row in enumerate(tokens)]


def resnet() -> transformers.PreTrainedModel:
    config = transformers.ResNetConfig(
        layer_type="basic", depths=[2, 2, 2, 2], hidden_sizes=[64, 128, 256, 512]
    )
    config.num_labels = 10
    return transformers.ResNetForImageClassification(config)


def images(count: int) -> Samples:
    pixels = torch.randn(count, 3, 32, 32)
    return [{"pixel_values": image, "labels": k % 10} for k, image in enumerate(pixels)]


CASES = {"encoder": (encoder, sentences), "resnet": (resnet, images)}


@dataclass(frozen=True, kw_only=True)
class Job:
    """What both sides train. `load` returns the pretrained model."""

    load: Callable[[], nn.Module]
    samples: Callable[[int], Samples]
    gradients: int
    test_size: int


class Cost(NamedTuple):
    seconds: float
    mebibytes: float
    evaluations: int


def simulation(job: Job, train: Samples, test: Samples) -> int:
    """Simulate the job, and return the number of evaluations."""
    problem = offbeat.problems.Supervised(
        model_factory=job.load, train=train, test=test, batch_size=BATCH_SIZE
    )
    run = offbeat.simulate(
        AllReduceSGD(),
        problem,
        cluster=offbeat.Cluster(workers=WORKERS),
        optimizer=ADAMW,
        budget=offbeat.Budget(samples=job.gradients * BATCH_SIZE),
        clip_norm=1.0,
        clip_mean=True,
    )
    if run.error is not None:
        raise RuntimeError(run.error)
    return len(run.metrics)


def loop(job: Job, train: Samples, test: Samples, evaluations: int) -> int:
    """Train one model with gradient accumulation, and return the number of evaluations."""
    model = job.load()
    optimizer = ADAMW(model.parameters())
    batches = iter(DataLoader(train, BATCH_SIZE, shuffle=True))
    steps = job.gradients // WORKERS
    done = 0
    for evaluation in range(evaluations):
        model.train()
        while done < evaluation * steps // (evaluations - 1):
            for _ in range(WORKERS):
                (model(**next(batches)).loss / WORKERS).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            done += 1
        model.eval()
        with torch.no_grad():
            for batch in DataLoader(test, 64):
                model(**batch).loss.item()
    return evaluations


def measure(side: Callable[[Job, Samples, Samples], int], job: Job) -> Cost:
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    torch.set_num_threads(1)
    torch.manual_seed(0)
    transformers.logging.disable_progress_bar()
    train = job.samples(TRAIN_SIZE)
    test = job.samples(job.test_size)
    began = time.process_time()
    evaluations = side(job, train, test)
    seconds = time.process_time() - began
    return Cost(seconds, peak_mebibytes(), evaluations)


def peak_mebibytes() -> float:
    """Return this process's peak resident memory. `getrusage` would include its parent's."""
    line = next(x for x in Path("/proc/self/status").read_text().splitlines() if "VmHWM" in x)
    return int(line.split()[1]) / 1024


def in_new_process(side: Callable[[Job, Samples, Samples], int], job: Job) -> Cost:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(measure, side, job).result()


def load(kind: type[transformers.PreTrainedModel], folder: str) -> nn.Module:
    return kind.from_pretrained(folder)


def compare(name: str, rounds: int, *, quick: bool) -> figures.Part:
    make_model, samples = CASES[name]
    part = figures.Part(name=name, title=name)
    with tempfile.TemporaryDirectory() as folder:
        model = make_model()
        model.save_pretrained(folder)
        job = Job(
            load=partial(load, type(model), folder),
            samples=samples,
            gradients=WORKERS if quick else 96,
            test_size=8 if quick else 256,
        )
        for _ in range(rounds):
            ours = in_new_process(simulation, job)
            theirs = in_new_process(partial(loop, evaluations=ours.evaluations), job)
            part.add("offbeat, CPU seconds", ours.seconds)
            part.add("offbeat, MiB", ours.mebibytes)
            part.add("CPU time relative to the loop", ours.seconds / theirs.seconds)
            part.add("memory relative to the loop", ours.mebibytes / theirs.mebibytes)
    return part


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=options.rounds, default=1)
    asked = parser.parse_args(arguments)
    parts = [compare(name, asked.rounds, quick=asked.quick) for name in asked.cases]
    figures.show(parts)
    options.write({part.name: part.as_json() for part in parts}, asked.out)


if __name__ == "__main__":
    main()
