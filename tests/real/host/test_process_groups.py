"""Large all-reduces over Gloo and NCCL, which must match the ring algorithm bitwise."""

from __future__ import annotations

import functools
import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch import nn

import offbeat
from offbeat.cluster import AllReduce, Cluster, Fault
from offbeat.core.method import Method
from offbeat.experiments.experiment import Budget, Experiment
from offbeat.methods import AllReduceSGD, HierarchicalLocalSGD, StreamingDiLoCo
from offbeat.problems import Split, Supervised
from tests.support.loop_job import main, network, optimizer_of
from tests.support.loop_ranks import assert_fine, run_ranks
from tests.support.real_runs import assert_replays, nothing_left_behind
from tests.support.runtime import (
    RendezvousSettings,
    own_device,
    process_groups,
    replay_loop,
    run_processes,
)

__all__ = ["nothing_left_behind"]


def wide() -> nn.Module:
    """Return a model just over 2 MiB, the size above which two members use the backend."""
    return nn.Sequential(nn.Linear(1000, 540), nn.Linear(540, 2))


def experiment(
    method: Method,
    workers: int,
    all_reduce: AllReduce,
    samples: int = 144,
    faults: tuple[Fault, ...] = (),
) -> Experiment:
    inputs = torch.randn(200, 1000, generator=torch.Generator().manual_seed(0))
    split = Split(inputs, (inputs[:, 0] > 0).long())
    return Experiment(
        method=method,
        problem=Supervised(
            model_factory=wide,
            train=split,
            test=split,
            loss_function=nn.functional.cross_entropy,
            batch_size=4,
        ),
        cluster=Cluster(workers=workers, all_reduce=all_reduce, faults=faults),
        optimizer=functools.partial(torch.optim.SGD, lr=0.01),
        budget=Budget(samples=samples),
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "workers"),
    [
        (AllReduceSGD(), 3),
        (HierarchicalLocalSGD(group_size=2, local_steps=2, block_steps=2), 4),
        (StreamingDiLoCo(local_steps=4, fragments=2, overlap=2), 3),
    ],
)
def test_gloo_run_matches_the_ring_bitwise_and_replays(
    method: Method, workers: int, tmp_path: Path
):
    run = run_processes(experiment(method, workers, "gloo"), tmp_path)
    assert run.error is None
    assert torch.equal(run.vector, run_processes(experiment(method, workers, "ring")).vector)
    assert_replays(run, tmp_path)


def test_error_names_the_group_member_that_crashed():
    crash = Fault(kind="crash", rank=1, at=0.5)
    run = run_processes(experiment(AllReduceSGD(), 3, "gloo", samples=120_000, faults=(crash,)))
    assert "node 1 (worker) was killed by SIGKILL" in str(run.error)


@pytest.mark.slow
def test_replacement_process_rejoins_the_gloo_group(tmp_path: Path):
    crash = Fault(kind="crash", rank=1, at=0.1)
    planned = experiment(AllReduceSGD(), 3, "gloo", samples=600, faults=(crash,))
    run = run_processes(planned, tmp_path, checkpoint_every=0.05)
    assert run.error is None
    assert any("rolled back" in note for note in run.notes)
    whole = run_processes(experiment(AllReduceSGD(), 3, "ring", samples=600))
    assert torch.equal(run.vector, whole.vector)


def test_training_loop_over_gloo_matches_the_ring_and_replays(tmp_path: Path):
    settings = {"method": "AllReduceSGD", "record": True, "steps": [4] * 2, "hidden": [9000] * 2}
    runs = {name: settings | {"all_reduce": name} for name in ("gloo", "ring")}
    assert_fine(run_ranks(main, 2, tmp_path, runs))
    over_gloo, ring = (torch.load(tmp_path / name / "final-0.pt") for name in runs)
    assert torch.equal(over_gloo, ring)
    model = network(9000)
    replayed = replay_loop(
        tmp_path / "gloo",
        model,
        optimizer_of(model),
        method=AllReduceSGD(),
        workers=2,
        all_reduce="gloo",
    )
    assert torch.equal(replayed, ring)


@pytest.mark.parametrize(
    ("all_reduce", "told"),
    [("nccl", "nccl requires cuda tensors, but the parameters are on cpu; use gloo")],
)
def test_all_reduce_backend_that_does_not_match_the_device_is_refused(
    all_reduce: AllReduce, told: str
):
    with pytest.raises(ValueError, match=told):
        run_processes(experiment(AllReduceSGD(), 2, all_reduce))
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(ValueError, match=told):
        offbeat.distribute(model, optimizer, method=AllReduceSGD(), all_reduce=all_reduce)


def test_gloo_is_refused_with_tls():
    encrypted = RendezvousSettings(listen="tcp:127.0.0.1:0", slots=2, secret=b"secret", tls=Mock())
    with pytest.raises(ValueError, match="gloo does not encrypt its traffic: remove --tls"):
        run_processes(experiment(AllReduceSGD(), 2, "gloo"), rendezvous=encrypted)


def test_backend_error_without_a_lost_peer_ends_the_run(monkeypatch: pytest.MonkeyPatch):
    """This can happen if two runs share a GPU, or a firewall separates the machines."""
    told: list[str] = []
    monkeypatch.setattr(process_groups, "FAILURE_TIMEOUT", 0.05)
    groups = process_groups.ProcessGroups(
        "gloo",
        [0, 1],
        address="unix:/tmp/nobody",
        send_control=lambda host, word: None,
        send_lock=threading.RLock(),
        on_failure=told.append,
    )

    class Failing:
        def mean(self, x: torch.Tensor) -> torch.Tensor:
            raise RuntimeError("no way\n to the other")

    call = process_groups._Call(None, torch.ones(3), range(2), (0, 0))  # type: ignore[arg-type]
    groups._run(Failing(), call)  # type: ignore[arg-type]
    assert told == ["gloo: no way to the other"]
    assert isinstance(call.mean.exception(), process_groups.BackendFailed)


def test_local_processes_are_assigned_gpus_round_robin(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    assert [own_device("cuda", host) for host in range(4)] == ["cuda:0", "cuda:1"] * 2
    assert own_device("cuda:1", 4) == "cuda:1"
    assert own_device("cpu", 4) == "cpu"


@pytest.mark.skipif(torch.cuda.device_count() < 2, reason="needs two GPUs")
def test_gpus_reduce_over_nccl(tmp_path: Path):
    planned = replace(experiment(AllReduceSGD(), 2, "nccl"), device="cuda")
    run = run_processes(planned, tmp_path)
    assert run.error is None
    assert run.metrics[-1].consensus == 0
    assert run.metrics[-1].loss < run.metrics[0].loss


def test_nccl_has_the_same_timeout_as_gloo(monkeypatch):
    class Nccl:
        Options = SimpleNamespace

        def __init__(self, store, rank, size, options):
            self.timeout = options._timeout

    monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL", Nccl, raising=False)
    backend = process_groups._nccl(None, 0, 2, "127.0.0.1", None, None)
    assert backend.timeout == process_groups.TRANSFER_TIMEOUT
