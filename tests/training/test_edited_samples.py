"""A dataset that edits its stored samples is refused, and one that only reuses memory is not."""

import random

import numpy as np
import pytest
import torch
from torch import nn

import offbeat
from offbeat.methods import SGD
from offbeat.problems import Supervised

X = torch.rand(16, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :2].argmax(1)


class Rows(torch.utils.data.Dataset):
    def __init__(self, read):
        self.read = read
        self.rows = X.clone()
        self.outputs = torch.zeros_like(X)
        self.generator = random.Random(0)

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return self.read(self, index), Y[index]


def plain(data, index):
    return data.rows[index]


def normalizes(data, index):
    return data.rows[index].sub_(0.5)


def normalizes_an_array(data, index):
    row = data.rows.numpy()[index]
    return np.subtract(row, 0.5, out=row)


def sometimes_negates(data, index):
    return data.rows[index].neg_() if random.random() < 0.5 else data.rows[index]


def adds_noise(data, index):
    return data.rows[index] + torch.rand(4)


def shares_a_buffer(data, index):
    return data.outputs[0].copy_(data.rows[index]).add_(torch.rand(4))


def has_a_buffer_for_each(data, index):
    return data.outputs[index].copy_(data.rows[index]).add_(data.generator.random() * torch.rand(4))


def train(**splits):
    problem = Supervised(
        model_factory=lambda: nn.Linear(4, 2),
        loss_function=nn.functional.cross_entropy,
        batch_size=1,
        **{"train": Rows(plain), "test": Rows(plain)} | splits,
    )
    settings = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=2)}
    return offbeat.simulate(SGD(), problem, **settings)


@pytest.mark.parametrize(
    ("split", "read"),
    [("train", normalizes), ("train", sometimes_negates), ("test", normalizes_an_array)],
)
def test_a_dataset_that_edits_its_samples_is_refused(split, read):
    with pytest.raises(ValueError, match=f"the {split} dataset, Rows, modifies its samples in"):
        train(**{split: Rows(read)})


@pytest.mark.parametrize("read", [adds_noise, shares_a_buffer, has_a_buffer_for_each])
def test_random_samples_and_reused_buffers_train_as_without_the_check(read, monkeypatch):
    checked = train(train=Rows(read))
    monkeypatch.setattr("offbeat.training.edited_samples._edits_samples", lambda split: False)
    assert checked.vector.equal(train(train=Rows(read)).vector)
