"""Saved work is reused after a change of a config's entry only if the code cannot read it."""

import json
import runpy
from functools import partial

import pytest

import offbeat
from offbeat.experiments.identity.input_record import check_inputs, record_inputs

SCRIPT = """
import argparse, copy, dataclasses, functools, torch, offbeat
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
class Points(torch.utils.data.Dataset):
    def __init__(self, given=None):
        self.held = given
    def __len__(self):
        return 8
    def __getitem__(self, k):
        {item}
        return torch.ones(2), torch.ones(1)
def problem(factory, data=Points()):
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

    def check(
        config, use, factory="lambda: Net(cfg)", saved_as=lambda entry: None, item="", **edit
    ):
        code = {"use": use, "factory": factory, "item": item}
        values = {"width": 1.5, "epochs": 1}
        before = run("before.py", config.format(**values), **code)
        record = json.loads(json.dumps(record_inputs([before])))
        for entry in record["parts"]:
            saved_as(entry)
        after = run("after.py", config.format(**values | edit), **code)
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
        (DICT, "self.kept.get('width', 1), cfg.get('depth')"),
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
        (DICT, "self.kept.get('epochs')"),
        (DICT, "key = 'epochs'; self.kept.get(key)"),
        (DICT, "read = self.kept.get; read('epochs')"),
        (DICT, "dict().get('width', self.kept)"),
        (DICT, "key = 'epochs'; self.kept[key]"),
    ],
)
def test_an_entry_that_may_be_read_counts(change_after, config, use):
    assert change_after(config, use, epochs=2)


@pytest.mark.parametrize(("config", "read"), [(NAMESPACE, ".{}"), (DICT, "['{}']")])
@pytest.mark.parametrize("factory", ["lambda: Net(cfg)", "lambda: Net(None)"])
def test_a_dataset_may_hold_the_config(change_after, config, read, factory):
    check = partial(change_after, config, "pass", f"{factory}, Points(cfg)")
    width = "self.held" + read.format("width")
    assert check(item=width, epochs=2) is None
    assert "held.width" in check(item=width, width=2.5)
    assert check(item="self.held" + read.format("epochs"), epochs=2)
    assert check(item="str(self.held)", epochs=2)


def test_a_config_that_a_library_holds_counts_as_a_whole(change_after):
    config = NAMESPACE + "; layer = nn.Identity(); layer.cfg = cfg"
    assert change_after(config, "layer, cfg.width", epochs=2)


@pytest.mark.parametrize(
    ("config", "factory", "advice"),
    [
        (NAMESPACE, "lambda: Net(cfg), Points(cfg)", None),
        (NAMESPACE, "functools.partial(Net, cfg)", "restore the config and pass the new values"),
        (DICT, "functools.partial(Net, cfg)", "restore the config and pass the new values"),
        (DICT, "lambda: Net(dict(cfg))", "pass the larger budget only to offbeat"),
    ],
)
def test_a_run_trains_longer_or_its_refusal_says_how(tmp_path, capsys, config, factory, advice):
    def train(entry, epochs):
        path = tmp_path / "script.py"
        code = {"use": "pass", "item": "", "factory": factory}
        path.write_text(SCRIPT.format(config=config.format(width=1, epochs=entry), **code))
        experiment = runpy.run_path(str(path), run_name="__main__")["experiment"]
        options = {"directory": tmp_path / "out", "checkpoint": 60, "resume": True}
        return offbeat.simulate(experiment, budget=offbeat.Budget(epochs=epochs), **options)

    train(10, 10)
    if advice:
        with pytest.raises(ValueError, match=advice):
            train(20, 20)
    assert train(10 if advice else 20, 20).metrics[-1].samples == 160
    assert "from the beginning" not in capsys.readouterr().err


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
