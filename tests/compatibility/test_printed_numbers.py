"""The directories that 0.18.0 wrote for the calls in its archive's printed.py."""

import importlib
import sys
from pathlib import Path

import pytest
import torch

import offbeat
from tests.support.releases import unpack


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return unpack("0.18.0", tmp_path_factory.mktemp("stored"))


@pytest.fixture
def printed(folder, monkeypatch):
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)
    yield importlib.import_module("printed")
    del sys.modules["printed"]


def finished():
    return {path: path.stat().st_mtime_ns for path in Path("printed").rglob("*.json")}


def test_a_run_is_loaded_without_training(printed):
    before = finished()
    printed.CALLS["run"]("printed/run")
    assert finished() == before


def test_a_changed_rate_that_prints_alike_is_refused(printed):
    assert repr(torch.tensor(printed.RATE)) == repr(torch.tensor(0.00034))
    printed.RATE = 0.00034
    with pytest.raises(ValueError, match="its optimizer changed"):
        printed.CALLS["run"]("printed/run")


def test_its_runs_are_averaged_with_new_ones(printed, tmp_path):
    options = {"optimizer": printed.sgd(), "evaluate_in_step": False}
    printed.sweep(tmp_path, {"seed": [1]}, **options)
    [entry] = offbeat.compare_runs(["printed/rate", tmp_path]).entries
    assert len(entry.runs) == 2
