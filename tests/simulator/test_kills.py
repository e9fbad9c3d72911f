"""A script that trains and then continues can be killed at any file operation, and run again."""

from dataclasses import replace
from pathlib import Path

import pytest

from offbeat import Budget, Cluster, load_run, simulate
from offbeat.methods import AsyncSGD
from offbeat.simulator.checkpoints import Checkpointing
from offbeat.testing.resumption import is_same_run
from offbeat.util.earlier import earlier_folders
from tests.support.kills import restore, states_during
from tests.support.simulator_checkpoints import tiny

EXPERIMENT = tiny(AsyncSGD(), cluster=Cluster(workers=1))


def script(directory):
    saving = {"directory": directory, "checkpoint": 0.06, "resume": True}
    return [simulate(replace(EXPERIMENT, budget=Budget(samples=n)), **saving) for n in (40, 64)]


@pytest.mark.slow
def test_no_kill_loses_or_blocks_a_run(tmp_path, monkeypatch):
    monkeypatch.setattr(Checkpointing, "_now", lambda _, simulation: simulation.clock.now / 1e9)
    expected, states = states_during(script, tmp_path / "whole")
    assert sum(Path("earlier/1/run.json") in state for state in states) > 10
    for number, state in enumerate(states):
        directory = tmp_path / str(number)
        restore(state, directory)
        for folder in earlier_folders(directory):
            assert is_same_run(load_run(folder), expected[0]), list(state)
        assert all(map(is_same_run, script(directory), expected)), list(state)
        assert is_same_run(load_run(directory), expected[1])
        assert is_same_run(load_run(earlier_folders(directory)[-1]), expected[0])
