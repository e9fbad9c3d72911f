"""What an experiment's setup reads for a partition, and what it notes about one."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from offbeat.methods import FedAvg
from offbeat.problems import IID, AllData, ByGroup, ByLabel, Dirichlet, Split, Supervised
from offbeat.testing import small_experiment
from offbeat.training.experiment_setup import ExperimentSetup

DATA = Split(torch.linspace(-1, 1, 200).view(100, 2), torch.arange(100) % 4)


def padded(texts):
    tokens = pad_sequence(texts, batch_first=True)
    return tokens, tokens


def test_by_group_accepts_samples_without_one_label_each():
    texts = [torch.ones(1 + k, dtype=torch.int64) for k in range(128)]
    problem = Supervised(
        model_factory=partial(nn.Embedding, 3, 3),
        train=texts,
        test=texts[:8],
        validation=0,
        loss_function=lambda logits, tokens: F.cross_entropy(logits.transpose(1, 2), tokens),
        collate_fn=padded,
        groups=[k % 2 for k in range(128)],
        batch_size=8,
    )
    experiment = small_experiment(FedAvg(), workers=2, problem=problem, partition=ByGroup())
    for rank, batches in enumerate(ExperimentSetup(experiment).batches):
        epoch = torch.cat([batches.indices(step) for step in range(8)])
        assert sorted(epoch.tolist()) == list(range(rank, 128, 2))


@pytest.mark.parametrize(
    ("changes", "norm", "is_noted"),
    [
        ({}, {}, True),
        ({"partition": Dirichlet()}, {}, True),
        ({"partition": IID()}, {}, False),
        ({"partition": AllData()}, {}, False),
        ({"track": ["lr"]}, {}, False),
        ({"workers": 1}, {}, False),
        ({}, {"track_running_stats": False}, False),
        ({}, {"momentum": 0}, False),
    ],
)
def test_tracked_workers_with_batch_norm_on_skewed_shards_get_a_note(changes, norm, is_noted):
    problem = Supervised(
        model_factory=lambda: nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4, **norm)),
        train=DATA,
        test=DATA,
        loss_function=F.cross_entropy,
        batch_size=8,
    )
    settings = {"workers": 2, "partition": ByLabel(classes_per_worker=4), "track": ["workers"]}
    setup = ExperimentSetup(small_experiment(FedAvg(), problem=problem, **settings | changes))
    assert any("batch norm statistics from all shards" in note for note in setup.notes) == is_noted
