"""The record of inputs tells edits from harmless changes, and keeps edited runs apart."""

import importlib
import io
import json
import pickle
import random
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch

import offbeat
from offbeat.api import simulate_experiment
from offbeat.experiments.input_record import check_inputs, record_inputs, select_inputs
from offbeat.experiments.inputs import inputs_of
from offbeat.methods import AsyncSGD
from offbeat.report.runs.ranking import rankings
from offbeat.system.pickling import Pickler

MODEL = """
from argparse import Namespace
from pathlib import Path
import torch
from torch import nn
from torch.utils.data import TensorDataset
from offbeat.problems import Supervised

args = Namespace(seed=0, width=3, folder=Path(__file__).parent)

class Net(nn.Linear):
    def __init__(self, scale=1):
        super().__init__(args.width, 3)
        self.drop = nn.Dropout(scale * float(Path("dropout").read_text()))

    def forward(self, x):
        try: return super().forward(self.drop(x)).tanh()
        except KeyError: return None

rows = torch.linspace(0, 1, 96).reshape(32, 3)
data = TensorDataset(rows, rows)
problem = Supervised(
    model_factory=Net, train=data, test=data, loss_function=nn.MSELoss(), batch_size=4
)
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("dropout").write_text("0.1")
    yield
    sys.modules.pop("edited", None)


def experiment_of(problem):
    return offbeat.Experiment(
        method=AsyncSGD(),
        problem=problem,
        optimizer=torch.optim.SGD,
        cluster=offbeat.Cluster(workers=1),
        budget=offbeat.Budget(samples=8),
        plain=True,
    )


def notebook(source=MODEL):
    exec(source, namespace := {"__name__": "__main__", "__file__": "cell"})
    return experiment_of(namespace["problem"])


def module(source=MODEL):
    """Import the source from a new directory, as in a copy of the project."""
    (folder := Path(f"copy{len(sys.path)}").resolve()).mkdir()
    (folder / "edited.py").write_text(source)
    sys.path.insert(0, str(folder))
    sys.modules.pop("edited", None)
    return experiment_of(importlib.import_module("edited").problem)


@pytest.mark.parametrize(("load", "name"), [(notebook, "Net"), (module, "edited.py")])
def test_comments_docstrings_formatting_and_copies_are_no_edit(load, name):
    saved = json.loads(json.dumps(record_inputs([load()])))
    tidy = MODEL.replace("try: ", '"""Text."""\n        try:  # Text.\n\n            ')
    assert check_inputs(saved, [load(tidy)]) == (saved, None)
    assert check_inputs(saved, [load(MODEL.replace("tanh", "sin"))])[1] == f"{name} was changed"


def test_a_setting_read_from_a_file_is_an_edit_but_rounding_and_a_failed_read_are_not():
    state = torch.get_rng_state()
    saved = record_inputs([notebook()])
    assert torch.equal(state, torch.get_rng_state())
    [part] = saved["parts"]
    part["fingerprint"] = [x * 1.00001 if type(x) is float else x for x in part["fingerprint"]]
    assert check_inputs(saved, [notebook()])[1] is None
    Path("dropout").unlink()
    assert check_inputs(saved, [notebook()]) == (saved, None)
    Path("dropout").write_text("0.15")
    assert "a file that the model reads changed" in check_inputs(saved, [notebook()])[1]


def test_recording_leaves_the_generator_and_files_of_a_dataset_alone():
    class Noisy(list):
        def __getitem__(self, index):
            self.file = "open"
            return torch.full((3,), self.rng.random()), torch.ones(3)

    data = Noisy(range(8))
    data.rng = random.Random(0)
    problem = replace(notebook().problem, train=data, validation=data)
    assert record_inputs([experiment_of(problem)])["parts"][0]["fingerprint"] == []
    assert data.rng.getstate() == random.Random(0).getstate()
    assert not hasattr(data, "file")


def test_a_record_grows_by_new_values_of_the_same_code():
    def larger(experiment):
        return replace(experiment, problem=replace(experiment.problem, batch_size=8))

    saved = record_inputs([notebook()])
    grown, change = check_inputs(saved, [larger(notebook())])
    assert (len(grown["parts"]), change) == (2, None)
    assert select_inputs(grown, notebook()) == saved
    assert check_inputs(saved, [larger(notebook(MODEL.replace("tanh", "sin")))])[1]


def test_each_version_of_the_record_is_checked_by_its_own_rules():
    old = inputs_of([notebook()])
    Path("dropout").write_text("0.5")
    assert check_inputs(old, [notebook()]) == (record_inputs([notebook()]), None)
    assert check_inputs(old, [notebook(MODEL.replace("tanh", "sin"))])[1] == "Net was changed"
    with pytest.raises(ValueError, match="upgrade offbeat"):
        check_inputs({"version": 3, "parts": []}, [notebook()])


@pytest.mark.parametrize(
    ("old", "new", "is_saved"),
    [
        ("tanh", "sin", False),
        ("scale=1", "scale=2", False),
        ("\ndata", ";rows[30] = 0\ndata", True),
    ],
)
def test_runs_from_before_and_after_an_edit_are_not_averaged_as_seeds(old, new, is_saved):
    runs = []
    for seed, source in enumerate([MODEL, MODEL, MODEL.replace(old, new)]):
        experiment = replace(notebook(source.replace("seed=0", f"seed={seed}")), seed=seed)
        run = simulate_experiment(experiment, directory=str(seed) if is_saved else None)
        runs.append(offbeat.load_run(str(seed)) if is_saved else run)
    [ranking] = rankings(runs)
    assert ranking.groups == {"AsyncSGD, version 1": runs[:2], "AsyncSGD, version 2": runs[2:]}
    comparison = offbeat.compare_runs(runs)
    assert {entry.label: entry.runs for entry in comparison.entries} == ranking.groups
    assert "changed" in comparison.notes[-1]
    assert "changed" in ranking.notes[-1]
    runs[2].inputs = None  # As in a run of an earlier release.
    assert len(offbeat.compare_runs(runs).entries) == 1


def test_runs_from_copies_of_a_project_are_seeds_of_one_experiment():
    for seed in (0, 1):
        simulate_experiment(replace(module(), seed=seed), directory=f"runs/{seed}")
    assert len(offbeat.compare_runs("runs").entries) == 1
    assert [list(ranking.groups) for ranking in rankings("runs")] == [["AsyncSGD"]]


def test_a_replay_names_the_edit(monkeypatch, capsys):
    simulate_experiment(module(), directory="run")
    edited = module(MODEL.replace("tanh", "sin"))
    monkeypatch.setattr("offbeat.experiments.saved.import_experiment", lambda _: edited)
    with pytest.raises(ValueError, match="journal"):
        offbeat.replay("run")
    assert "from before edited.py was changed" in capsys.readouterr().err


def test_annotations_of_notebook_classes_can_be_sent_to_workers():
    annotations = [tuple[type, ...], int | None]
    Pickler(file := io.BytesIO()).dump(annotations)
    assert pickle.loads(file.getvalue()) == annotations
