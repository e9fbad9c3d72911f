"""The directories that 0.18.0 wrote for the calls in its archive's printed.py."""

import importlib
import shutil
import sys
from functools import partial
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


@pytest.mark.parametrize("name", ["rate", "double", "swept", "start", "compared", "run"])
def test_a_directory_continues_without_training(printed, name):
    before = finished()
    printed.CALLS[name](f"printed/{name}")
    assert finished() == before


@pytest.mark.parametrize("name", ["rate", "double", "swept", "run"])
def test_a_changed_rate_that_prints_alike_is_refused(printed, name):
    assert repr(torch.tensor(printed.RATE)) == repr(torch.tensor(0.00034))
    printed.RATE = 0.00034
    with pytest.raises(ValueError, match="its optimizer changed"):
        printed.CALLS[name](f"printed/{name}")


def test_a_float_that_only_rounds_to_the_saved_text_is_refused(printed):
    with pytest.raises(ValueError, match=r"lr was tensor\(0.0003\) and is now 0.00034"):
        printed.sweep("printed/rate", optimizer=partial(torch.optim.SGD, lr=0.00034))


def test_a_sweep_grows_by_runs_that_load(printed, tmp_path):
    grown = shutil.copytree("printed/rate", tmp_path / "rate")
    printed.sweep(grown, {"seed": [0, 1]}, optimizer=printed.sgd())
    optimizer = offbeat.load_run(grown / "cells/seed=1").experiment.optimizer
    assert optimizer.keywords["lr"] == torch.tensor(printed.RATE).item()
    [entry] = offbeat.compare_runs(grown).entries
    assert len(entry.runs) == 2
