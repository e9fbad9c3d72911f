"""Minibatches assigned by the server are each computed once, despite slow or departed workers."""

from dataclasses import dataclass

import pytest
import torch
from torch import nn

from offbeat.cluster import Cluster, Fault
from offbeat.experiments.experiment import Budget
from offbeat.methods import AllReduceSGD, DispatchedAsyncSGD
from offbeat.methods.dispatched_async_sgd import Dispatch
from offbeat.problems import IID, Batches, shard
from offbeat.simulator.simulation import Simulation
from offbeat.testing import Quadratic, small_experiment
from offbeat.util.errors import RunError
from tests.support.runtime import distribute

PER_EPOCH = 16  # 64 samples in minibatches of 4


def computed(cluster, method=None, **settings):
    """Return each finished gradient's worker and minibatch, in order, and the simulation."""
    experiment = small_experiment(
        method or DispatchedAsyncSGD(), workers=cluster.workers, cluster=cluster, **settings
    )
    simulation = Simulation(experiment)
    done, finish = [], simulation._computed

    def noting(asked):
        task, request, *_ = asked
        if task.waiting is request and simulation.stop is None:
            done.append((task.node.rank, tuple(request.batch.tolist())))
        finish(asked)

    simulation._computed = noting
    run = simulation.run()
    assert run.error is None
    return done, simulation


def common_order(count, seed=0):
    """Return the first `count` minibatches that a single worker would see."""
    batches = Batches(shard(IID(), torch.zeros(64), 1, seed)[0], 4, seed, 0)
    return [tuple(batches.indices(k).tolist()) for k in range(count)]


@pytest.mark.parametrize("servers", [1, 2])
def test_each_minibatch_is_computed_once_regardless_of_worker_speeds(servers):
    cluster = Cluster(workers=4, slow={0: 7.0})
    done, _ = computed(cluster, DispatchedAsyncSGD(servers=servers), steps=3 * PER_EPOCH, seed=5)
    ranks = [rank for rank, _ in done]
    batches = [batch for _, batch in done]
    assert len(done) == 4 * 3 * PER_EPOCH
    assert sorted(batches) == sorted(common_order(len(done), seed=5))
    assert ranks.count(0) < ranks.count(1) / 4
    # One epoch of the global order uses every sample exactly once.
    samples = [i for batch in common_order(PER_EPOCH, seed=5) for i in batch]
    assert sorted(samples) == list(range(64))


@pytest.mark.parametrize("kind", ["crash", "leave"])
def test_the_unfinished_minibatch_of_a_departed_worker_is_reassigned(kind):
    faults = (Fault(kind=kind, rank=1, at=0.055), Fault(kind="crash", rank=2, at=0.0551))
    cluster = Cluster(workers=4, slow={1: 3.0, 2: 3.0}, faults=faults)
    done, simulation = computed(cluster, budget=Budget(seconds=0.5))
    dispatch = simulation.nodes[-1].state(Dispatch)
    assert sorted(dispatch.out) == [0, 3]
    # Every minibatch was computed once, except the two in progress when time ran out.
    order = common_order(dispatch.following)
    computed_by_now = set(range(len(order))) - set(dispatch.out.values())
    assert sorted(batch for _, batch in done) == sorted(order[k] for k in computed_by_now)


def test_a_reclaimed_minibatch_is_reassigned_once_and_first():
    dispatch = Dispatch()
    assert [dispatch.hand_out(worker) for worker in (0, 1, 2)] == [0, 1, 2]
    dispatch.take_back(1)
    dispatch.take_back(1)
    assert dispatch.returned == [1]
    assert [dispatch.hand_out(worker) for worker in (1, 3)] == [1, 3]
    assert dispatch.out == {0: 0, 1: 1, 2: 2, 3: 3}


def test_every_node_computes_the_same_global_minibatch_order():
    simulation = Simulation(small_experiment(DispatchedAsyncSGD(), workers=3, seed=2))
    simulation.begin()
    for number, expected in enumerate(common_order(2 * PER_EPOCH + 1, seed=2)):
        for node in simulation.nodes:
            assert tuple(node.minibatch(number).tolist()) == expected
    simulation.scheduler.close()


# The user's own loop


def in_a_loop(method, monkeypatch):
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    model = nn.Linear(4, 1)
    return distribute(model, torch.optim.SGD(model.parameters(), lr=0.1), method=method)


@pytest.mark.linux
def test_distribute_rejects_dispatched_async_sgd(monkeypatch):
    text = "^DispatchedAsyncSGD chooses the samples for each gradient, but with distribute"
    with pytest.raises(ValueError, match=text):
        in_a_loop(DispatchedAsyncSGD(), monkeypatch)


@dataclass(frozen=True, kw_only=True)
class Undeclared(AllReduceSGD):
    """Chooses samples without saying so."""

    async def step(self, node):
        await node.gradient(batch=torch.arange(2))


@pytest.mark.linux
def test_choosing_samples_under_distribute_is_an_error(monkeypatch):
    with pytest.raises(RunError, match="a method cannot choose samples under distribute"):
        in_a_loop(Undeclared(), monkeypatch)


def test_the_per_epoch_test_constant_is_the_batch_count_of_the_quadratic_problem():
    assert Quadratic().samples == PER_EPOCH * Quadratic().batch_size
