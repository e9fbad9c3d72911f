"""A run that failed on a non-finite minibatch trains again. One that diverged is kept."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.methods import SGD
from offbeat.problems import Split, Supervised
from offbeat.util.errors import Failure, failure_of

X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
SMALL = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=64)}


class Files(torch.utils.data.Dataset):
    """No checksum sees the file of the last sample, and the first steps do not read it."""

    def __init__(self, folder):
        self.folder = str(folder)

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        with open(f"{self.folder}/factor.txt") as file:
            return X[index] * (float(file.read()) if index == 37 else 1), index % 2


def problem_of(train):
    test = Split(X, torch.arange(len(X)) % 2)
    parts = {"model_factory": partial(nn.Linear, 4, 2), "loss_function": F.cross_entropy}
    return Supervised(train=train, test=test, batch_size=2, **parts)


def single(problem, directory, **options):
    return offbeat.simulate(SGD(), problem, directory=directory, resume=True, **SMALL, **options)


def checkpointed(problem, directory, **options):
    return single(problem, directory, checkpoint=1000, **options)


def sweep(problem, directory, **options):
    return offbeat.run_sweep(SGD(), problem, {"seed": [0]}, directory, **SMALL, **options).runs[0]


def compare(problem, directory, **options):
    options |= {"tune": "none", "seeds": [0], "directory": directory}
    return offbeat.compare_methods([SGD()], problem, **SMALL, **options).runs["SGD"][0]


@pytest.mark.parametrize("call", [single, checkpointed, sweep, compare])
def test_it_trains_again_after_a_repair(call, tmp_path):
    def train(factor, name):
        (tmp_path / "factor.txt").write_text(factor)
        return call(problem_of(Files(tmp_path)), tmp_path / name, evaluate_train=0)

    assert failure_of(train("nan", "used").error) is Failure.BAD_DATA
    repeated = train("1", "used")
    assert repeated.error is None
    assert torch.equal(repeated.vector, train("1", "new").vector)
