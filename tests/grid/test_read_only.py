"""A finished sweep or comparison repeats from a directory that cannot be written."""

import errno
import io
import os
from pathlib import Path

import pytest

import offbeat
from offbeat.cli.main import main
from offbeat.methods import AsyncSGD
from offbeat.problems import LeastSquares

SMALL = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=64)}
OPTIONS = ["--problem", "LeastSquares", "--workers", "2", "--budget.samples", "64", "--jobs", "1"]


@pytest.fixture
def protect(tmp_path, monkeypatch):
    """Return a function that makes `out` read-only. Permissions would not stop root or Windows."""
    monkeypatch.chdir(tmp_path)

    def refuse(owner, name, writes=lambda *arguments, **keywords: True):
        original = getattr(owner, name)

        def guarded(path, *arguments, **keywords):
            is_inside = not isinstance(path, int) and Path(path).absolute().is_relative_to(out)
            if is_inside and writes(*arguments, **keywords):
                raise OSError(errno.EROFS, "Read-only file system", str(path))
            return original(path, *arguments, **keywords)

        monkeypatch.setattr(owner, name, guarded)

    def protect():
        refuse(io, "open", lambda mode="r", *rest, **keywords: mode not in ("r", "rb"))
        refuse(os, "open", lambda flags, *rest, **keywords: flags & os.O_CREAT)
        for name in ("mkdir", "rmdir", "replace", "unlink"):
            refuse(os, name)

    out = tmp_path / "out"
    return protect


def sweep(seeds):
    rows = offbeat.run_sweep(AsyncSGD(), LeastSquares(), {"seed": seeds}, "out", **SMALL)
    return [run.metrics[-1].loss for run in rows.runs]


def compare(seeds):
    options = {"rates": [0.01, 0.03], "seeds": seeds, "tuning_seeds": [9], "directory": "out"}
    comparison = offbeat.compare_methods([AsyncSGD()], LeastSquares(), **options, **SMALL)
    return [run.metrics[-1].loss for run in comparison.runs["AsyncSGD"]]


@pytest.mark.parametrize("grid", [sweep, compare])
def test_saved_runs_are_loaded_and_a_missing_one_is_refused(grid, protect):
    losses = grid([0, 1])
    protect()
    assert grid([0, 1]) == losses
    assert grid([1]) == losses[1:]
    with pytest.raises(ValueError, match=r"out is read-only, and lacks the run .*; copy it"):
        grid([0, 1, 2])


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        ["sweep", "--method", "AsyncSGD", "--over", "seed=0,1"],
        ["compare", "AsyncSGD", "--rates", "0.01,0.03", "--seeds", "0"],
    ],
)
def test_a_command_prints_its_table_again(command, protect, capsys):
    assert main([*command, *OPTIONS, "--out", "out"]) == 0
    first = capsys.readouterr().out.partition("saved in")[0]
    protect()
    assert main([*command, *OPTIONS, "--out", "out"]) == 0
    assert capsys.readouterr().out.startswith(first)
