"""The values of `jobs`."""

import multiprocessing
from contextlib import nullcontext

import pytest

import offbeat
from offbeat.cli import main
from offbeat.grid import backends, executor
from offbeat.methods import SGD
from offbeat.problems import LeastSquares

SMALL = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=32)}


@pytest.fixture
def pools(monkeypatch):
    """The size of each pool, on a machine with eight cores. The runs stay in this process."""
    sizes = []

    def record(jobs, progress):
        sizes.append(jobs)
        return nullcontext(backends.run_here)

    monkeypatch.setattr(backends, "available_cores", lambda: 8)
    monkeypatch.setattr(executor, "local_pool", record)
    return sizes


def sweep(jobs, **settings):
    return offbeat.run_sweep(SGD(), LeastSquares(), {"seed": [0]}, jobs=jobs, **SMALL, **settings)


def compare(jobs):
    return offbeat.compare_methods([SGD()], LeastSquares(), tune="none", jobs=jobs, **SMALL)


def test_minus_one_is_the_cores_divided_by_the_threads(pools, tmp_path):
    compare(-1)
    sweep(-1, threads=3)
    sweep(-1, threads=9)
    options = "--problem LeastSquares --workers 1 --budget.samples 32 --over seed=0,1 --jobs -1"
    assert main(["sweep", "--method", "SGD", *options.split(), "--out", str(tmp_path / "a")]) == 0
    assert pools == [8, 2, 1, 8]


def test_minus_one_is_one_job_in_a_daemonic_process(pools, monkeypatch):
    monkeypatch.setattr(multiprocessing.current_process(), "daemon", True)
    sweep(-1)
    assert pools == [1]


def test_a_sweep_accepts_any_number(pools):
    for jobs in (0, -2, 2.0, 3.5):
        sweep(jobs)
    assert pools == [1, 1, 2, 3]


@pytest.mark.parametrize(
    ("call", "jobs"), [(sweep, None), (sweep, "auto"), (compare, None), (compare, 0), (compare, -2)]
)
def test_an_invalid_value_names_jobs(call, jobs):
    with pytest.raises(ValueError, match=f"jobs is {jobs!r}; it must be at least 1, or -1 for all"):
        call(jobs)
