"""Every `Literal` field of a built-in class refuses other values, and lists its choices."""

import dataclasses
import importlib
import re
import sys
from pathlib import Path
from typing import Literal, get_args, get_origin

import pytest
import torch
from torch import nn

import offbeat
from offbeat import methods, models, problems
from offbeat.compression import Half
from offbeat.simulator.building import default_parts

REQUIRED = {
    "Budget": {"samples": 1},
    "CSV": {"path": "a.csv"},
    "Experiment": default_parts() | {"method": methods.SGD()},
    "Fault": {"rank": 0, "at": 1},
    "ImageFolder": {"path": "a"},
    "TorchSchedule": {"factory": list},
}
NOT_SETTINGS = {
    # Results and internal records, whose values offbeat supplies.
    *("Chart", "Column", "Comparison", "Deployment", "Description", "Entry", "Grids"),
    *("BackendPlan", "Conventions", "LossEstimate", "Process", "Run", "Target", "Trial", "_Source"),
    # The arguments of a function, which checks them.
    *("Execution", "Look", "SearchOptions"),
    # Abstract classes, whose subclasses are in the table.
    *("CIFARImages", "IDXImages", "Images", "LinearProblem", "UserData"),
}


def literal_values(hint):
    if get_origin(hint) is Literal:
        return get_args(hint)
    return [value for part in get_args(hint) for value in literal_values(part)]


def all_dataclasses():
    root = Path(offbeat.__file__).parent
    for path in root.rglob("*.py"):
        if "@dataclass" in path.read_text(encoding="utf-8"):
            name = ".".join(path.relative_to(root.parent).with_suffix("").parts)
            module = importlib.import_module(name.removesuffix(".__init__"))
            for cls in vars(module).values():
                is_own = isinstance(cls, type) and cls.__module__ == module.__name__
                if is_own and dataclasses.is_dataclass(cls):
                    yield cls


def declared_choices(cls, field):
    owner = next(b for b in cls.__mro__ if field.name in getattr(b, "__annotations__", ()))
    try:
        names = vars(sys.modules[owner.__module__])
        return literal_values(eval(field.type, names) if type(field.type) is str else field.type)
    except NameError:  # The type is imported only for type checkers.
        assert "Literal" not in field.type
        return []


@pytest.mark.slow  # It imports most of offbeat, including what needs Linux.
def test_every_literal_field_refuses_a_typo_and_lists_its_choices():
    table = [
        (cls, field.name, choices)
        for cls in all_dataclasses()
        for field in dataclasses.fields(cls)
        if cls.__name__ not in NOT_SETTINGS and (choices := declared_choices(cls, field))
    ]
    assert len(table) > 40
    for cls, name, choices in table:
        with pytest.raises(ValueError, match="typo") as error:
            cls(**REQUIRED.get(cls.__name__, {}) | {name: "typo"})
        if (cls, name) != (offbeat.analysis.Settings, "p"):  # It is a number, or "inf".
            assert all(str(choice) in str(error.value) for choice in choices), (cls, name)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (
            lambda: methods.BMUF(variant="Nesterov"),
            "variant is 'Nesterov'; choose from classical, nesterov",
        ),
        (lambda: offbeat.Cluster(collectives=None), "cluster.collectives is None; choose from pr"),
        (lambda: Half(dtype="int8"), "dtype is 'int8'; choose from "),
        (lambda: problems.MNIST(network=["mlp"]), "network is ['mlp']; choose from lenet5"),
        (lambda: models.ResNet(8, 3, 10, norm="Group"), "norm is 'Group'; choose from group, b"),
    ],
)
def test_the_error_names_the_field_and_the_value(make, message):
    with pytest.raises(ValueError, match=re.escape(message)):
        make()


def test_three_fields_take_more_than_they_list(monkeypatch):
    for name in ("float32", "half", "float8_e4m3fn"):
        assert Half(dtype=name).compress(torch.ones(2), None, None).coded.dtype == vars(torch)[name]
    assert problems.LIBSVM(name="mine", train="a.svm").name == "mine"
    monkeypatch.setitem(models.IMAGE_NETWORKS, "mine", lambda *_: nn.Identity())
    assert isinstance(problems.MNIST(network="mine").model(), nn.Identity)
    assert problems.CIFAR10(network="mine").network == "mine"
    assert problems.ImageFolder(path="a", network="mine").network == "mine"


@pytest.mark.parametrize("declare", [dataclasses.dataclass(frozen=True, kw_only=True), lambda c: c])
@pytest.mark.parametrize(("base", "name"), [(methods.BMUF, "variant"), (problems.MNIST, "network")])
def test_a_subclass_may_add_a_choice(declare, base, name):
    own = declare(type("Own", (base,), {"__module__": __name__}))
    assert getattr(own(**{name: "mine"}), name) == "mine"
