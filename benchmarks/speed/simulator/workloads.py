"""The workloads of the simulator benchmark, and the plain PyTorch loop that is its baseline."""

from __future__ import annotations

import functools
import os
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import replace

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from offbeat.cluster import Cluster
from offbeat.core.method import Method
from offbeat.experiments.experiment import Budget, Experiment
from offbeat.models import lenet5
from offbeat.problems import CIFAR100, Digits, Split, Supervised
from offbeat.problems.images import crop_and_flip
from offbeat.simulator.simulation import Simulation

SGD = functools.partial(torch.optim.SGD, lr=0.01)
SYMBOLS, LENGTH, WIDTH = 65, 32, 64


class Transformer(nn.Module):
    """A causal language model of two PyTorch encoder layers, with dropout 0.1."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(SYMBOLS, WIDTH)
        self.positions = nn.Parameter(0.02 * torch.randn(LENGTH, WIDTH))
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.1, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, 2)
        self.head = nn.Linear(WIDTH, SYMBOLS)
        self.mask = nn.Buffer(nn.Transformer.generate_square_subsequent_mask(LENGTH))

    def forward(self, tokens: Tensor) -> Tensor:
        embedded = self.embedding(tokens) + self.positions
        return self.head(self.encoder(embedded, self.mask, is_causal=True)).mT


def random_text(batch_size: int) -> Supervised:
    """Random token sequences for `Transformer`."""
    tokens = torch.randint(SYMBOLS, (4096, LENGTH + 1), generator=torch.Generator().manual_seed(0))
    train, test = (Split(part[:, :-1], part[:, 1:]) for part in (tokens[:-64], tokens[-64:]))
    return supervised(Transformer, train, test, batch_size)


def digits(batch_size: int, workers: int) -> Supervised:
    """Digits, repeated until every worker has at least four minibatches."""
    data = Digits().data()
    copies = -(-4 * batch_size * workers // len(data.train))
    train = Split(data.train.inputs.repeat(copies, 1), data.train.targets.repeat(copies))
    return supervised(Digits().model, train, data.test, batch_size)


def mnist_shaped(batch_size: int) -> Supervised:
    """Random images of MNIST's shape for LeNet-5."""
    generator = torch.Generator().manual_seed(0)
    images = torch.randn(10_240, 1, 28, 28, generator=generator)
    labels = torch.randint(10, (10_240,), generator=generator)
    train, test = Split(images[:-500], labels[:-500]), Split(images[-500:], labels[-500:])
    return supervised(lenet5, train, test, batch_size)


def cifar_shaped(batch_size: int) -> Supervised:
    """Random images of CIFAR-100's shape for its LeNet, with cropping and flipping.

    The test set is small because the run is short. Evaluation still covers 13% as many samples as
    training, against 5% in 150 epochs on CIFAR-100.
    """
    generator = torch.Generator().manual_seed(0)
    images = torch.randint(256, (10_240, 3, 32, 32), generator=generator, dtype=torch.uint8)
    labels = torch.randint(100, (10_240,), generator=generator)
    train, test = Split(images[:-64], labels[:-64]), Split(images[-64:], labels[-64:])
    model = CIFAR100(network="course-lenet").model
    return replace(supervised(model, train, test, batch_size), augment=crop_and_flip)


@contextmanager
def one_core() -> Generator[None]:
    """Restrict this thread, and those that it starts, to one core. Linux only."""
    if not hasattr(os, "sched_setaffinity"):
        yield
        return
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(allowed)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, allowed)


def supervised(
    model: Callable[[], nn.Module], train: Split, test: Split, batch_size: int
) -> Supervised:
    return Supervised(
        model_factory=model,
        train=train,
        test=test,
        loss_function=F.cross_entropy,
        batch_size=batch_size,
        validation=0.01,
    )


def simulate(
    method: Method, problem: Supervised, workers: int, gradients: int, *, ends_only: bool = True
) -> float:
    """Return the seconds of a whole simulation, evaluated at its ends or at the default times."""
    began = time.perf_counter()
    experiment = Experiment(
        method=method,
        problem=problem,
        cluster=Cluster(workers=workers),
        optimizer=SGD,
        budget=Budget(samples=gradients * problem.batch_size),
        evaluate_every=gradients * problem.batch_size if ends_only else None,
    )
    run = Simulation(experiment).run()
    seconds = time.perf_counter() - began
    assert run.error is None, run.error
    assert len(run.trace.rows["gradients"]) == gradients
    return seconds


def train(problem: Supervised, steps: int, threads: int) -> float:
    """Return the seconds of a plain training loop that neither evaluates nor records losses."""
    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    model, data = problem.model(), problem.data().train
    optimizer = SGD(model.parameters())
    batches = torch.randperm(len(data)).split(problem.batch_size)[:-1]
    began = time.perf_counter()
    for step in range(steps):
        batch = batches[step % len(batches)]
        optimizer.zero_grad()
        inputs, targets = data.inputs[batch], data.targets[batch]
        if problem.augment is not None:
            inputs, targets = problem.augment(inputs, targets)
        loss = problem.loss(model(inputs), targets)
        loss.backward()
        optimizer.step()
    seconds = time.perf_counter() - began
    torch.set_num_threads(before)
    return seconds
