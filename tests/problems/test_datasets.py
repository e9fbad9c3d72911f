"""Supervised with lazy datasets, structured batches and augmentation."""

import itertools
import multiprocessing
import os
import random
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset

import offbeat
from offbeat.methods import AllReduceSGD, AsyncSGD, LocalSGD
from offbeat.problems import ByLabel, Split, StreamSplit, Supervised, datasets
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.training.replay import replay_run

X = torch.randn(200, 8, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
TENSORS = Split(X, Y)
PAIRS = TensorDataset(X, Y)


class Noisy(Dataset):
    def __init__(self):
        self.reads = 0

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        self.reads += 1
        return X[index] + 0.1 * (torch.randn(8) + np.random.rand() - random.random()), Y[index]


class Stream(IterableDataset):
    def __init__(self, source):
        self.source = source

    def __iter__(self):
        yield from self.source


class TwoInputs(nn.Linear):
    def __init__(self):
        super().__init__(8, 3)

    def forward(self, left, right):
        return super().forward(torch.cat([left, right], 1))


class OwnLoss(nn.Linear):
    def __init__(self):
        super().__init__(8, 3)

    def forward(self, x, labels):
        logits = super().forward(x)
        return {"loss": F.cross_entropy(logits, labels), "logits": logits}


def network():
    return nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.1), nn.Linear(16, 3))


def jitter(inputs, targets):
    return inputs + 0.1 * torch.randn_like(inputs), targets


def problem(train, **settings):
    defaults = {"model_factory": partial(nn.Linear, 8, 3), "loss_function": F.cross_entropy}
    return Supervised(train=train, **defaults | {"test": TENSORS, "batch_size": 16} | settings)


def train(of, method=None, workers=1, samples=480, runner=offbeat.simulate, **settings):
    run = runner(
        method or AllReduceSGD(),
        of,
        cluster=offbeat.Cluster(workers=workers),
        budget=offbeat.Budget(samples=samples),
        **{"evaluate_every": samples} | settings,
    )
    assert run.error is None, run.error
    return run


FORMATS = {
    "pairs": (PAIRS, {}),
    "stream": (Stream(PAIRS), {}),
    "triples": (TensorDataset(X[:, :5], X[:, 5:], Y), {"model_factory": TwoInputs}),
    "dict split": (Split({"right": X[:, 5:], "left": X[:, :5]}, Y), {"model_factory": TwoInputs}),
    "dicts": ([{"image": x, "label": y} for x, y in PAIRS], {}),
    "own loss": (
        [{"x": x, "labels": y, "id": "unused"} for x, y in PAIRS],
        {"model_factory": OwnLoss, "loss_function": None},
    ),
    "collate_fn": (range(200), {"collate_fn": lambda rows: (X[rows], Y[rows])}),
}


@pytest.mark.parametrize("name", FORMATS)
def test_one_worker_matches_a_plain_loop(name):
    data, settings = FORMATS[name]
    run = train(problem(data, test=data, validation=data, **settings))
    if name == "stream":
        batches = list(DataLoader(data, batch_size=16, drop_last=True)) * 3
    else:
        order = ExperimentSetup(run.experiment).batches[0]
        batches = [PAIRS[order.indices(step)] for step in range(30)]
    torch.manual_seed(0)
    model = nn.Linear(8, 3)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for inputs, targets in batches[:30]:
        optimizer.zero_grad()
        F.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    torch.testing.assert_close(run.vector, parameters_to_vector(model.parameters()))
    assert run.metrics[-1].loss == pytest.approx(F.cross_entropy(model(X), Y).item(), rel=1e-5)
    assert run.metrics[-1].accuracy == pytest.approx((model(X).argmax(1) == Y).sum().item() / 200)


@pytest.mark.slow
@pytest.mark.parametrize("data", [Noisy(), Stream(Noisy()), TENSORS], ids=type)
def test_augmented_runs_are_reproducible_regardless_of_prefetching_and_evaluation(data):
    make = partial(problem, data, model_factory=network, augment=jitter)
    children, state = set(multiprocessing.active_children()), random.getstate()
    first = train(make(), LocalSGD(), 2, 1280)
    assert random.getstate() == state
    np.random.rand(), random.random(), torch.rand(1)
    second = train(make(num_workers=2), LocalSGD(), 2, 1280, evaluate_every=400)
    assert torch.equal(first.vector, second.vector)
    assert first.metrics[-1] == second.metrics[-1]
    assert first.metrics[-1].accuracy > 0.8
    assert set(multiprocessing.active_children()) <= children


@pytest.mark.parametrize("platform", ["linux", pytest.param("darwin", marks=pytest.mark.slow)])
def test_prefetched_batches_get_new_random_numbers_for_each_gradient(platform, monkeypatch):
    if platform != "linux":  # Readers are spawned, so the local function must be pickled.
        monkeypatch.setattr("offbeat.training.loading.shares_imports", lambda: False)
    seen = []

    def collate(rows):
        return X[rows], (Y[rows], os.getpid(), random.random())

    def record(inputs, targets):
        seen.append((*targets[1:], torch.rand(()).item()))
        return inputs, targets[0]

    of = problem(range(200), collate_fn=collate, augment=record, num_workers=1)
    train(of, workers=2, evaluate_train=0)
    readers, loaded, augmented = zip(*seen[-30:], strict=True)
    assert os.getpid() not in readers
    assert len({*loaded}) == len({*augmented}) == 30


@pytest.mark.slow
@pytest.mark.parametrize(("data", "readers"), [(Noisy(), 1), (Stream(Noisy()), 0)])
def test_replay_reproduces_a_real_run_on_a_random_dataset(data, readers, tmp_path):
    of = problem(data, model_factory=network, num_workers=readers)
    run = train(of, AsyncSGD(), 2, runner=offbeat.run, directory=tmp_path)
    assert torch.equal(replay_run(run.experiment, tmp_path / "journals").vector, run.vector)


def test_training_reads_only_the_dataset_samples_that_it_uses():
    short, long = Noisy(), Noisy()
    train(problem(short), samples=32, evaluate_train=0)
    train(problem(long), samples=64, evaluate_train=0)
    assert short.reads < len(short)  # A few batches check the model before training.
    assert long.reads - short.reads == 32


def test_a_stream_batch_does_not_depend_on_earlier_reads():
    stream = StreamSplit(Stream(Noisy()))
    for start in (40, 0, 240, 80, 48, 40):
        rows = torch.arange(start, start + 8)
        assert torch.equal(stream.batch(rows)[0], StreamSplit(Stream(Noisy())).batch(rows)[0])
    assert not torch.equal(stream.batch(rows)[0], stream.batch(rows + 200)[0])


@pytest.mark.parametrize(
    ("data", "validation", "workers", "steps"), [(PAIRS, 0.1, 3, 6), (Stream(PAIRS), None, 4, 5)]
)
def test_workers_and_validation_get_disjoint_samples(data, validation, workers, steps):
    of = problem(data, batch_size=10, validation=validation)
    setup = ExperimentSetup(train(of, workers=workers).experiment)
    batches = [setup.data.train.batch(b.indices(k)) for b in setup.batches for k in range(steps)]
    seen = torch.cat([inputs[:, 0] for inputs, _ in [*batches, *setup.data.validation.batches(7)]])
    assert sorted(seen.tolist()) == sorted(X[:, 0].tolist())


def test_partitioning_by_label_needs_random_access():
    settings = {"workers": 3, "partition": ByLabel(classes_per_worker=1)}
    setup = ExperimentSetup(train(problem(PAIRS), **settings).experiment)
    labels = [setup.data.train.batch(b.indices(0))[1].unique().item() for b in setup.batches]
    assert sorted(labels) == [0, 1, 2]
    with pytest.raises(ValueError, match="ByLabel needs random access"):
        train(problem(Stream(PAIRS)), **settings)


def test_an_endless_stream_needs_a_length(monkeypatch):
    monkeypatch.setattr(datasets, "MAX_COUNTED", 100)
    endless = Stream(itertools.repeat(PAIRS[0]))
    with pytest.raises(ValueError, match="set the epoch length with StreamSplit"):
        train(problem(endless))
    run = train(problem(StreamSplit(endless, length=160), validation=TENSORS))
    assert run.metrics[-1].epoch == 3


class Unreadable(Noisy):
    def __getitem__(self, index):
        if index == 101:
            raise OSError("bad file")
        return PAIRS[index]


@pytest.mark.parametrize(
    ("data", "settings", "message"),
    [
        (PAIRS, {"loss_function": nn.MSELoss}, "loss_function is the class MSELoss; pass an"),
        (DataLoader(PAIRS), {}, "train is a DataLoader; pass its dataset"),
        ((X, Y), {}, "train must be a Dataset .* got tuple"),
        (Stream(iter(PAIRS)), {}, "every call of __iter__ must yield at least 200"),
        ([(torch.ones(k), 0) for k in range(40)], {}, "pass a collate_fn"),
        (Unreadable(), {"num_workers": 1}, "sample 101 of Unreadable: OSError: bad file"),
        (PAIRS, {"loss_function": None}, "no scalar loss; pass loss_function"),
        (PAIRS, {"augment": lambda x, y: x}, r"augment must return \(inputs, targets\)"),
        (PAIRS, {"metrics": {"each": lambda out, y: y}}, "'each' must be a single number"),
    ],
)
def test_invalid_dataset_or_setting_raises_a_value_error(data, settings, message):
    with pytest.raises(ValueError, match=message):
        train(problem(data, **settings), evaluate_train=0)
