"""The directories that 0.17.0 wrote for the calls in its archive's computed.py."""

import pytest

import offbeat
from offbeat.experiments.config import experiment_of
from tests.support.releases import unpack


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return unpack("0.17.0", tmp_path_factory.mktemp("stored"))


def test_a_run_with_a_float_budget_has_its_settings(folder):
    [cell] = (folder / "computed/lengths/cells").iterdir()
    settings = offbeat.load_run(cell).description.config | {"problem": "Digits"}
    assert experiment_of(settings, cell).budget.samples == 100
