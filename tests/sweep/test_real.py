"""Sweeps whose cells run as real processes."""

import importlib
import multiprocessing
import sys
from dataclasses import replace
from functools import partial

import pytest
import torch

import offbeat
from offbeat import Budget, Cluster
from offbeat.api import simulate_experiment
from offbeat.cli import main
from offbeat.cluster import Fault, Outage
from offbeat.methods import AsyncSGD
from offbeat.problems import Objective
from offbeat.sweep.real import failed_by_accident
from offbeat.system.forks import MISSING_GUARD_CODE
from offbeat.system.shell import quote
from tests.support.directories import contents
from tests.support.failures import DIVERGENCE
from tests.support.runtime import processes

sweep = partial(offbeat.run_sweep, AsyncSGD(), budget=Budget(samples=160), real=True)


@pytest.fixture
def endings(monkeypatch):
    """Simulate instead of starting processes. Each run takes its fields from the returned list."""
    fields = []

    def run(experiment, folder, code):
        return replace(simulate_experiment(experiment), mode="processes", **fields.pop(0))

    monkeypatch.setattr(processes, "run_processes", run)
    return fields


@pytest.mark.slow
def test_a_sweep_grows_and_its_times_are_never_called_simulated(tmp_path):
    out, over = tmp_path / "sweep", {"problem.batch_size": [8, 16]}
    first = sweep(over=over | {"seed": [0]}, directory=out)
    kept = {folder: contents(folder) for folder in first.runs.folders}
    rows = sweep(over=over | {"seed": [0, 1]}, directory=out)
    assert kept == {folder: contents(folder) for folder in kept}
    assert [(run.mode, run.description.workers) for run in rows.runs] == [("processes", 2)] * 4
    assert torch.equal(offbeat.replay(rows.runs.folders[1]).vector, rows.runs[1].vector)
    effects = [str(offbeat.effect(each, "problem.batch_size", "seconds")) for each in (rows, out)]
    assert effects[0] == effects[1]
    assert "Wall-clock seconds" in str(rows)
    for text in (str(rows), rows._repr_html_(), effects[0]):
        assert "2 real workers" in " ".join(text.split())
        assert "simulated" not in text.lower()


@pytest.mark.slow
def test_the_command_drops_journals(tmp_path, capsys):
    line = "sweep --real --light --method SGD --budget.samples 64 --over seed=0,1"
    assert main([*line.split(), "--out", str(tmp_path)]) == 0
    out = capsys.readouterr().out
    assert "2 real workers" in out
    assert "Wall-clock seconds" in out
    assert not [*tmp_path.rglob("journals"), *tmp_path.rglob("trace.npz")]


@pytest.mark.parametrize(
    ("error", "faults", "is_kept"),
    [
        ("no worker is left", (), False),
        ("no worker is left", (Fault(kind="crash", rank=1, at=9.0),), True),
        ("process 1: NameError: oops", (Fault(kind="crash", rank=1, at=9.0),), False),
        (DIVERGENCE, (), True),
    ],
)
def test_only_an_accidental_failure_runs_again(error, faults, is_kept, endings, tmp_path):
    ending = {"error": error, "stop": "error", "_problem_raised": "NameError" in error}
    endings += [{}, ending, {}]
    for _ in range(2):
        rows = sweep(
            over={"seed": [0, 1]}, directory=tmp_path, cluster=Cluster(workers=2, faults=faults)
        )
    assert (rows[1].error, endings) == ((error, [{}]) if is_kept else (None, []))


def raises_in_a_worker(x):
    if multiprocessing.parent_process() and x.item() < 0.9:
        raise NameError("oops")
    return x.square().sum()


class Raising(AsyncSGD):
    async def step(self, node):
        raise NameError("oops")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "function", "is_accident"),
    [(AsyncSGD(), raises_in_a_worker, True), (Raising(), torch.sum, False)],
)
def test_a_fault_may_explain_the_error_of_a_method_but_not_of_a_problem(
    method, function, is_accident
):
    cluster = Cluster(workers=2, faults=(Fault(kind="crash", rank=1, at=900.0),))
    problem = Objective(function=function, start=[1.0])
    run = offbeat.run(method, problem, cluster=cluster, budget=Budget(samples=160))
    assert "oops" in run.error
    assert failed_by_accident(run) == is_accident


def test_an_interrupted_cell_is_not_saved(endings, tmp_path):
    endings += [{}, {"stop": "interrupted"}]
    with pytest.raises(KeyboardInterrupt):
        sweep(over={"seed": [0, 1, 2]}, directory=tmp_path)
    assert [path.name for path in (tmp_path / "cells").iterdir()] == ["seed=0"]


def test_a_real_run_is_never_taken_for_a_simulated_one(endings, tmp_path):
    endings.append({})
    for real in (True, False, True):
        rows = sweep(over={"seed": [0]}, directory=tmp_path, real=real, cluster=Cluster(workers=2))
        assert rows.runs[0].mode == ("processes" if real else "simulated")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"jobs": 2}, "remove jobs=2"),
        ({"backend": "ray"}, "remove the Ray backend"),
        ({"early_stopping": True}, "remove early_stopping"),
        ({"over": {"cluster.workers": [2, 2000]}}, "cell cluster.workers=2000: .* at most"),
        (
            {"over": {"cluster.outages": [(), (Outage(at=1, until=2, isolated=(0,)),)]}},
            "only supported in the simulator",
        ),
        ({"over": {"cluster.compute.seconds": [1, 2]}}, "in cluster.compute, .* pass inject=True"),
        ({"over": {"cluster.bandwidth": [1e6, 1e9]}, "inject": True}, "bandwidth, which real"),
        (
            {"over": {"cluster": [Cluster(workers=1), Cluster(workers=2, latency=1)]}},
            "in cluster.latency,",
        ),
        ({"cluster": Cluster(workers=2, compute=[0.01, 0.04]), "inject": True}, r"computes=\{0"),
        ({"cluster": Cluster(workers=2, computes=[0.01, 0.04]), "inject": True}, r"computes=\{0"),
    ],
)
def test_bad_input_is_refused_before_any_cell_starts(options, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        sweep(**{"over": {"seed": [0]}, "directory": tmp_path} | options)
    assert not [*tmp_path.iterdir()]


def test_inject_lets_compute_times_vary_and_has_a_notice_in_a_simulation(endings, capsys):
    endings += [{}, {}]
    assert len(sweep(over={"cluster.compute.seconds": [1, 2]}, inject=True)) == 2
    sweep(over={"seed": [0, 1]}, inject=True, real=False)
    assert capsys.readouterr().err.count("pass real=True") == 1


def test_a_fault_given_as_a_dict_names_its_class():
    with pytest.raises(ValueError, match=r"pass offbeat\.cluster\.Fault"):
        Cluster(faults=[{"kind": "crash", "rank": 1, "at": 0.2}])


def test_a_worker_that_meets_a_locked_directory_reports_the_missing_guard(tmp_path, monkeypatch):
    monkeypatch.setattr("offbeat.runs.locks.hold", lambda file: False)
    monkeypatch.setattr(multiprocessing.current_process(), "_inheriting", True, raising=False)
    monkeypatch.setattr("os._exit", sys.exit)
    with pytest.raises(SystemExit, match=str(MISSING_GUARD_CODE)):
        sweep(over={"seed": [0]}, directory=tmp_path, real=False)


def test_a_list_of_compute_times_on_the_command_line(capsys):
    assert main(["simulate", "--cluster.compute", "[0.01,0.04]"]) == 2
    assert "--cluster.slow " + quote("{1: 4.0}") in capsys.readouterr().err


@pytest.mark.slow
def test_a_differing_global_gets_a_note_and_an_edit_stops_the_sweep(tmp_path, monkeypatch, capsys):
    source = "LOG = []\ndef bowl(x):\n    return (LOG is not None) * (x ** {}).sum()\n"
    (file := tmp_path / "edited_bowl.py").write_text(source.format(2))
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module(file.stem)
    module.LOG += range(1000)  # It is too large to be sent.

    def edit(cell):  # The first edit changes no definition that the workers use.
        file.write_text(source.format(2) + "OTHER = 1" if cell == "seed=0" else source.format(4))

    problem, out = Objective(function=module.bowl, start=[1.0]), tmp_path / "out"
    with pytest.raises(ValueError, match=r"edited_bowl\.py was edited during the sweep"):
        sweep(problem, {"seed": [0, 1, 2]}, out, cluster=Cluster(workers=1), progress=edit)
    assert sorted(path.name for path in out.glob("cells/*")) == ["seed=0", "seed=1"]
    assert capsys.readouterr().err.count("edited_bowl:bowl differs") == 1
    file.write_text(source.format(2))
    rows = sweep(problem, {"seed": [0, 1, 2]}, out, cluster=Cluster(workers=1))
    del sys.modules[file.stem]
    assert capsys.readouterr().err.count("edited_bowl:bowl differs") == 1  # Not in the summary.
    assert str(rows.notes).count("bowl differs") == 1
    assert str(offbeat.load_run(out / "cells/seed=1").notes).count("bowl differs") == 1
