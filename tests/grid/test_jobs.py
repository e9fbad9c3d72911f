"""The values of `jobs`."""

import multiprocessing
import re
from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest
import torch

import offbeat
from offbeat.cli import main
from offbeat.grid import backends, executor, job_memory
from offbeat.grid.tasks import Task
from offbeat.methods import SGD, AllReduceSGD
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
    return offbeat.compare_methods(
        [SGD()], LeastSquares(), tune="none", jobs=jobs, seeds=[0], **SMALL
    )


def test_minus_one_is_the_cores_divided_by_the_threads(pools, tmp_path):
    compare(-1)
    sweep(-1, threads=3)
    sweep(-1, threads=9)
    options = "--problem LeastSquares --workers 1 --budget.samples 32 --over seed=0,1 --jobs -1"
    assert main(["sweep", "--method", "SGD", *options.split(), "--out", str(tmp_path / "a")]) == 0
    assert pools == [8, 2, 1, 8]


RNG = np.random.default_rng(0)


def wide_model():
    """Has 1 MB of parameters."""
    RNG.random()
    return torch.nn.Linear(1000, 250)


def wide_sweep(jobs, over=None, **settings):
    data = torch.utils.data.TensorDataset(torch.ones(8, 1000), torch.ones(8, 250))
    problem = offbeat.problems.Supervised(
        model_factory=wide_model,
        train=data,
        test=data,
        loss_function=torch.nn.MSELoss(),
        batch_size=2,
    )
    settings |= {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(epochs=1)}
    over = over or {"seed": [0, 1, 2, 3]}
    assert not offbeat.run_sweep(AllReduceSGD(), problem, over, jobs=jobs, **settings).failures


def test_minus_one_starts_only_the_jobs_that_fit_in_memory(pools, monkeypatch, capsys):
    # A job has 7 vectors with SGD and 11 with Adam, and its process takes as much as 3.
    monkeypatch.setattr(job_memory, "worker_bytes", lambda: 3e6)
    monkeypatch.setattr(job_memory, "MIN_JOB_BYTES", 0)
    monkeypatch.setattr(job_memory, "memory_available", lambda: 32e6 / job_memory.MEMORY_SHARE)
    wide_sweep(-1)
    wide_sweep(-1, optimizer=partial(torch.optim.Adam, lr=0.1))
    assert re.findall(r"using (\d) of 8 possible jobs", capsys.readouterr().err) == ["3", "2"]
    wide_sweep(6)
    wide_sweep(-1, {"seed": [0, 1, 2]})
    assert pools == [3, 2, 6, 8]
    assert "possible jobs" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("variables", "jobs"),
    [
        ("", 8),
        ("CPUS_ON_NODE=3", 3),
        ("CPUS_ON_NODE=64", 8),
        ("CPUS_ON_NODE=6 CPUS_PER_TASK=2", 2),
        ("CPUS_ON_NODE=6 STEP_TASKS_PER_NODE=1(x2),2 NODEID=2", 3),
        ("CPUS_ON_NODE=1 STEP_TASKS_PER_NODE=4 NODEID=0", 1),
        ("MEM_PER_NODE=4096", 5),
        ("MEM_PER_NODE=4096 STEP_TASKS_PER_NODE=2 NODEID=0", 2),
        ("CPUS_ON_NODE=8 MEM_PER_CPU=512", 5),
        ("MEM_PER_CPU=512", 8),
        ("MEM_PER_NODE=1", 1),
        ("CPUS_ON_NODE=0 CPUS_PER_TASK=two MEM_PER_NODE=0 MEM_PER_CPU=-1", 8),
    ],
)
def test_minus_one_stays_within_a_slurm_allocation(variables, jobs, pools, monkeypatch):
    monkeypatch.setattr(job_memory, "memory_available", lambda: 1e12)
    monkeypatch.setattr(job_memory, "memory_used", lambda: 500e6)
    for variable in variables.split():
        monkeypatch.setenv(*f"SLURM_{variable}".split("="))
    rows = offbeat.run_sweep(SGD(), LeastSquares(), {"seed": range(8)}, jobs=-1, **SMALL)
    sweep(7)
    assert (pools, rows.failures) == ([jobs, 7], [])


class Nothing(Task):
    def load(self, folder):
        return None

    def finish(self, outcome, folder):
        return 0


def test_larger_runs_later_in_a_grid_get_a_smaller_pool(pools, monkeypatch):
    counts = iter([8, 3, 3])
    monkeypatch.setattr(job_memory.JobMemory, "jobs_that_fit", lambda *_: next(counts))
    with executor.Executor(executor.Execution(jobs=-1), executor.Store(None), print) as grid:
        for name in "abc":
            list(grid.run([Nothing(name=name, folder=None, experiment=None)]))
    assert pools == [8, 3]


def test_the_estimate_of_memory_leaves_the_generators_as_they_were(pools, monkeypatch):
    monkeypatch.setattr(job_memory, "memory_available", lambda: 0)
    states = []
    for jobs in (1, -1):
        monkeypatch.setitem(globals(), "RNG", np.random.default_rng(0))
        torch.manual_seed(0)
        wide_sweep(jobs, {"seed": [0, 1]})
        states.append((RNG.random(), torch.rand(()).item()))
    assert states[0] == states[1]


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
