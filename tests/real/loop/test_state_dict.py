"""`state_dict` and `load_state_dict` resume a job as if it had never been interrupted."""

from __future__ import annotations

import copy
import os
import pickle
import re
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest
import torch
from torch import nn

from offbeat import methods
from offbeat.core.messages import message
from offbeat.core.method import Method
from offbeat.core.node import Node
from offbeat.methods import SGD
from offbeat.methods.gathering import Gathered, GatheringSGD
from offbeat.util.errors import RunError
from tests.support.hosts import wait_until
from tests.support.loop_job import flat
from tests.support.loop_methods import IN_LOOPS, model_of
from tests.support.loop_ranks import assert_fine, rank_and_size, run_ranks
from tests.support.runtime import distribute

STEPS = 20
SAVED_AT = (7, 10)
"""Steps between synchronizations, with fragments in flight. Step 10 changes the learning rate."""


def job(method, rank: int, seed: int):
    model = model_of(seed)
    adam = torch.optim.Adam(model.parameters(), lr=0.05)
    optimizer = distribute(model, adam, method=method, timeout=60)
    return model, optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.7)


def steps(model, optimizer, scheduler, rank: int, first: int, last: int) -> None:
    for step in range(first, last):
        generator = torch.Generator().manual_seed(1000 * rank + step)
        x = torch.randn(4, 6, generator=generator)
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()


def saved_by(size: int) -> list[type[Method]]:
    """Return the methods to test at this world size. Sizes 2 and 3 each get half of them."""
    return IN_LOOPS[size % 2 :: 2]


def interrupted(out: Path) -> None:
    rank, size = rank_and_size()
    for kind in saved_by(size):
        ends, saved = [], None
        if kind.synchronous:
            model, optimizer, scheduler = job(kind(), rank, 0)
            with optimizer:
                steps(model, optimizer, scheduler, rank, 0, STEPS)
            ends.append(flat(model))
        for seed, (first, last) in enumerate(pairwise((0, *SAVED_AT, STEPS))):
            model, optimizer, scheduler = job(kind(), rank, seed)
            with optimizer:
                if saved is not None:
                    # Loading must discard the effects of these steps.
                    steps(model, optimizer, scheduler, rank, 0, 2)
                    optimizer.load_state_dict(saved[0])
                    scheduler.load_state_dict(saved[1])
                    if kind.synchronous:
                        assert torch.equal(flat(model), saved[2]), kind.__name__
                steps(model, optimizer, scheduler, rank, first, last)
                saved = [optimizer.state_dict(), scheduler.state_dict(), flat(model)]
                torch.save(saved, out / f"saved-{rank}.pt")
                saved = torch.load(out / f"saved-{rank}.pt", weights_only=True)
        ends.append(flat(model))
        torch.save((ends, gradients_used(optimizer)), out / f"{kind.__name__}-{rank}.pt")


def gradients_used(optimizer) -> int:
    """Count the gradients that this rank's nodes have applied, dropped or are still holding."""
    scheduler = optimizer.host.scheduler
    if scheduler.method.family != "parameter server":
        worker = scheduler.nodes[optimizer.rank]
        return worker.samples // worker._samples_per_gradient
    servers = [node for node in scheduler.nodes.values() if node.is_server]
    if not issubclass(type(scheduler.method), GatheringSGD):
        return sum(node.versions[0] for node in servers)  # Each step applies one gradient.
    return sum(node.samples + len(node.state(Gathered).taken_at) for node in servers)


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3])
def test_job_resumed_twice_matches_an_uninterrupted_job(size: int, tmp_path: Path):
    assert_fine(run_ranks(interrupted, size, tmp_path))
    for kind in saved_by(size):
        name = kind.__name__
        loaded = [torch.load(tmp_path / f"{name}-{rank}.pt") for rank in range(size)]
        ends, used = zip(*loaded, strict=True)
        for other in ends[1:]:
            assert torch.equal(ends[0][-1], other[-1]), name
        if kind.synchronous:
            assert torch.equal(*ends[0]), f"{name}: not bitwise identical"
        else:
            assert sum(used) == size * STEPS, name


@pytest.fixture(autouse=True)
def alone(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("WORLD_SIZE", raising=False)


def test_mismatched_or_corrupt_state_dicts_are_rejected(tmp_path: Path):
    model, optimizer, scheduler = job(methods.AsyncSGD(), 0, 0)
    with optimizer:
        steps(model, optimizer, scheduler, 0, 0, 3)
        before = flat(model)
        saved = optimizer.state_dict()
        for changed, text in (
            (
                {"method": "ADPSGD"},
                "saved with method ADPSGD, but this process has method AsyncSGD",
            ),
            ({"rank": 3}, "corrupt: missing node 3"),
            ({"shard": 1}, "saved with shard 1, but this process has shard 0"),
            ({"optimizer": "SGD"}, "saved with optimizer SGD, but this process has optimizer Adam"),
            ({"offbeat": 99}, "unsupported state dict format version 99; expected 3"),
            ({"param_groups": []}, "has 0 parameter groups, but the optimizer has 1"),
            ({"nodes": {}}, "it has nodes [], but this rank has [0, 1]"),
            (
                {"nodes": dict.fromkeys(saved["nodes"], torch.zeros(7, dtype=torch.uint8))},
                "corrupt: invalid encoded data",
            ),
        ):
            elsewhere = [group | {"lr": 9.0} for group in saved["param_groups"]]
            with pytest.raises(ValueError, match=re.escape(text)):
                optimizer.load_state_dict(saved | {"param_groups": elsewhere} | changed)
        for name in saved.keys() - {"offbeat", "state"}:
            lacking = {key: value for key, value in saved.items() if key != name}
            with pytest.raises(ValueError, match=f"the state dict is corrupt: missing {name}"):
                optimizer.load_state_dict(lacking)
        assert optimizer.param_groups[0]["lr"] == saved["param_groups"][0]["lr"]
        with pytest.raises(ValueError, match="without the keys state and param_groups"):
            optimizer.load_state_dict(model.state_dict())
        steps(model, optimizer, scheduler, 0, 3, 4)
        assert not torch.equal(flat(model), before), "none of this has ended the job"
    other = nn.Linear(3, 1)
    optimizer = distribute(other, torch.optim.Adam(other.parameters()), method=methods.AsyncSGD())
    with optimizer, pytest.raises(RunError, match="the models differ: parameter"):
        optimizer.load_state_dict(saved)


def out_of_step(out: Path, kind: type[Method]) -> None:
    rank, _ = rank_and_size()
    model, optimizer, scheduler = job(kind(), rank, 0)
    with optimizer:
        early = optimizer.state_dict()
        steps(model, optimizer, scheduler, rank, 0, 3)
        late = optimizer.state_dict()
        own, other = (3, 0) if rank == 0 else (0, 3)
        first = 1 if rank == 0 else 0  # The first rank whose checkpoint differs from this one's.
        said = f"rank {rank} saved after {own} steps and rank {first} after {other};"
        with pytest.raises(ValueError, match=said):
            optimizer.load_state_dict(late if rank == 0 else early)
        # The job survives the error, and can load parts of the same checkpoint.
        optimizer.load_state_dict(late)
        steps(model, optimizer, scheduler, rank, 0, 1)
        (out / f"stepped-{rank}").touch()
        if rank == 1:
            wait_until(lambda: len(list(out.glob("stepped-*"))) == 3)
            os._exit(0)
        channel = optimizer._trainer.channel
        channel.wait(lambda: 1 not in channel.others or None, "rank 1 to exit")
        with pytest.raises(RunError, match=r"rank . (has )?disconnected"):
            optimizer.state_dict(exact=True)
        assert "parameters" in optimizer.state_dict()
        raise SystemExit(0)


@pytest.mark.parametrize("kind", [methods.AllReduceSGD, methods.ADPSGD])
def test_mixed_checkpoints_and_exact_saves_with_a_missing_rank_are_rejected(
    kind: type[Method], tmp_path: Path
):
    assert_fine(run_ranks(out_of_step, 3, tmp_path, kind))


@pytest.mark.parametrize("copied", [copy.deepcopy, copy.copy, pickle.dumps])
def test_distributed_optimizer_cannot_be_copied_or_pickled(copied: Callable[[object], object]):
    model, optimizer, scheduler = job(SGD(), 0, 0)
    with optimizer:
        with pytest.raises(TypeError, match="cannot be copied or pickled; save its state_dict"):
            copied(optimizer)
        steps(model, optimizer, scheduler, 0, 0, 1)


def test_state_dict_is_a_copy_and_a_job_recorded_for_replay_cannot_load_one(tmp_path: Path):
    model, optimizer, scheduler = job(SGD(), 0, 0)
    with optimizer:
        steps(model, optimizer, scheduler, 0, 0, 3)
        saved = optimizer.state_dict()
        kept = copy.deepcopy(saved)
        steps(model, optimizer, scheduler, 0, 3, 6)
        assert torch.equal(saved["nodes"][0], kept["nodes"][0])
        assert saved["param_groups"][0]["lr"] == kept["param_groups"][0]["lr"]
    recorded = distribute(
        model, torch.optim.SGD(model.parameters(), lr=0.1), method=SGD(), record=tmp_path
    )
    with recorded, pytest.raises(ValueError, match="a recorded job cannot be resumed"):
        recorded.load_state_dict(saved)


class Jittered(SGD):
    """Draws random numbers before every third gradient and after every second one."""

    async def step(self, node: Node) -> None:
        scale = node.rng.random() + node.rng.random() if node.round % 3 == 0 else 1.0
        gradient = await node.gradient()
        node.apply(gradient, lr_scale=scale if node.round % 2 else scale * node.rng.random())


@pytest.mark.parametrize("saved_after", range(1, 7))
def test_resume_repeats_random_draws_made_before_the_gradient_request(saved_after: int):
    model, optimizer, scheduler = job(Jittered(), 0, 0)
    with optimizer:
        steps(model, optimizer, scheduler, 0, 0, saved_after)
        saved = optimizer.state_dict()
        rates = scheduler.state_dict()
        steps(model, optimizer, scheduler, 0, saved_after, 9)
    uninterrupted = flat(model)
    model, optimizer, scheduler = job(Jittered(), 0, 1)
    with optimizer:
        steps(model, optimizer, scheduler, 0, 0, 2)
        optimizer.load_state_dict(saved)
        scheduler.load_state_dict(rates)
        steps(model, optimizer, scheduler, 0, saved_after, 9)
    assert torch.equal(flat(model), uninterrupted)


@message
class Note:
    number: int


class Talkative(SGD):
    """Receives a message from another worker, or from itself, before it requests its gradient."""

    messages = (Note,)

    async def step(self, node: Node) -> None:
        # Two workers wait for each other. A single worker receives its own message at once.
        if node.rank == 0:
            node.send(node.workers[-1], Note(node.round))
        await node.recv(Note)
        if node.rank != 0:
            node.send(0, Note(node.round))
        node.apply(await node.gradient())


def talk(out: Path) -> None:
    rank, _ = rank_and_size()
    model, optimizer, scheduler = job(Talkative(), rank, 0)
    with optimizer:
        steps(model, optimizer, scheduler, rank, 0, 3)
        optimizer.state_dict()


REFUSED = "this method does not support state_dict(): it receives messages"


def test_method_that_receives_before_its_gradient_cannot_be_saved(tmp_path: Path):
    ended = run_ranks(talk, 2, tmp_path)
    assert [one.returncode for one in ended] == [1, 1]
    assert any(REFUSED in one.output for one in ended)
    with pytest.raises(RunError, match=re.escape(REFUSED)):
        talk(tmp_path)
