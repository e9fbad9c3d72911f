"""Ranks started by SLURM, Open MPI and `torch.multiprocessing`."""

import os
from dataclasses import replace

import pytest
import torch
import torch.distributed as dist

from offbeat import distribute
from offbeat.methods import AllReduceSGD
from offbeat.training.experiment_setup import ExperimentSetup, process_count
from offbeat.util.errors import RunError
from tests.support.loop_ranks import assert_fine, destroy_group, run_ranks
from tests.support.real_runs import experiment
from tests.support.runtime import (
    OPEN_MPI,
    SLURM,
    TORCHRUN,
    Spawner,
    current_launcher,
    local_rank,
    rendezvous,
    torchrun,
)


def srun(rank, size, local):
    return {"SLURM_PROCID": rank, "SLURM_STEP_NUM_TASKS": size, "SLURM_LOCALID": local}


def mpirun(rank, size, local):
    values = {"RANK": rank, "SIZE": size, "LOCAL_RANK": local}
    return {f"OMPI_COMM_WORLD_{name}": value for name, value in values.items()}


def export(monkeypatch, variables):
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))


@pytest.mark.parametrize(
    ("variables", "launcher", "local"),
    [
        (srun(2, 4, 1), SLURM, 1),
        (srun(2, 4, 1) | {"WORLD_SIZE": 4}, SLURM, 1),
        (srun(2, 4, 1) | {"RANK": 2, "WORLD_SIZE": 4}, TORCHRUN, 1),
        (srun(1, 2, 0) | mpirun(7, 8, 3), OPEN_MPI, 3),
        (srun(1, 2, 0) | {"RANK": 6, "WORLD_SIZE": 8, "LOCAL_RANK": 2}, TORCHRUN, 2),
        ({"RANK": 6, "WORLD_SIZE": 8}, TORCHRUN, 6),
    ],
)
def test_the_innermost_launcher_sets_the_rank(variables, launcher, local, monkeypatch):
    export(monkeypatch, variables)
    assert (current_launcher(), local_rank()) == (launcher, local)


@pytest.mark.parametrize(
    "variables",
    [
        {"SLURM_PROCID": 0, "SLURM_NTASKS": 8, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 1},
        srun(0, 1, 0),
        srun(0, 8, 0) | {"SLURM_PTY_PORT": 1},
        srun(3, 8, 3) | {"WORLD_SIZE": 1},
    ],
    ids=["batch script", "one task", "interactive shell", "independent tasks"],
)
def test_rendezvous_runs_alone_if_the_launcher_started_a_single_process(variables, monkeypatch):
    export(monkeypatch, variables)
    assert not torchrun.has_launcher()
    assert rendezvous.Rendezvous.of_job(1).size == 1


@pytest.mark.parametrize("variables", [srun(0, 8, 0), mpirun(3, 8, 3)])
def test_ranks_without_a_master_address_are_refused(variables, monkeypatch):
    export(monkeypatch, variables)
    with pytest.raises(RunError, match=r"=8, but MASTER_ADDR, MASTER_PORT is not.*WORLD_SIZE=1"):
        rendezvous.Rendezvous.of_job(1)


def test_spawner_assigns_consecutive_local_ranks_to_its_processes(monkeypatch):
    spawner = Spawner(experiment(AllReduceSGD()))
    assert [spawner.local_rank(host) for host in (3, 5, 3, 7)] == [0, 1, 0, 2]
    export(monkeypatch, srun(2, 4, 1))
    assert Spawner(experiment(AllReduceSGD())).local_rank(2) == 1


def test_process_count_works_for_a_gpu_that_does_not_exist():
    on_cpu = experiment(AllReduceSGD())
    assert process_count(replace(on_cpu, device="cuda:99")) == ExperimentSetup(on_cpu).host_count()


def train_under_each_launcher(out):
    rank, size, _ = (int(os.environ.pop(name)) for name in TORCHRUN)

    def train():
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        sgd = torch.optim.SGD(model.parameters(), lr=1)
        with distribute(model, sgd, method=AllReduceSGD(), timeout=120) as optimizer:
            assert (optimizer.rank, optimizer.world_size) == (rank, size)
            model(torch.tensor([rank + 1.0])).backward()
            optimizer.step()
        assert model.weight.item() == -1.5

    stores = []
    for launcher in (srun, mpirun):
        with pytest.MonkeyPatch.context() as monkeypatch:
            export(monkeypatch, launcher(rank, size, rank))
            train()
        stores.append(rendezvous._JOINED.pop())
    address = f"tcp://{os.environ.pop('MASTER_ADDR')}:{os.environ.pop('MASTER_PORT')}"
    dist.init_process_group("gloo", init_method=address, rank=rank, world_size=size)
    train()
    train()
    assert rendezvous.Rendezvous.of_job(120).interface() == "127.0.0.1"
    dist.barrier()
    destroy_group()


def test_ranks_train_together_without_torchrun(tmp_path):
    assert_fine(run_ranks(train_under_each_launcher, 2, tmp_path))
