"""Settings are validated against signatures, and merged in the order in which they are given."""

import sys
from pathlib import Path

import pytest

from offbeat.experiments.config import Arguments, build, experiment_parser, parse, resolve
from offbeat.experiments.parsing.classes import SettingError
from offbeat.experiments.parsing.validation import UnknownSettingError
from offbeat.experiments.serialization import to_config
from offbeat.schedule import Constant
from offbeat.studies.runners.training import SimulationRunner

PARSER = experiment_parser("offbeat")
FILE = """
from __future__ import annotations

import enum
from typing import TYPE_CHECKING

import torch
from offbeat.problems import LeastSquares

if TYPE_CHECKING:
    from decimal import Decimal

class Shade(enum.Enum):
    DARK = 1

def forwarded(**settings) -> LeastSquares:
    return LeastSquares(**settings)

def typed(
    sizes: tuple[int, ...] = (), rate: float = 1.0, shade: Shade = Shade.DARK, text: str = "",
    exact: Decimal | None = None,
) -> LeastSquares:
    return LeastSquares()

def optimizer(parameters, rate, **others):
    return torch.optim.SGD(parameters, lr=rate, **others)
"""


@pytest.fixture(autouse=True)
def user_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("signatures.py").write_text(FILE)
    yield
    sys.modules.pop("signatures", None)


def experiment(line):
    return build(PARSER, parse(PARSER, ["--method=SGD", *line.split()]))


def test_a_dotted_name_changes_one_entry_and_a_mapping_replaces_all():
    preset = "--cluster one-straggler"
    assert experiment(f"{preset} --cluster.slow.3 2").cluster.slow == {0: 4, 3: 2}
    assert experiment(preset + ' --cluster.slow {"3":2}').cluster.slow == {3: 2}


def test_an_option_name_ending_in_plus_appends_to_a_list_setting():
    name = "--method.topology.topologies"
    line = f"--method DPSGD --method.topology TimeVarying {name}+=Ring {name}+=Torus {name}.rows=2"
    ring, torus = experiment(line).method.topology.topologies
    assert (type(ring).__name__, torus.rows) == ("Ring", 2)


def test_python_values_and_command_line_text_give_the_same_experiment():
    values = {"method": "SGD", "optimizer": "Adam", "optimizer.betas": [0.5, 0.6], "workers": 2}
    built = build(PARSER, resolve(PARSER, Arguments(options=list(values.items()))))
    typed = experiment("--optimizer Adam --optimizer.betas 0.5,0.6 --workers 2")
    assert to_config(built) == to_config(typed)


def test_settings_follow_the_signatures_of_user_functions():
    assert (
        experiment("--problem signatures.py:forwarded --problem.dimension 3").problem.dimension == 3
    )
    line = "--problem signatures.py:typed(rate=None) --problem.sizes 1,2 --problem.text {a}"
    saved = experiment(line).problem.made_by["init_args"]
    assert (saved["sizes"], saved["rate"], saved["text"]) == ([1, 2], None, "{a}")
    line = "--optimizer.rate 1e-2 --optimizer signatures.py:optimizer --optimizer.nesterov false"
    assert experiment(line).optimizer.keywords == {"rate": 0.01, "nesterov": False}


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--optimizer Adam --optimizer.betas 0.5", "optimizer.betas must have 2 values, not '0.5'"),
        ("--optimizer signatures.py:optimizer", "optimizer requires rate"),
        ("--problem signatures.py:typed --problem.shade PINK", "problem.shade: .*PINK"),
        ("--method DPSGD --method.topology null", "method.topology is null"),
        ("--schedule Nope", "unknown schedule Nope; choose from Constant, Cosine"),
    ],
)
def test_invalid_value_errors_name_the_setting(line, message):
    with pytest.raises(SettingError, match=f"^{message}"):
        experiment(line)


def test_unknown_class_error_suggests_only_built_in_classes(monkeypatch):
    imported = type("Nopes", (Constant,), {"__module__": __name__})
    monkeypatch.setitem(globals(), "Nopes", imported)
    with pytest.raises(SettingError, match="choose from Constant, Cosine") as raised:
        experiment("--schedule Nope")
    assert "Nopes" not in str(raised.value)


def test_a_study_drops_only_the_optional_settings_that_a_class_lacks():
    with pytest.raises(UnknownSettingError) as raised:
        experiment("--method SlowMo --method.inner.momentum 1")
    assert raised.value.name == "method.inner.momentum"
    kept = {"method": "SGD", "optimizer.momentum": 0.5, "problem": "signatures.py:forwarded"}
    settings = kept | {"method.momentum": 0.9, "problem.hidden": 4}
    optional = {name for name in settings if "." in name}
    assert SimulationRunner().without_unsupported(settings, optional) == kept
