import random
import threading
from dataclasses import dataclass
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import StackDataset

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.problems import Split, Supervised
from offbeat.training import gradient_backends
from offbeat.training.gradient_backends import (
    PendingGradient,
    PoolEvaluator,
    SerialEvaluator,
)

TRAIN = Split(torch.linspace(0, 900, 128 * 32 * 32).sin().view(128, 32, 32), torch.arange(128) % 3)


class Around(nn.Module):
    def __init__(self, make_layer):
        super().__init__()
        self.first, self.layer, self.last = nn.Linear(32, 32), make_layer(), nn.Linear(32, 3)

    def forward(self, x):
        x = self.layer(self.first(x.mul_(2) if self.training else x))
        return self.last((x[0] if isinstance(x, tuple) else x).mean(1))


def transformer():
    return nn.TransformerEncoderLayer(32, 4, 64, dropout=0.2, batch_first=True)


def noisy(x):
    x = x[:, torch.randperm(32)] + torch.randn_like(x) * torch.rand(()) + torch.randint(3, (32,))
    x = x * torch.distributions.Beta(2.0, 2.0).sample() + torch.poisson(torch.ones(32))
    return F.gumbel_softmax(x)[:, torch.multinomial(torch.ones(32), 8)]


def checkpointed(x):
    return checkpoint(F.dropout, x, use_reentrant=False)


def own_generator():
    generator = torch.Generator().manual_seed(1)
    return lambda x: x * torch.rand(32, generator=generator)


@pytest.mark.timeout(60)
def test_a_closed_pool_settles_although_it_cancelled_jobs():
    make, is_cancelled = partial(Around, nn.Identity), threading.Event()

    def loss(outputs, targets):
        if len(targets) == 2:  # The second job holds the only thread.
            is_cancelled.wait()
        return F.cross_entropy(outputs, targets)

    start = nn.utils.parameters_to_vector(make().parameters()).detach()
    pool = PoolEvaluator(make, loss, TRAIN, 1)
    jobs = [PendingGradient(start, torch.arange(size), 0) for size in (1, 2, 3)]
    for job in jobs:
        pool.ask(job)
    pool._pending[jobs[-1]].add_done_callback(lambda _: is_cancelled.set())
    pool.close()
    pool.settle()
    assert jobs[-1].vector is None


def assert_matches_serial(make_layer, *, concurrent):
    make, results = partial(Around, make_layer), []
    start = nn.utils.parameters_to_vector(make().parameters()).detach()
    pool = PoolEvaluator(make, F.cross_entropy, TRAIN, 3)
    for backend in pool, SerialEvaluator(make(), F.cross_entropy, TRAIN):
        random.seed(0)
        jobs = [PendingGradient(start.clone(), torch.arange(2 + seed), seed) for seed in range(7)]
        for job in jobs:
            job.batch = TRAIN.batch(job.indices)
            backend.ask(job)
        backend.drop(jobs.pop(3))
        for job in reversed(jobs):
            backend.answer(job)
        backend.close()
        results.append(torch.stack([job.vector for job in jobs]))
    assert torch.equal(*results)
    assert (pool._serial is None) == concurrent


@pytest.mark.parametrize(
    "make_layer",
    [
        nn.Dropout,
        nn.Dropout1d,
        nn.AlphaDropout,
        nn.RReLU,
        transformer,
        partial(nn.LSTM, 32, 32, 2, dropout=0.3, batch_first=True),
        lambda: noisy,
    ],
)
def test_random_layers_in_concurrent_threads_match_a_serial_run(make_layer):
    assert_matches_serial(make_layer, concurrent=True)


@pytest.mark.parametrize(
    "make_layer",
    [
        lambda: checkpointed,
        lambda: lambda x: checkpoint(torch.tanh, x, use_reentrant=False),
        lambda: lambda x: checkpointed(x) if len(x) == 6 else F.dropout(x),
        lambda: lambda x: x * random.random(),
        own_generator,
    ],
)
def test_shared_random_state_falls_back_to_one_gradient_at_a_time(make_layer):
    assert_matches_serial(make_layer, concurrent=False)


def test_without_thread_kernels_only_deterministic_models_are_concurrent(monkeypatch):
    monkeypatch.setattr(gradient_backends, "kernels_available", lambda: False)
    assert_matches_serial(nn.Dropout, concurrent=False)
    assert_matches_serial(nn.Tanh, concurrent=True)


@dataclass(frozen=True, kw_only=True)
class NoisyAsyncSGD(AsyncSGD):
    async def exchange(self, node, gradient, versions):
        await super().exchange(node, gradient + 1e-3 * torch.randn_like(gradient), versions)


def jitter(inputs, targets):
    return {"x": inputs["x"] + torch.rand_like(inputs["x"])}, targets


@pytest.mark.parametrize(
    "data",
    [
        {"train": TRAIN},
        {"train": StackDataset(x=TRAIN.inputs, labels=TRAIN.targets), "augment": jitter},
    ],
)
def test_a_transformer_with_dropout_uses_the_pool_and_keeps_its_results(data):
    problem = Supervised(
        model_factory=partial(Around, transformer),
        test=TRAIN,
        loss_function=F.cross_entropy,
        batch_size=16,
        **data,
    )
    settings = {"cluster": offbeat.Cluster(workers=3), "budget": offbeat.Budget(samples=160)}
    simulate = partial(offbeat.simulate, NoisyAsyncSGD(), problem, evaluate_every=80, **settings)
    before = torch.get_rng_state()
    run, serial = simulate(), simulate(evaluator="serial")
    assert (run.error, run.resolved["evaluator"]) == (None, "pool")
    assert torch.equal(run.vector, serial.vector)
    assert run.trace.gradients.tolist() == serial.trace.gradients.tolist()
    assert torch.equal(torch.get_rng_state(), before)
