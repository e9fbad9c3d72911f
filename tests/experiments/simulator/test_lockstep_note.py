"""A method whose workers keep in step is told to declare `synchronous`."""

from dataclasses import dataclass

import pytest
import torch

import offbeat
from offbeat.experiments.simulator.lockstep_note import declares_pace
from offbeat.experiments.simulator.simulation import Simulation
from offbeat.methods import DPSGD, METHODS, LocalSGD
from offbeat.testing import check_method, checks
from tests.support.experiments import small_experiment

NOTE = "does not declare `synchronous`"


@dataclass(frozen=True, kw_only=True)
class Local(offbeat.Method):
    local_steps: int = 2
    members: int | None = None

    async def step(self, node):
        node.apply(await node.gradient())
        group = node.workers[: self.members]
        if (node.round + 1) % self.local_steps == 0 and node.rank in group:
            node.load(await node.all_reduce(node.parameters, group))


@dataclass(frozen=True, kw_only=True)
class Timed(offbeat.Method):
    async def step(self, node):
        until = node.now + 0.05
        while node.now < until:
            node.apply(await node.gradient())
        node.load(await node.all_reduce(node.parameters))


def declaring(base, **declarations):
    return dataclass(frozen=True, kw_only=True)(type("Declared", (base,), declarations))()


def simulate(method, workers=4, steps=12, **cluster):
    cluster = offbeat.Cluster(workers=workers, slow={0: 3.0}, **cluster)
    run = Simulation(small_experiment(method, workers=workers, steps=steps, cluster=cluster)).run()
    assert run.error is None
    return run


def count_notes(run):
    return sum(NOTE in note for note in run.notes)


@pytest.mark.parametrize("cluster", [{}, {"collectives": "messages"}, {"backward": 0.5}], ids=str)
def test_equal_counts_at_each_all_reduce_get_one_note_that_changes_nothing(cluster):
    run, declared = simulate(Local(), **cluster), declaring(Local, synchronous=False)
    assert count_notes(run) == 1
    assert torch.equal(run.vector, simulate(declared, **cluster).vector)


def test_following_the_note_gives_the_built_in_method():
    own = simulate(declaring(Local, synchronous=True), steps=13)
    torch.testing.assert_close(own.vector, simulate(LocalSGD(local_steps=2), steps=13).vector)


@pytest.mark.parametrize(
    ("method", "workers"),
    [
        (declaring(Local, synchronous=True), 4),
        (declaring(Local, synchronous=False), 4),
        (declaring(Local, keeps_pace=True), 4),
        (Local(), 1),
        (Local(local_steps=8), 4),  # One all-reduce.
        (Local(members=2), 4),
        (Timed(), 4),
    ],
    ids=str,
)
def test_other_runs_get_none(method, workers):
    assert count_notes(simulate(method, workers)) == 0


@dataclass(frozen=True, kw_only=True)
class Gossip(offbeat.Method):
    topology: offbeat.topology.Topology = offbeat.topology.Ring()
    messages = DPSGD.messages
    step = DPSGD.step


@offbeat.message
class Vector:
    values: torch.Tensor


@dataclass(frozen=True, kw_only=True)
class Server(offbeat.ServerMethod):
    messages = (Vector,)

    async def step(self, node):
        node.send(node.server, Vector((await node.gradient()).vector))
        _, reply = await node.recv(Vector)
        node.load(reply.values)

    async def serve(self, node):
        parts = [(await node.recv(Vector, source=rank))[1].values for rank in node.workers]
        node.apply(torch.stack(parts).mean(0), taken_at=node.version)
        for rank in node.workers:
            node.send(rank, Vector(node.parameters))


@pytest.mark.parametrize("method", [Local(local_steps=1), Gossip(), Server()], ids=str)
def test_gossip_and_servers_keep_in_step_beside_a_slow_worker(method):
    assert checks._keeps_in_step(method, workers=4)


@pytest.mark.slow
def test_check_method_prints_the_note_and_passes(capsys):
    check_method(Gossip())
    assert capsys.readouterr().err.count(NOTE) == 1
    check_method(declaring(Gossip, synchronous=True))
    assert NOTE not in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("method", [cls() for cls in METHODS.values()], ids=METHODS)
def test_no_built_in_method_gets_it(method):
    if not declares_pace(method):
        assert count_notes(simulate(method)) == 0
        assert not checks._keeps_in_step(method, workers=4)
