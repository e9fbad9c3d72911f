"""The directories that 0.17.0 wrote for the calls in its archive's computed.py."""

import importlib
import sys
from pathlib import Path

import pytest

import offbeat
from offbeat.experiments.config import experiment_of
from offbeat.experiments.identity import other_machines
from tests.support.releases import unpack


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return unpack("0.17.0", tmp_path_factory.mktemp("stored"))


@pytest.fixture
def repeat(folder, monkeypatch):
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)
    yield lambda name: importlib.import_module("computed").CALLS[name](f"computed/{name}")
    sys.modules.pop("computed", None)


def finished():
    return {path: path.stat().st_mtime_ns for path in Path("computed").rglob("*.json")}


@pytest.mark.parametrize(
    "name", ["numpy", "tensor", "integer-tensor", "lengths", "milestones", "varied", "global-dict"]
)
def test_a_directory_continues_without_training(repeat, name):
    before = finished()
    repeat(name)
    assert finished() == before


def test_another_machine_reads_a_dataset_before_it_fills_a_global_dict(repeat, monkeypatch):
    monkeypatch.setattr(other_machines, "processor", lambda: 1)
    before = finished()
    repeat("global-dict")
    assert finished() == before
    assert sys.modules["computed"].SEEN


@pytest.mark.parametrize("name", ["period", "tuned-period"])
def test_a_nearly_whole_period_is_not_reused(repeat, name):
    with pytest.raises(ValueError, match=r"method\.local_steps.*choose another directory") as error:
        repeat(name)
    assert "saved value" not in str(error.value)


def test_a_run_with_a_float_budget_has_its_settings(folder):
    [cell] = (folder / "computed/lengths/cells").iterdir()
    settings = offbeat.load_run(cell).description.config | {"problem": "Digits"}
    assert experiment_of(settings, cell).budget.samples == 100
