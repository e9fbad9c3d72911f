"""The Python API: argument errors, what it prints, and the default dtype."""

from __future__ import annotations

import ast
import dataclasses
import functools
import html
import inspect
import re
import typing

import pytest
import torch
from torch import nn

import offbeat
import offbeat.real
from offbeat.experiments.parsing.command_options import EXPERIMENT_FIELDS
from offbeat.methods import SGD, AsyncSGD
from offbeat.problems import Digits, Objective, Split, Supervised
from offbeat.simulator.building import SharedSettings


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"method": AsyncSGD}, "the class AsyncSGD; pass an instance, such as method=AsyncSGD()"),
        ({"method": "AsyncSGD"}, "method is 'AsyncSGD'; pass a method, such as"),
        ({"problem": Digits}, "the class Digits; pass an instance, such as problem=Digits()"),
        ({"problem": nn.Linear(3, 3)}, "Supervised wraps your own model and data"),
        (
            {"problem": nn.Sequential(nn.Linear(3, 3))},
            "problem is an instance of Sequential; pass a problem",
        ),
        ({"cluster": 4}, "cluster is 4; pass a cluster, such as cluster=Cluster(workers=4)"),
        ({"budget": 400}, "budget is 400; pass a budget"),
        (
            {"optimizer": torch.optim.Adam([nn.Parameter(torch.zeros(1))])},
            "pass the class Adam and its settings, as in functools.partial(torch.optim.Adam, lr=",
        ),
        ({"optimizer": offbeat.optim.LARS([torch.zeros(1)])}, "as in functools.partial(LARS, lr="),
    ],
)
def test_argument_of_the_wrong_type_raises_a_helpful_error(given, told: str):
    with pytest.raises(ValueError, match=re.escape(told)) as raised:
        offbeat.simulate(**{"method": AsyncSGD(), **given})
    assert "\n" not in str(raised.value)


def linear() -> nn.Module:
    """Return a model in torch's current default dtype."""
    return nn.Linear(2, 2)


def test_worker_processes_inherit_the_default_dtype():
    split = Split(torch.randn(400, 2).double(), torch.randn(400, 2).double())
    problem = Supervised(
        model_factory=linear,
        train=split,
        test=split,
        loss_function=nn.functional.mse_loss,
        batch_size=4,
    )
    train = functools.partial(offbeat.run, AsyncSGD(), problem, budget=offbeat.Budget(samples=40))
    torch.set_default_dtype(torch.float64)
    try:
        run = train()
    finally:
        torch.set_default_dtype(torch.float32)
    assert run.error is None
    assert run.vector.dtype == torch.float64


X = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
Y = X.sum(1, keepdim=True) + X[:, :1].square()
QUICK = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=16), "plain": True}
CALLS = {
    "simulate": lambda *problem, **given: offbeat.simulate(SGD(), *problem, **given),
    "run_sweep": lambda problem, **given: offbeat.run_sweep(
        SGD(), problem, {"seed": [0, 1]}, **given
    ),
    "compare_methods": lambda problem, **given: offbeat.compare_methods(
        [SGD()], problem, tune="none", seeds=[0, 1], **given
    ),
}


def regression(loss=nn.functional.mse_loss, **settings):
    data = torch.utils.data.TensorDataset(X, Y)
    return Supervised(
        model_factory=lambda: nn.Linear(4, 1, bias=False),
        train=data,
        test=data,
        loss_function=loss,
        batch_size=4,
        **settings,
    )


def with_a_note(loss=nn.functional.mse_loss):
    def in_eval_mode():
        return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1)).eval()

    return dataclasses.replace(regression(loss), model_factory=in_eval_mode)


class Broken(torch.optim.SGD):
    def step(self):
        raise RuntimeError("a typo")


@pytest.mark.parametrize("name", CALLS)
def test_a_wrong_argument_names_the_function_that_was_called(name):
    with pytest.raises(TypeError, match=rf"^{name}\(\) got an unexpected keyword argument 'budge'"):
        CALLS[name](Digits(), budge=1)
    with pytest.raises(ValueError, match=f"^{name}: problem is 'model.py:make'; pass a problem"):
        CALLS[name]("model.py:make")


@pytest.mark.parametrize("name", CALLS)
def test_failures_and_notes_are_printed_once_and_displayed(name, capsys):
    result = CALLS[name](with_a_note(), optimizer=Broken, **QUICK)
    for text in (capsys.readouterr().err, html.unescape(result._repr_html_())):
        assert len(re.findall(r"RuntimeError: a typo \(test_api.py:\d+\)", text)) == 1
        assert text.count("created in eval mode") == 1


def test_a_note_is_printed_once_by_each_call(capsys):
    problem = with_a_note()
    for seed in range(2):
        offbeat.simulate(SGD(), problem, seed=seed, **QUICK)
        assert capsys.readouterr().err.count("created in eval mode") == 1


@pytest.mark.parametrize(
    "train", [offbeat.simulate, pytest.param(offbeat.run, marks=pytest.mark.slow)]
)
def test_a_failed_run_prints_only_the_frames_of_the_users_code(train, capsys):
    run = train(AsyncSGD(), Digits(hidden=2), optimizer=Broken, **QUICK)
    printed = capsys.readouterr().err
    assert run.error in printed
    assert re.findall(r'File ".*[/\\](\w+.py)", line \d+, in (\w+)', printed) == [
        ("test_api.py", "step")
    ]


def test_a_comparison_takes_the_settings_of_simulate_or_an_experiment():
    settings = QUICK | {"optimizer": lambda params: torch.optim.Adam(params, lr=0.01), "seed": 3}
    run = offbeat.simulate(SGD(), regression(), **settings)
    for result in (
        offbeat.compare_methods([SGD()], regression(), tune="none", **settings),
        offbeat.compare_methods([SGD()], run.experiment, tune="none", seeds=[3]),
    ):
        assert torch.equal(result.entries[0].runs[0].vector, run.vector)
    assert str(result.table(["loss"])).splitlines()[:2] == [
        "method  test loss",
        f"SGD     {run.metrics[-1].loss:9.4g}",
    ]
    with pytest.raises(ValueError, match="the optimizer has no argument lr"):
        offbeat.compare_methods([SGD()], run.experiment)


@pytest.mark.parametrize("is_minimizer", [True, False])
def test_only_an_optimum_that_is_no_minimizer_gets_a_note(is_minimizer):
    optimum = torch.linalg.lstsq(X, Y).solution + (0 if is_minimizer else 0.02)
    settings = QUICK | {"budget": offbeat.Budget(epochs=80), "evaluate_every": 400}
    run = offbeat.simulate(
        SGD(), regression(optimum=optimum, validation=0), full_batch=True, **settings
    )
    assert any("not the minimizer" in note for note in run.notes) != is_minimizer


@pytest.mark.parametrize("optimum", [None, torch.zeros(3)])
def test_a_constant_in_an_objective_does_not_make_it_barely_trained(optimum):
    problem = Objective(function=lambda x: x @ x + 50, start=torch.ones(3), optimum=optimum)
    result = offbeat.compare_methods([SGD()], problem, rates=[0.1], seeds=[0], **QUICK)
    assert result.summary.shortfall_notes == []


def test_the_typed_settings_are_those_of_an_experiment_with_the_types_of_simulate():
    typed, simulated = map(typing.get_type_hints, (SharedSettings, offbeat.simulate))
    assert {"method", "problem", *typed} == set(EXPERIMENT_FIELDS)
    shared = typed.keys() - {"inject", "data_version", "evaluate_in_step"}
    assert {name: typed[name] for name in shared} == {name: simulated[name] for name in shared}


def test_type_checkers_see_every_lazy_name_and_no_getattr():
    for package in (offbeat, offbeat.methods, offbeat.compare, offbeat.real):
        tree = ast.parse(inspect.getsource(package))
        assert "__getattr__" not in {getattr(node, "name", "") for node in tree.body}
        imports = (node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom))
        imported = {alias.asname or alias.name for node in imports for alias in node.names}
        public = {*vars(package).get("__all__", ()), *vars(package).get("_OTHER_PACKAGES", ())}
        assert public - imported <= {"METHODS", "method_class"}
