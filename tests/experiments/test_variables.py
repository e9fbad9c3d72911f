"""Runs record the variables that their code reads, so that only equal experiments are averaged."""

import textwrap

import pytest
import torch
from matplotlib import pyplot

import offbeat
from offbeat.methods import SGD, AsyncSGD
from offbeat.results.reading.rankings import rankings
from tests.support.lines import SMALL, line, regression

PRELUDE = """
from argparse import Namespace
from dataclasses import dataclass
from typing import NamedTuple
import torch
from torch import nn

class Net(nn.Linear):
    def __init__(self):
        super().__init__(1, 1)
        self.out = nn.Identity()

    def forward(self, x):
        return self.out(self.scaled(super().forward(x)))

    def scaled(self, x):
        return x * scale()
"""
SETTINGS = {
    "global": "SCALE = {}\nscale = lambda: SCALE",
    "default": "def scale(factor={}): return factor",
    "closure": "scale = (lambda factor: lambda: factor)({})",
    "tensor": "SCALE = torch.tensor({})\nscale = lambda: SCALE",
    "namespace": "args = Namespace(factor={})\nscale = lambda: args.factor",
    "nested dict": "c = dict(model=dict(factor={}))\nscale = lambda: c['model']['factor']",
    "unpacked": "c = dict(factor={})\nf = lambda factor: factor\nscale = lambda: f(**c)",
    "dataclass": "@dataclass\nclass C: factor: float\nc = C({})\nscale = lambda: c.factor",
    "named tuple": "class C(NamedTuple): factor: float\nc = C({})\nscale = lambda: c.factor",
    "decorated": "SCALE = {}\n@torch.no_grad()\ndef scale(): return SCALE",
    "class": "class Config: factor = {}\nscale = lambda: Config.factor",
    "module": "act = nn.LeakyReLU({})\nscale = lambda: act(-torch.ones(()))",
    "choice": "pick = [min, max][{} > 1]\nscale = lambda: pick(1, 2)",
}
NO_EDITS = {
    "seed": "seed = {0}\nscale = lambda: seed + 1",
    "unread": "args = Namespace(factor=1, out='runs/{0}')\nscale = lambda: args.factor",
    "counter": "n = {0}0\ndef scale():\n global n\n n += 1\n return 1",
    "statistics": "seen = dict(n={0}0)\ndef scale():\n seen['n'] += 1\n return 1",
    "device": "device = 'cuda:{0}'\nscale = lambda: bool(device)",
    "folder": "root = '/home/user{0}/data'\nscale = lambda: bool(root)",
    "token": "HF_TOKEN = 'hf_hush{0}'\nscale = lambda: bool(HF_TOKEN)",
    "key": "c = dict(OPENAI_API_KEY='hush{0}')\nscale = lambda: bool(c['OPENAI_API_KEY'])",
    "url": "URL = 'https://me:hush{0}@example.org'\nscale = lambda: bool(URL)",
}


def script(source):
    namespace = {"__name__": "__main__"}
    exec(compile(PRELUDE + textwrap.dedent(source), "<cell>", "exec", dont_inherit=True), namespace)
    return namespace


def train(namespace, seed=0, method=SGD, **options):
    problem = regression(model_factory=namespace["Net"])
    return offbeat.simulate(method(), problem, seed=seed, **SMALL | options)


def sizes(runs):
    return [len(entry.runs) for entry in offbeat.compare_runs(runs).entries]


@pytest.mark.parametrize("kind", SETTINGS)
def test_runs_with_another_value_are_another_version(kind):
    runs = [train(script(SETTINGS[kind].format(x)), seed) for seed, x in enumerate([0.5, 0.5, 1.5])]
    assert sizes(runs) == [2, 1]


@pytest.mark.parametrize("kind", NO_EDITS)
def test_seeds_are_averaged_across_what_is_no_edit(kind, tmp_path):
    folders = [tmp_path / "one", tmp_path / "two"]
    for seed, folder in enumerate(folders, 1):
        train(script(NO_EDITS[kind].format(seed)), seed, directory=folder)
    assert sizes(folders) == [2]
    assert not any(b"hush" in file.read_bytes() for file in tmp_path.glob("*/*.*"))


def test_the_variable_is_named_unless_the_user_names_the_group():
    sources = [SETTINGS["namespace"].format(value) for value in (0.5, 1.5)]
    runs = [train(script(source), seed) for seed, source in enumerate(sources)]
    assert "args.factor was changed" in str(offbeat.compare_runs(runs))
    assert len(rankings(runs)[0].groups) == 2
    assert sizes({"both": runs}) == [2]
    assert list(rankings({"both": runs})[0].groups) == ["both"]
    other_method = train(script(sources[1]), 0, AsyncSGD)
    assert "args.factor was changed" in str(offbeat.compare_runs([runs[0], other_method]))


def test_a_figure_marks_another_value_as_an_edit_unless_the_user_names_the_groups():
    low, high = ([train(script(SETTINGS["global"].format(value)))] for value in (0.5, 1.5))
    assert offbeat.plot({"low": low, "high": high}).axes[0].get_title() == ""
    assert "SCALE was changed" in str(offbeat.compare_runs({"low": low, "high": high}))
    assert "code changed" in offbeat.plot(low + high).axes[0].get_title()
    pyplot.close("all")


@pytest.mark.parametrize(("values", "expected"), [((1 / 3, 1 / 3 + 1e-9), [2]), ((0.5, 2), [1, 1])])
def test_computed_numbers_of_other_processors_are_not_compared(values, expected):
    runs = [train(script(SETTINGS["global"].format(x)), seed) for seed, x in enumerate(values)]
    runs[1].inputs["processor"] = 1
    assert sizes(runs) == expected


def test_a_finished_run_is_not_resumed_with_another_value(tmp_path):
    namespace = script(SETTINGS["global"].format(0.5))
    train(namespace, directory=tmp_path)
    namespace["SCALE"] = 2
    with pytest.raises(ValueError, match="before SCALE was changed"):
        train(namespace, directory=tmp_path, resume=True)


def test_the_model_needs_the_values_with_which_its_run_ended():
    namespace = script(SETTINGS["namespace"].format(1.0))
    args = namespace["args"]
    run = train(namespace, progress=lambda row: setattr(args, "factor", 0.5))
    x, y = line(1).inputs, line(1).targets
    loss = torch.nn.functional.mse_loss(run.model()(x), y).item()
    assert loss == pytest.approx(run.metrics[-1].loss)
    args.factor = 1.0
    with pytest.raises(ValueError, match=r"args\.factor was changed after the run"):
        run.model()


@pytest.mark.parametrize("kind", ["counter", "statistics"])
def test_a_model_that_counts_its_calls_is_rebuilt(kind):
    run = train(script(NO_EDITS[kind].format(1)))
    assert torch.equal(run.model()(torch.ones(1)), run.model()(torch.ones(1)))


def test_the_model_is_rebuilt_after_a_change_that_forward_does_not_read():
    namespace = script("""
        STD = 1
        scale = lambda: 1
        Net.reset_parameters = lambda self: [nn.init.normal_(p, std=STD) for p in self.parameters()]
    """)
    run = train(namespace)
    namespace["STD"] = 2
    assert torch.equal(run.model().weight, run.parameters["weight"])
