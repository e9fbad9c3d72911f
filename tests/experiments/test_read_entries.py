"""Saved work is reused after a change of a config's entry only if the code cannot read it."""

import json
import runpy

import pytest

from offbeat.experiments.identity.input_record import check_inputs, record_inputs

SCRIPT = """
import argparse, copy, dataclasses, torch, offbeat
from torch import nn
{config}
class Net(nn.Module):
    def __init__(self, options):
        super().__init__()
        self.kept = options
        self.layer = nn.Linear(2, 1)
    def forward(self, x):
        {use}
        return self.layer(x)
def helper(first, second=None, *rest, **others):
    return first and second.width
data = torch.utils.data.TensorDataset(torch.ones(8, 2), torch.ones(8, 1))
def problem(factory):
    return offbeat.problems.Supervised(
        model_factory=factory, train=data, test=data, loss_function=nn.MSELoss(), batch_size=2
    )
def closure(local):
    return lambda: Net(local)
experiment = offbeat.Experiment(
    method=offbeat.methods.AsyncSGD(), problem=problem({factory}),
    optimizer=torch.optim.SGD,
    cluster=offbeat.Cluster(workers=2), budget=offbeat.Budget(epochs=1),
)
"""
NAMESPACE = "cfg = argparse.Namespace(width={width}, epochs={epochs})"
DICT = "cfg = dict(width={width}, epochs={epochs})"
DATACLASS = """
@dataclasses.dataclass
class Config:
    width: float = {width}
    epochs: int = {epochs}
    @property
    def steps(self):
        return self.epochs
cfg = Config()
"""


@pytest.fixture
def change_after(tmp_path):
    """Record a script, edit its config, and return what `check_inputs` says has changed."""

    def run(name, config, **code):
        path = tmp_path / name
        path.write_text(SCRIPT.format(config=config, **code))
        return runpy.run_path(str(path), run_name="__main__")["experiment"]

    def check(config, use, factory="lambda: Net(cfg)", saved_as=lambda entry: None, **edit):
        values = {"width": 1.5, "epochs": 1}
        before = run("before.py", config.format(**values), use=use, factory=factory)
        record = json.loads(json.dumps(record_inputs([before])))
        for entry in record["parts"]:
            saved_as(entry)
        after = run("after.py", config.format(**values | edit), use=use, factory=factory)
        return check_inputs(record, [after])[1]

    return check


@pytest.mark.parametrize(
    ("config", "use"),
    [
        (NAMESPACE, "cfg.width"),
        (NAMESPACE, "other = self.kept; other.width"),
        (NAMESPACE, "helper(0, second=self.kept)"),
        (DATACLASS, "helper(0, self.kept)"),
        (DICT, "self.kept['width']"),
    ],
)
def test_only_the_entries_that_are_read_count(change_after, config, use):
    assert change_after(config, use, epochs=2) is None
    assert change_after(config, use, width=2.5) == "cfg.width was changed"


def test_a_config_in_a_closure(change_after):
    arguments = NAMESPACE, "self.kept.width", "closure(cfg)"
    assert change_after(*arguments, epochs=2) is None
    assert change_after(*arguments, width=2.5) == "local.width was changed"


@pytest.mark.parametrize(
    ("config", "use"),
    [
        (NAMESPACE, "self.kept.epochs"),
        (NAMESPACE, "getattr(cfg, 'epo' + x.device.type[:0] + 'chs')"),
        (NAMESPACE, "vars(self)"),
        (NAMESPACE, "f'{self.kept}'"),
        (NAMESPACE, "copy.copy(x=self.kept)"),
        (NAMESPACE, "[self.kept]"),
        (NAMESPACE, "(lambda: self.kept)()"),
        (NAMESPACE, "helper(0, None, self.kept)"),
        (NAMESPACE, "helper(0, rest=self.kept)"),
        (NAMESPACE, "helper(*[0, None], self.kept)"),
        (NAMESPACE + "; held = [cfg]", "held[0].epochs"),
        (NAMESPACE + "; same = cfg", "same.epochs"),
        (DATACLASS, "dataclasses.asdict(self.kept)"),
        (DATACLASS, "self.kept.steps"),
        (DICT, "helper(0, **self.kept)"),
        (DICT, "[key for key in self.kept]"),
        (DICT, "self.kept.values()"),
        (DICT, "key = 'epochs'; self.kept[key]"),
    ],
)
def test_an_entry_that_may_be_read_counts(change_after, config, use):
    assert change_after(config, use, epochs=2)


def test_a_library_base_class_may_read_any_entry(change_after):
    config = NAMESPACE + "\nclass Layer(nn.Linear):\n def __init__(self, c): super().__init__(2, 1)"
    assert change_after(config, "pass", "lambda: Layer(cfg)", epochs=2)


def test_another_machine_ignores_the_same_entries(change_after):
    def elsewhere(entry):
        entry["machine"] += 1

    assert change_after(DATACLASS, "self.kept.width", saved_as=elsewhere, epochs=2) is None
    assert change_after(DATACLASS, "self.kept.width", saved_as=elsewhere, width=2.5)


def test_an_earlier_record_matches_only_the_whole_config(change_after):
    def earlier(entry):
        entry.pop("read", None)

    assert change_after(NAMESPACE, "cfg.width", saved_as=earlier) is None
    assert change_after(NAMESPACE, "cfg.width", saved_as=earlier, epochs=2)
