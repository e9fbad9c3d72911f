"""Runs whose loss modules have different settings are different experiments."""

import json
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import HuberLoss

import offbeat
from offbeat.experiments.identity.loss_settings import loss_settings
from offbeat.methods import AsyncSGD
from offbeat.problems import Split, Supervised

INPUTS = torch.linspace(-1, 1, 256).reshape(64, 4)
DATA = Split(INPUTS, INPUTS.sum(1, keepdim=True))
SETTINGS = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=32)}


def problem(loss):
    model = partial(nn.Linear, 4, 1)
    return Supervised(model_factory=model, train=DATA, test=DATA, loss_function=loss, batch_size=8)


def simulate(loss, **settings):
    return offbeat.simulate(AsyncSGD(), problem(loss), **SETTINGS, **settings)


class Counting(nn.Module):
    def __init__(self, scale=1.0, delta=1.0):
        super().__init__()
        self.scale, self.inner, self.calls = scale, HuberLoss(delta=delta), 0

    def forward(self, outputs, targets):
        self.calls += 1
        return self.scale * self.inner(outputs, targets)


def test_only_runs_with_equal_settings_are_seeds():
    runs = [simulate(HuberLoss(delta=delta), seed=k) for k, delta in enumerate((2, 0.1, 2.0))]
    comparison = offbeat.compare_runs(runs)
    assert [len(entry.runs) for entry in comparison.entries] == [2, 1]
    assert "the settings of their loss modules differ" in " ".join(comparison.notes)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (nn.CrossEntropyLoss(), nn.CrossEntropyLoss(label_smoothing=0.1)),
        (nn.CrossEntropyLoss(), nn.CrossEntropyLoss(weight=torch.ones(2))),
        (Counting(), Counting(scale=2)),
        (Counting(), Counting(delta=2)),
        (Counting(np.int64(1)), Counting(np.int64(2))),
        (Counting(np.float32(1)), Counting(np.float32(2))),
        (Counting(np.True_), Counting(np.False_)),
        (Counting(np.ones(2)), Counting(np.zeros(2))),
    ],
)
def test_a_setting_changes_one_checksum(one, other):
    first, second = (loss_settings(problem(loss)) for loss in (one, other))
    assert sum(first[name] != second[name] for name in first) == 1


def test_a_numpy_number_is_the_same_setting_as_a_python_number():
    assert loss_settings(problem(Counting(np.int64(2)))) == loss_settings(problem(Counting(2)))


def test_state_of_a_loss_module_is_no_setting():
    loss = Counting()
    assert len(offbeat.compare_runs([simulate(loss, seed=k) for k in (0, 1)]).entries) == 1


def test_a_finished_run_with_another_setting_is_not_reused(tmp_path):
    simulate(HuberLoss(), directory=tmp_path)
    with pytest.raises(ValueError, match=r"HuberLoss\.delta was changed"):
        simulate(HuberLoss(delta=2), directory=tmp_path, resume=True)


def test_a_comparison_without_the_record_takes_another_seed(tmp_path):
    settings = SETTINGS | {"problem": problem(HuberLoss()), "tune": "none", "directory": tmp_path}
    offbeat.compare_methods([AsyncSGD()], seeds=[0], **settings)
    (path,) = tmp_path.rglob("run.json")
    record = json.loads(path.read_text())
    del record["inputs"]["loss"], record["description"]["declarations"]  # As in 0.15.0.
    record["format"] = 1
    path.write_text(json.dumps(record))
    offbeat.compare_methods([AsyncSGD()], seeds=[0, 1], **settings)
    assert record in [json.loads(each.read_text()) for each in tmp_path.rglob("run.json")]
    assert [len(entry.runs) for entry in offbeat.compare_runs(tmp_path).entries] == [2]


def test_a_sweep_over_an_attribute_of_a_loss_module_advises_a_function():
    sweep = partial(offbeat.run_sweep, over={"problem.loss_function.delta": [0.1, 2]}, **SETTINGS)
    with pytest.raises(ValueError, match="cannot vary delta of a HuberLoss module") as error:
        sweep(AsyncSGD(), problem(HuberLoss()))
    rows = sweep(AsyncSGD(), problem(eval(str(error.value).split("`")[1])))
    expected = [simulate(HuberLoss(delta=delta)).metrics[-1].loss for delta in (0.1, 2)]
    assert [row.loss for row in rows] == pytest.approx(expected)
