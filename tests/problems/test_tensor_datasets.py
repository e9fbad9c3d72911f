"""A `TensorDataset` is indexed as a whole, and is evaluated in batches that suit the model."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import Subset, TensorDataset, default_collate, random_split

import offbeat
from offbeat.api import simulate_experiment
from offbeat.methods import AsyncSGD
from offbeat.problems import DataError, DatasetSplit, Dirichlet, Split, Supervised, evaluate_model
from offbeat.replicas import group_experiments
from offbeat.simulator.backend_plan import choose_backend
from offbeat.training.experiment_setup import ExperimentSetup

X = torch.randn(200, 8, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
PAIRS = TensorDataset(X, Y)


class Doubled(TensorDataset):
    def __getitem__(self, index):
        return 2 * self.tensors[0][index], self.tensors[1][index]


class Named(TensorDataset):
    name = "no change to how samples are read"


class Reversed(Subset):
    def __getitems__(self, indices):
        return super().__getitems__(indices)[::-1]


INDEXED = {
    "whole": PAIRS,
    "subclass": Named(X, Y),
    "permuted": TensorDataset(X.view(200, 2, 2, 2).permute(0, 3, 1, 2), X[:, 0]),
    "random_split": random_split(PAIRS, [150, 50], torch.Generator().manual_seed(0))[0],
    "nested": Subset(Subset(PAIRS, np.arange(199, 0, -1)), torch.arange(20, 80)),
    "negative": Subset(PAIRS, range(-50, 0)),
    "uint16": TensorDataset(Y.to(torch.uint16), Y.to(torch.uint32)),
    "list of scalars": Subset(PAIRS, list(torch.arange(60))),
    "column of indices": Subset(PAIRS, torch.arange(60)[:, None]),
}
READ_ONE_BY_ONE = {
    "override": Doubled(X, Y),
    "subset of an override": Subset(Doubled(X, Y), range(50)),
    "overriding subset": Reversed(PAIRS, range(50)),
    "three tensors": TensorDataset(X, X, Y),
    "list of rows": Subset(PAIRS, list(torch.arange(60)[:, None])),
}


@pytest.mark.parametrize("name", INDEXED | READ_ONE_BY_ONE)
def test_a_batch_is_what_a_data_loader_would_give(name):
    dataset, indices = (INDEXED | READ_ONE_BY_ONE)[name], torch.tensor([7, 3, 3, 40])
    split = DatasetSplit(dataset).take(torch.arange(5, 50))
    assert split.is_one_tensor == (name in INDEXED)
    loader = torch.utils.data.DataLoader(dataset, batch_sampler=[(indices + 5).tolist()])
    *inputs, targets = next(iter(loader))
    found = split.batch(indices)
    expected = inputs[0] if len(inputs) == 1 else tuple(inputs), targets
    torch.testing.assert_close(found, expected, rtol=0, atol=0, check_stride=True)
    if split.is_one_tensor:
        assert torch.equal(split.batch(indices.view(2, 2))[0].flatten(0, 1), found[0])


def test_a_collate_function_is_called_and_a_wrong_index_is_reported():
    assert not DatasetSplit(PAIRS, default_collate).is_one_tensor
    with pytest.raises(DataError, match="cannot read a batch of Subset: IndexError"):
        DatasetSplit(Subset(PAIRS, [0, 200])).batch(torch.arange(2))


@pytest.mark.parametrize("convert", [torch.clone, torch.Tensor.numpy, torch.Tensor.tolist, list])
def test_a_subset_needs_integer_indices(convert):
    with pytest.raises(ValueError, match="they are a boolean mask"):
        DatasetSplit(Subset(Subset(PAIRS, convert(Y < 2)), range(9)))
    with pytest.raises(DataError, match="cannot read a batch of Subset"):
        DatasetSplit(Subset(PAIRS, convert(Y / 2))).batch(torch.arange(9))


def test_labels_are_checked_before_training():
    labels = Y.index_fill(0, torch.tensor(150), 3)
    wrong, with_targets = TensorDataset(X, labels), Doubled(X, labels)
    with_targets.targets = labels.tolist()
    for data in wrong, Subset(wrong, range(50, 200)), Subset(with_targets, range(50, 200)):
        assert DatasetSplit(data).known_labels() is None
        with pytest.raises(ValueError, match="targets contain class 3 but the model has 3 outputs"):
            ExperimentSetup(experiment(data))
    ExperimentSetup(experiment(Subset(wrong, range(150))))


def linear():
    return nn.Linear(8, 3)


def experiment(data=PAIRS, model=linear, loss=F.cross_entropy, **settings):
    problem = Supervised(
        model_factory=model, train=data, test=data, loss_function=loss, batch_size=8, **settings
    )
    return offbeat.Experiment(
        method=AsyncSGD(),
        problem=problem,
        cluster=offbeat.Cluster(workers=4),
        optimizer=partial(torch.optim.SGD, lr=0.1),
        budget=offbeat.Budget(samples=160),
        evaluate_every=80,
    )


def test_only_the_reading_changes():
    indexed, read = experiment(), experiment(collate_fn=default_collate)
    assert type(indexed.problem.train) is DatasetSplit
    assert choose_backend(ExperimentSetup(indexed)).name == "vmap"
    other_rate = replace(indexed, optimizer=partial(torch.optim.SGD, lr=0.3))
    assert group_experiments([indexed, other_rate]) == [[0, 1]]
    same = {"evaluator": "serial", "partition": Dirichlet()}
    runs = [simulate_experiment(replace(each, **same)) for each in (indexed, read)]
    assert torch.equal(runs[0].vector, runs[1].vector)
    assert runs[0].metrics[-1].as_dict() == pytest.approx(
        runs[1].metrics[-1].as_dict(), nan_ok=True
    )


def evaluation_size(experiment):
    return ExperimentSetup(experiment).evaluation._batch_size


def wide():
    return nn.Sequential(nn.Linear(8, 4096), nn.Linear(4096, 3))


def test_evaluation_batches_shrink_as_the_activations_grow():
    for data in PAIRS, Doubled(X, Y), Split(X, Y):
        assert evaluation_size(experiment(data)) == 512
        assert evaluation_size(experiment(data, wide)) == 128


def normalized_then_zero():
    model = nn.Sequential(nn.BatchNorm1d(8, track_running_stats=False), nn.Linear(8, 3))
    nn.init.zeros_(model[1].weight)
    return model


class Fixed(nn.Linear):
    def forward(self, x):
        return super().forward(x.view(8, 8))


@pytest.mark.parametrize(
    "settings",
    [
        {"loss": partial(F.cross_entropy, reduction="sum")},
        {"loss": lambda outputs, targets: F.cross_entropy(outputs, targets).sqrt()},
        {"model": normalized_then_zero},
        {"model": partial(Fixed, 8, 3)},
    ],
)
def test_metrics_that_depend_on_the_batch_size_keep_their_values(settings):
    trained = replace(experiment(**settings), evaluator="serial", evaluate_train=0)
    run, problem = simulate_experiment(trained), trained.problem
    (model := problem.model()).load_state_dict(run.state_dict)
    for name, value in evaluate_model(problem, model.eval(), problem.test, 8).items():
        assert run.metrics[-1][name] == value


def test_full_batch_keeps_its_chunks():
    assert ExperimentSetup(replace(experiment(), full_batch=True))._chunk_size == 8
