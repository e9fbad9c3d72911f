"""Which samples a `Supervised` holds out, in new work and in saved work."""

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.data import Dataset, Subset, TensorDataset

import offbeat
from offbeat.experiments.saved import experiment_for_model
from offbeat.methods import SGD
from offbeat.problems import Split, Supervised
from offbeat.report.analysis.given_problem import with_problem
from offbeat.simulator.building import build_experiment
from offbeat.studies.runners.training import GivenProblem, SimulationRunner

ROWS = torch.arange(200)
X = ROWS[:, None] / 200  # Each sample shows its position.
Y = ROWS % 10
DATA = TensorDataset(X, Y)
EVENLY_SPACED = list(range(5, 200, 10))
SETTINGS = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=16)}


class Files(Dataset):
    def __init__(self):
        self.reads = 0

    def __len__(self):
        return len(Y)

    def __getitem__(self, index):
        self.reads += 1
        return DATA[index]


def model():
    return nn.Linear(1, 10)


def problem_of(train=DATA, **options):
    options = {"loss_function": nn.functional.cross_entropy, "batch_size": 4} | options
    return Supervised(model_factory=model, train=train, test=DATA, **options)


def experiment_of(version, **options):
    problem = problem_of(**options)
    return build_experiment("test", method=SGD(), problem=problem, data_version=version, **SETTINGS)


def rows_of(split):
    inputs, _ = split.batch(torch.arange(len(split)))
    return (inputs.flatten() * 200).round().long()


def held_out(problem):
    return rows_of(problem.data().validation).tolist()


@pytest.mark.parametrize("train", [DATA, Subset(DATA, range(200)), Split(X, Y)])
def test_each_class_gives_its_share(train):
    held = held_out(problem_of(train, validation=0.1))
    assert Y[held].bincount().tolist() == [2] * 10


def test_data_without_labels_is_shuffled_unread_and_preloading_changes_nothing():
    files = Files()
    problem = problem_of(files, validation=0.1)
    problem.data()
    assert files.reads == 0
    assert len(Y[held_out(problem)].unique()) > 5
    assert held_out(replace(problem, preload=True)) == held_out(problem)


def test_each_group_keeps_a_sample():
    groups = ROWS.clamp(max=100)
    data = problem_of(validation=0.1, groups=groups).data()
    assert data.groups.unique().tolist() == list(range(101))
    assert len(data.validation) == 20
    assert sorted([*rows_of(data.train), *rows_of(data.validation)]) == ROWS.tolist()
    assert len(held_out(problem_of(validation=0.1, groups=ROWS))) == 20


@pytest.mark.parametrize(
    ("held", "batch_size", "evaluated"), [(25, 8, 24), (25, 5, 25), (25, 1, 25), (1, 8, 1)]
)
def test_a_last_batch_of_one_is_neither_evaluated_nor_trained_on(held, batch_size, evaluated):
    data = problem_of(validation=held / 200, batch_size=batch_size).data()
    assert (len(data.train), len(data.validation)) == (200 - held, evaluated)


def test_an_earlier_data_version_holds_out_evenly_spaced_samples():
    assert held_out(experiment_of(validation=0.1, version=1).problem) == EVENLY_SPACED


@pytest.mark.parametrize("version", [1, None])
def test_a_given_problem_gets_the_hold_out_that_the_run_tracked(version):
    run = offbeat.simulate(experiment_of(version), track="validation")
    rebuilt = experiment_for_model(with_problem(run, problem_of()))
    assert held_out(rebuilt.problem) == held_out(run.experiment.problem)


@pytest.mark.parametrize(("saved", "is_even"), [({}, False), ({"data_version": 4}, True)])
def test_the_trials_of_a_study_keep_the_split_of_its_directory(saved, is_even):
    settings = {"method": "SGD", "workers": 1, "problem": GivenProblem(problem_of())} | saved
    trial = SimulationRunner().build(settings | {"evaluate_on": "validation"})
    assert (held_out(trial.problem) == EVENLY_SPACED) == is_even
    assert SimulationRunner().build(settings).epoch_size == 200
