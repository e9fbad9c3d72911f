"""Which runs of a `Supervised` hold out validation data, if the user passes none."""

import pickle
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import IterableDataset, TensorDataset

import offbeat
from offbeat.cli import main
from offbeat.experiments.identity.digest import Digester
from offbeat.methods import SGD, AllReduceSGD
from offbeat.problems import Split, Supervised

X = torch.eye(40)
Y = torch.arange(40) % 2
DATA = TensorDataset(X, Y)
SETTINGS = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(epochs=1)}
SOURCE = """
import torch
from offbeat.problems import Problem, Split, Supervised

def model():
    return torch.nn.Linear(40, 2)

def make(batch_size: int = 4) -> Problem:
    data = Split(torch.eye(40), torch.arange(40) % 2)
    loss = torch.nn.functional.cross_entropy
    return Supervised(
        model_factory=model, train=data, test=data, loss_function=loss, batch_size=batch_size
    )
"""


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Stream(IterableDataset):
    def __iter__(self):
        return (DATA[k] for k in torch.randperm(40))


def model():
    return nn.Linear(40, 2)


def problem_of(kind=Supervised, train=DATA, **options):
    loss = nn.functional.cross_entropy
    return kind(
        model_factory=model, train=train, test=DATA, loss_function=loss, batch_size=4, **options
    )


def simulate(problem, **settings):
    return offbeat.simulate(SGD(), problem, **SETTINGS | settings)


def compare(problem, *others, **settings):
    options = {"rates": [0.1, 1.0], "extend": 0, "seeds": [0], "progress": False}
    return offbeat.compare_methods([SGD(), *others], problem, **SETTINGS | options | settings)


def samples(run):
    return run.metrics[-1].samples


def final_samples(comparison):
    return [samples(run) for entry in comparison.entries for run in entry.runs]


@pytest.mark.parametrize("options", [{}, {"train": list(DATA), "preload": True}])
@pytest.mark.parametrize(
    ("settings", "trained", "version"),
    [({}, 40, 4), ({"evaluate_on": "validation"}, 36, 5), ({"track": "validation"}, 36, 5)],
)
def test_only_a_run_that_reads_validation_data_holds_it_out(options, settings, trained, version):
    problem = problem_of(**options)
    run = simulate(problem, **settings)
    assert (samples(run), run.experiment.data_version) == (trained, version)
    assert len(run.experiment.problem.data().validation) == 40 - trained
    assert (len(problem.data().train), len(problem.data().validation)) == (40, 0)


@pytest.mark.parametrize(
    ("validation", "trained", "version"), [(0.1, 36, 5), (0, 40, None), (DATA, 40, None)]
)
def test_an_explicit_validation_applies_to_every_run(validation, trained, version):
    run = simulate(problem_of(validation=validation))
    assert (samples(run), run.experiment.data_version) == (trained, version)


def test_a_derived_experiment_holds_out_what_it_needs_unless_its_version_is_earlier():
    final = simulate(problem_of()).experiment
    trial = pickle.loads(pickle.dumps(replace(final, evaluate_on="validation")))
    assert trial.epoch_size == 36
    assert replace(trial, evaluate_on="test").epoch_size == 40
    assert replace(replace(final, data_version=3), seed=1).epoch_size == 36


def test_a_subclass_may_cache_its_splits():
    @dataclass(frozen=True, kw_only=True)
    class Caching(Supervised):
        @cached_property
        def splits(self):
            return super().data()

        def data(self):
            return self.splits

    problem = problem_of(Caching)
    assert samples(simulate(problem)) == 40
    assert samples(simulate(problem, evaluate_on="validation")) == 36


def test_trials_hold_out_samples_and_final_runs_train_on_them():
    result = compare(problem_of(train=Split(X, Y)))
    assert final_samples(result) == [40]
    held_out = compare(problem_of(train=Split(X, Y), validation=0.1))
    assert [t.loss for t in result.entries[0].trials] == [
        t.loss for t in held_out.entries[0].trials
    ]


def test_runs_on_all_samples_are_not_ranked_with_others():
    baseline = simulate(problem_of(), track="validation")
    new = offbeat.simulate(AllReduceSGD(), problem_of(), **SETTINGS)
    with pytest.raises(ValueError, match=r"repeat them with Supervised\(validation=0.1\)"):
        offbeat.compare_runs([baseline, new])
    matching = offbeat.simulate(AllReduceSGD(), problem_of(validation=0.1), **SETTINGS)
    assert len(offbeat.compare_runs([baseline, matching]).entries) == 2


@pytest.mark.parametrize("options", [{}, {"validation": 0.1}])
def test_runs_are_ranked_with_those_of_an_earlier_split_after_the_advice(options):
    run = simulate(problem_of(**options))
    baseline = offbeat.simulate(AllReduceSGD(), replace(run.experiment, data_version=1))
    with pytest.raises(ValueError, match=r"replace\(run.experiment, data_version=1\)"):
        offbeat.compare_runs([baseline, run])
    repeated = offbeat.simulate(replace(run.experiment, data_version=1))
    assert len(offbeat.compare_runs([baseline, repeated]).entries) == 2


def test_the_default_fraction_is_not_part_of_a_checksum():
    # Saved work has the checksums of a time when 0.1 was the default, which they omit.
    class Recording(Digester):
        def _digest_attributes(self, values):
            names.update(values)
            return super()._digest_attributes(values)

    names = set()
    Recording().digest(problem_of(validation=0.1))
    assert "train" in names
    assert "validation" not in names


def test_saved_work_with_a_holdout_keeps_it_in_later_calls():
    simulate(problem_of(validation=0.1), directory="run")
    assert samples(simulate(problem_of(), directory="run", resume=True)) == 36
    offbeat.run_sweep(SGD(), problem_of(), {"seed": [0]}, "sweep", data_version=1, **SETTINGS)
    rows = offbeat.run_sweep(SGD(), problem_of(), {"seed": [0, 1]}, "sweep", **SETTINGS)
    assert [samples(run) for run in rows.runs] == [36, 36]
    compare(problem_of(), directory="compare", data_version=1)
    result = compare(problem_of(), AllReduceSGD(), directory="compare")
    assert final_samples(result) == [36, 36]


@pytest.mark.parametrize(
    ("option", "trained"), [("", 40), ("--data_version 1", 36), ("--track validation", 36)]
)
def test_a_saved_config_repeats_its_split(option, trained, tmp_path):
    file = Path(f"{tmp_path.name}.py")  # A module's name must be unique in the process.
    file.write_text(SOURCE)
    command = f"simulate --method SGD --workers 1 --budget.epochs 1 --problem {file}:make"
    assert main(f"{command} {option} --out first".split()) == 0
    assert main(["simulate", "--config", "first/experiment.yaml", "--out", "second"]) == 0
    run = offbeat.load_run("second")
    assert samples(run) == run.experiment.epoch_size == trained


def test_a_stream_is_trained_on_whole_and_tuned_on_separate_data():
    assert samples(simulate(problem_of(train=Stream()))) == 40
    assert final_samples(compare(problem_of(train=Stream()), tune="none", rates=None)) == [40]
    assert final_samples(compare(problem_of(train=Stream(), validation=DATA))) == [40]


@pytest.mark.parametrize(
    ("options", "settings"),
    [({"validation": 0.2}, {}), ({}, {"evaluate_on": "validation"}), ({}, {"track": "validation"})],
)
def test_nothing_is_held_out_of_a_stream(options, settings):
    with pytest.raises(ValueError, match="since it is a stream"):
        simulate(problem_of(train=Stream(), **options), **settings)


def test_tuning_on_a_stream_is_refused_before_anything_is_saved():
    with pytest.raises(ValueError, match="pass separate data as `validation`"):
        compare(problem_of(train=Stream()), directory="compare")
    assert not Path("compare").exists()


def test_a_saved_run_keeps_its_holdout_from_a_stream():
    saved = replace(simulate(problem_of(train=Stream())).experiment, data_version=1)._as_saved()
    assert samples(offbeat.api.simulate_experiment(saved)) == 36
