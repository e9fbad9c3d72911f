"""Real runs and training loops on the CPU, and on a GPU if one is available."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F

from offbeat import reestimate_statistics
from offbeat.core.node import Node
from offbeat.methods import ADPSGD, AllReduceSGD, AsyncSGD
from offbeat.problems import Digits
from tests.support.loop_job import normalised
from tests.support.loop_ranks import assert_fine, rank_and_size, run_ranks
from tests.support.real_runs import assert_replays, experiment
from tests.support.runtime import distribute, replay_loop, run_processes

NEEDS_GPU = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
ON_EACH = pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=NEEDS_GPU)])


class Meeting(AllReduceSGD):
    """All-reduce SGD with an extra barrier in each step."""

    async def step(self, node: Node) -> None:
        await super().step(node)
        await node.barrier()


@pytest.mark.parametrize(
    ("method", "device"),
    [
        (Meeting(), "cpu"),
        *(pytest.param(m, "cuda", marks=NEEDS_GPU) for m in (ADPSGD(), AsyncSGD(), Meeting())),
    ],
)
def test_real_run_replays_on_each_available_device(method, device: str, tmp_path: Path):
    run = run_processes(replace(experiment(method), device=device), tmp_path, checkpoint_every=0.05)
    assert run.error is None
    assert_replays(run, tmp_path)


def in_a_loop(out: Path, device: str) -> None:
    """Train with a fused optimizer, whose step count is on the device, that has already stepped."""
    rank, size = rank_and_size()
    torch.manual_seed(0)
    model = normalised().to(device)
    adam = torch.optim.AdamW(model.parameters(), lr=1e-2, fused=True)
    data = Digits().data().train
    inputs, targets = data.inputs[rank:64:size], data.targets[rank:64:size]

    def step(optimizer: torch.optim.Optimizer) -> None:
        F.cross_entropy(model(inputs.to(device)), targets.to(device)).backward()
        optimizer.step()
        optimizer.zero_grad()

    for method in (AllReduceSGD(), AsyncSGD()):
        step(adam)
        with distribute(model, adam, method=method, timeout=60) as optimizer:
            step(optimizer)
            torch.save(optimizer.state_dict(), out / f"part-{rank}.pt")
            with optimizer.consensus():
                pass
            part = torch.load(out / f"part-{rank}.pt", map_location=device)
            optimizer.load_state_dict(part)
            step(optimizer)
        step(adam)
    reestimate_statistics(model, [data.inputs[:64]])
    assert all(tensor.isfinite().all() for tensor in model.state_dict().values())


@pytest.mark.linux
@ON_EACH
def test_training_loop_saves_and_loads_state_and_continues_after_distribute(
    device: str, tmp_path: Path
):
    assert_fine(run_ranks(in_a_loop, 2, tmp_path, device))


def small(device: str) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 10, dtype=torch.bfloat16, device=device)
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


def recorded(out: Path, device: str) -> None:
    rank, _ = rank_and_size()
    model, sgd = small(device)
    inputs = torch.randn(16, 64).to(device, torch.bfloat16)
    with distribute(model, sgd, method=ADPSGD(), record=out, timeout=60) as optimizer:
        for _ in range(10 + rank):
            model(inputs).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    torch.save([p.detach().cpu().reshape(-1) for p in model.parameters()], out / f"end-{rank}.pt")


@pytest.mark.linux
@ON_EACH
def test_bfloat16_training_loop_replays_bitwise(device: str, tmp_path: Path):
    assert_fine(run_ranks(recorded, 2, tmp_path, device))
    replayed = replay_loop(tmp_path, *small(device), method=ADPSGD(), workers=2)
    assert torch.equal(replayed, torch.cat(torch.load(tmp_path / "end-0.pt")))
