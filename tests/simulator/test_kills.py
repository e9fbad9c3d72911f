"""A script that trains and then continues can be killed at any file operation, and run again."""

import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from offbeat import Budget, Cluster, load_run, simulate
from offbeat.methods import AsyncSGD
from offbeat.runs.locks import LOCK_FILE_NAME
from offbeat.simulator.checkpoints import Checkpointing
from offbeat.testing.resumption import is_same_run
from offbeat.util.earlier import earlier_folders
from tests.support.simulator_checkpoints import tiny

EXPERIMENT = tiny(AsyncSGD(), cluster=Cluster(workers=1))


def script(directory):
    saving = {"directory": directory, "checkpoint": 0.06, "resume": True}
    return [simulate(replace(EXPERIMENT, budget=Budget(samples=n)), **saving) for n in (40, 64)]


def states_during(call, directory):
    """Return the result, and what a kill before each file operation would leave in `directory`."""
    states = {}

    def record():
        paths = (path for path in sorted(directory.rglob("*")) if path.name != LOCK_FILE_NAME)
        state = {p.relative_to(directory): p.read_bytes() if p.is_file() else None for p in paths}
        # Nothing reads a draft, so its progress makes no new state.
        states.setdefault(
            tuple(item for item in state.items() if ".part-" not in str(item[0])), state
        )

    def recording(function):
        def recorded(*arguments, **options):
            record()
            if function is copyfile:  # It may have only opened its target.
                Path(arguments[1]).write_bytes(b"")
                record()
            return function(*arguments, **options)

        return recorded

    copyfile = shutil.copyfile
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shutil, "copyfile", recording(copyfile))
        for name in "replace", "rename", "unlink", "mkdir", "rmdir", "fsync":
            patch.setattr(os, name, recording(getattr(os, name)))
        return call(directory), list(states.values())


@pytest.mark.slow
def test_no_kill_loses_or_blocks_a_run(tmp_path, monkeypatch):
    monkeypatch.setattr(Checkpointing, "_now", lambda _, simulation: simulation.clock.now / 1e9)
    expected, states = states_during(script, tmp_path / "whole")
    assert sum(Path("earlier/1/run.json") in state for state in states) > 10
    for number, state in enumerate(states):
        directory = tmp_path / str(number)
        directory.mkdir()
        for name, content in state.items():
            if content is None:
                (directory / name).mkdir()
            else:
                (directory / name).write_bytes(content)
        for folder in earlier_folders(directory):
            assert is_same_run(load_run(folder), expected[0]), list(state)
        assert all(map(is_same_run, script(directory), expected)), list(state)
        assert is_same_run(load_run(directory), expected[1])
        assert is_same_run(load_run(earlier_folders(directory)[-1]), expected[0])
