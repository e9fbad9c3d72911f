"""Partitions by group, and users' own partitions."""

from dataclasses import dataclass, replace
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from offbeat.experiments.config import build, experiment_parser, parse
from offbeat.experiments.identity.digest import Digester
from offbeat.methods import FedAvg, LocalSGD
from offbeat.problems import ByGroup, DataError, Partition, Split, Supervised, shard
from offbeat.testing import simulated, small_experiment
from offbeat.training.experiment_setup import ExperimentSetup

CAMERAS = torch.tensor([0] * 5 + [1, 2, 2, 3, 1] * 19)
DATA = Split(CAMERAS[:, None].float(), torch.arange(100) % 4)


def experiment(partition, workers=4, method=None, train=DATA, **settings):
    settings |= {"test": DATA, "loss_function": F.cross_entropy, "batch_size": 8}
    problem = Supervised(model_factory=lambda: nn.Linear(1, 4), train=train, **settings)
    method = method or FedAvg()
    return small_experiment(method, workers=workers, steps=8, problem=problem, partition=partition)


def seen(experiment):
    """Return the first input's values in each worker's minibatches."""
    setup = ExperimentSetup(experiment)
    batches = (torch.cat([own.indices(step) for step in range(12)]) for own in setup.batches)
    return [set(setup.data.train.batch(indices)[0][:, 0].tolist()) for indices in batches]


@dataclass(frozen=True, kw_only=True)
class ByCamera(Partition):
    def shards(self, targets, workers, seed, indices):
        return [(CAMERAS[indices] == k).nonzero().flatten() for k in range(workers)]


@dataclass(frozen=True, kw_only=True)
class Given(Partition):
    parts: Any

    def shards(self, targets, workers, seed):
        return self.parts


@pytest.mark.parametrize("validation", [0.1, DATA])
def test_custom_partition_receives_the_original_sample_indices(validation):
    assert seen(experiment(ByCamera(), validation=validation)) == [{0}, {1}, {2}, {3}]


def test_partition_that_ignores_the_validation_split_gets_an_error_or_note():
    whole = [(k == CAMERAS).nonzero().flatten() for k in range(4)]
    with pytest.raises(ValueError, match=r"90 training samples after .* positions in `targets`"):
        ExperimentSetup(experiment(Given(parts=whole), validation=0.1))
    kept = Given(parts=[part[part < 90] for part in whole])
    [note] = ExperimentSetup(experiment(kept, validation=0.1)).notes
    assert "add a parameter `indices`" in note


@pytest.mark.parametrize(
    ("parts", "text"),
    [
        ([[0], [1], [2]], "returned 3 shards for 2 workers"),
        ([[0], [-1]], "returned index -1"),
        ([[0], [True, False]], "torch.bool shard"),
        ([[0], [0.5]], "torch.float32 shard"),
        ([[0], [[1]]], r"shard of shape \(1, 1\)"),
    ],
)
def test_invalid_shards_are_refused(parts, text):
    with pytest.raises(ValueError, match=text):
        shard(Given(parts=parts), torch.zeros(4), 2)


@pytest.mark.parametrize("method", [FedAvg(), LocalSGD()])
def test_by_group_keeps_each_group_of_a_dataset_on_one_worker(method):
    names = [f"camera {k}" for k in CAMERAS.tolist()]
    settings = {
        "method": method,
        "train": TensorDataset(DATA.inputs, DATA.targets),
        "groups": names,
    }
    assert seen(experiment(ByGroup(), **settings)) == [{0}, {1}, {2}, {3}]
    assert seen(experiment(ByGroup(), workers=3, **settings)) == [{0, 3}, {1}, {2}]
    assert simulated(experiment(ByGroup(), **settings)).error is None


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({}, "ByGroup needs each sample's group"),
        ({"groups": CAMERAS, "workers": 5}, "4 groups, too few for 5 workers"),
        ({"groups": CAMERAS[:90]}, "one ID for each of 100 samples"),
        ({"groups": ["a"] * 99 + [None]}, "no ID for sample 99"),
    ],
)
def test_unusable_groups_are_refused(settings, text):
    with pytest.raises(ValueError, match=text):
        ExperimentSetup(experiment(ByGroup(), **settings))


def test_checksums_of_saved_inputs_cover_groups_but_not_indices():
    data = experiment(ByGroup(), groups=CAMERAS).problem.data()
    digest = Digester().digest
    assert digest(data) == digest(replace(data, indices=None)) != digest(replace(data, groups=None))


def from_table(path, last=None, ids=("h0", "h1", "h2")):
    last = ids[0] if last is None else last
    rows = [f"{k % 3},{ids[k % 3]},{k % 2}" for k in range(90)]
    path.write_text("\n".join(["x,hospital,y", *rows, f"0,{last},1"]))
    parser = experiment_parser("offbeat")
    options = "--method FedAvg --cluster.workers 3 --partition ByGroup --problem CSV "
    options += "--problem.group hospital --problem.path"
    return build(parser, parse(parser, [*options.split(), str(path)]))


@pytest.mark.parametrize("ids", [("h0", "h1", "h2"), ("1", "2", "10"), ("1.0", "2.0", "10.0")])
def test_group_column_defines_the_groups_and_is_not_an_input(tmp_path, ids):
    table = from_table(tmp_path / "patients.csv", ids=ids)
    [first], [second], [third] = seen(table)
    assert first < second < third
    assert table.problem.data().train.inputs.shape[1] == 1


def test_groups_are_counted_and_those_that_differ_only_in_case_are_noted(tmp_path, capsys):
    from_table(tmp_path / "patients.csv", ids=("Bern", "bern", "Chur")).problem.data()
    printed = capsys.readouterr().err
    assert "'hospital' has 3 training groups" in printed
    assert "'Bern' and 'bern' are two groups" in printed


def test_a_row_without_a_group_is_refused(tmp_path):
    with pytest.raises(DataError, match="group column 'hospital' is empty"):
        from_table(tmp_path / "patients.csv", last="").problem.data()
