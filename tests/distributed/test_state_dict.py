"""state_dict and load_state_dict in the user's loop: a job that goes on as if never interrupted."""

from __future__ import annotations

import copy
import os
import pickle
import re
import time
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
from tests.support.loop_job import flat
from tests.support.loop_methods import IN_LOOPS, model_of
from tests.support.loop_ranks import assert_fine, rank_and_size, run_ranks
from tests.support.runtime import distribute

STEPS = 20
SAVED_AT = (7, 10)
"""In the middle of periods, with DiLoCo's fragments on their way; right after a change of rate."""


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
    """Every second method by two ranks, the others by three."""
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
                    # What was done before is forgotten, whatever it was.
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
    """By the nodes of a rank, be it servers or workers who make steps: in one, dropped, or kept."""
    scheduler = optimizer.host.scheduler
    if scheduler.method.family != "parameter server":
        worker = scheduler.nodes[optimizer.rank]
        return worker.samples // worker._samples_per_gradient
    servers = [node for node in scheduler.nodes.values() if node.is_server]
    if not issubclass(type(scheduler.method), GatheringSGD):
        return sum(node.versions[0] for node in servers)  # A step is of one gradient.
    return sum(node.samples + len(node.state(Gathered).taken_at) for node in servers)


@pytest.mark.parametrize("size", [2, 3])
def test_a_job_that_is_saved_and_resumed_twice_goes_on(size: int, tmp_path: Path):
    assert_fine(run_ranks(interrupted, size, tmp_path))
    for kind in saved_by(size):
        name = kind.__name__
        loaded = [torch.load(tmp_path / f"{name}-{rank}.pt") for rank in range(size)]
        ends, used = zip(*loaded, strict=True)
        for other in ends[1:]:
            assert torch.equal(ends[0][-1], other[-1]), name
        if kind.synchronous:
            assert torch.equal(*ends[0]), f"{name}: not to the bit what it was"
        else:
            assert sum(used) == size * STEPS, name


@pytest.fixture(autouse=True)
def alone(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("WORLD_SIZE", raising=False)


def test_states_that_do_not_fit_are_refused(tmp_path: Path):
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
        first = 1 if rank == 0 else 0  # That differs.
        said = f"rank {rank} saved after {own} steps and rank {first} after {other};"
        with pytest.raises(ValueError, match=said):
            optimizer.load_state_dict(late if rank == 0 else early)
        # The job goes on, and from parts that belong together.
        optimizer.load_state_dict(late)
        steps(model, optimizer, scheduler, rank, 0, 1)
        if rank == 1:
            time.sleep(0.3)
            os._exit(0)
        channel = optimizer._trainer.channel
        channel.wait(lambda: 1 not in channel.others or None, "rank 1 to exit")
        with pytest.raises(RunError, match=r"rank . (has )?disconnected"):
            optimizer.state_dict(exact=True)
        assert "parameters" in optimizer.state_dict()
        raise SystemExit(0)


@pytest.mark.parametrize("kind", [methods.AllReduceSGD, methods.ADPSGD])
def test_parts_of_different_saves_or_of_too_few_ranks_are_refused(
    kind: type[Method], tmp_path: Path
):
    assert_fine(run_ranks(out_of_step, 3, tmp_path, kind))


@pytest.mark.parametrize("copied", [copy.deepcopy, copy.copy, pickle.dumps])
def test_a_rank_s_optimizer_is_no_thing_to_copy(copied: Callable[[object], object]):
    model, optimizer, scheduler = job(SGD(), 0, 0)
    with optimizer:
        with pytest.raises(TypeError, match="cannot be copied or pickled; save its state_dict"):
            copied(optimizer)
        steps(model, optimizer, scheduler, 0, 0, 1)


def test_a_state_is_a_copy_and_a_recorded_job_is_not_resumed(tmp_path: Path):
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
    """Draws, in every third round twice before it asks for its gradient, in every second after."""

    async def step(self, node: Node) -> None:
        scale = node.rng.random() + node.rng.random() if node.round % 3 == 0 else 1.0
        gradient = await node.gradient()
        node.apply(gradient, lr_scale=scale if node.round % 2 else scale * node.rng.random())


@pytest.mark.parametrize("saved_after", range(1, 7))
def test_what_was_drawn_before_a_gradient_is_drawn_again(saved_after: int):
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
    """Hears from another worker, or from itself, before it asks for its gradient."""

    messages = (Note,)

    async def step(self, node: Node) -> None:
        # Each waits for the other, and what it says to itself is here already.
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


def test_who_reads_before_its_gradient_cannot_be_saved(tmp_path: Path):
    ended = run_ranks(talk, 2, tmp_path)
    assert [one.returncode for one in ended] == [1, 1]
    assert any(REFUSED in one.output for one in ended)
    with pytest.raises(RunError, match=re.escape(REFUSED)):
        talk(tmp_path)
