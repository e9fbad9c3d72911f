"""A simulation's metrics describe its training, and nothing that happened beside or after it."""

import random
from dataclasses import replace
from functools import partial

import pytest
import torch

from offbeat import Budget, Cluster
from offbeat.cluster import Access, Constant, Fault, Lognormal
from offbeat.methods import ADPSGD, DPSGD, METHODS, AllReduceSGD, DiLoCo, RoundRobinSGD, SyncSGD
from offbeat.replicas.simulation import ReplicaSimulation
from offbeat.testing import simulated, small_experiment
from offbeat.testing.experiments import Quadratic

BATCH = Quadratic().batch_size
ALL_REDUCE = [method() for method in METHODS.values() if method.family == "all-reduce"]


def run(method, cluster, gradients=40, counts=None, **settings):
    settings.setdefault("budget", Budget(samples=gradients * BATCH, counts=counts))
    settings.setdefault("evaluate_every", 10**6)
    return simulated(small_experiment(method, cluster=cluster, **settings))


def cluster_at(scale, **settings):
    """Return a cluster with random compute times, whose times are all proportional to `scale`."""
    compute = Lognormal(seconds=0.01 * scale)
    return Cluster(
        workers=4, compute=compute, latency=1e-3 * scale, bandwidth=1e6 / scale, **settings
    )


def with_crash(cluster, at, rank=1):
    return replace(cluster, faults=(*cluster.faults, Fault(kind="crash", rank=rank, at=at)))


@pytest.mark.parametrize("name", METHODS)
def test_a_late_crash_the_unit_of_time_and_evaluations_leave_the_model_alone(name):
    draw, method = random.Random(name), METHODS[name]()
    train = partial(run, method, gradients=draw.randrange(36, 44), seed=draw.randrange(100))
    faults = ()
    if isinstance(method, RoundRobinSGD):  # Any fault changes who computes its last round.
        faults = (Fault(kind="slow", rank=0, at=0, factor=1),)
    calm = train(cluster_at(1, faults=faults))
    slower = train(cluster_at(2, faults=faults), evaluate_every=13 * BATCH)
    assert torch.equal(slower.vector, calm.vector)
    # This is while the last messages are in flight.
    crashed = train(with_crash(cluster_at(1, faults=faults), calm.seconds + 1e-6))
    assert torch.equal(crashed.vector, calm.vector)
    (note,) = set(crashed.notes) - set(calm.notes)
    assert "did not affect training" in note


@pytest.mark.parametrize(
    ("method", "counts"),
    [
        (SyncSGD(), None),
        (ADPSGD(), "begun"),
        (AllReduceSGD(min_workers=2), None),
        (DiLoCo(local_steps=5, min_workers=2), None),
    ],
    ids=repr,
)
def test_a_late_crash_is_not_applied_if_an_earlier_one_left_some_budget(method, counts):
    cluster = with_crash(cluster_at(1), 0.025, rank=3)
    calm = run(method, cluster, counts=counts)
    crashed = run(method, with_crash(cluster, calm.seconds + 1e-6), counts=counts)
    assert crashed.metrics[-1].samples < 40 * BATCH
    assert torch.equal(crashed.vector, calm.vector)
    assert crashed.trace.faults["node"].tolist() == [3]


def test_a_join_is_applied_while_the_last_step_waits_for_it():
    faults = (Fault(kind="crash", rank=1, at=0.005), Fault(kind="join", rank=1, at=1))
    result = run(AllReduceSGD(min_workers=2), Cluster(workers=2, faults=faults), gradients=2)
    assert result.trace.faults["at_ns"].tolist() == [5 * 10**6, 10**9]
    assert result.metrics[-1].steps > 0


@pytest.mark.parametrize(("at", "is_applied"), [(0.035, True), (0.045, False)])
def test_under_a_time_limit_the_note_says_whether_a_fault_was_applied(at, is_applied):
    cluster = with_crash(Cluster(workers=4, compute=Constant(seconds=0.01)), at)
    result = run(DPSGD(), cluster, budget=Budget(seconds=0.038))
    assert result.seconds < at
    assert any("departed" in note for note in result.notes) == is_applied
    assert any("did not affect" in note for note in result.notes) != is_applied


def fast_and_slow():
    """Return two clusters. In the first, a gradient can overtake the end of an all-reduce."""
    access = {0: Access(up="100kbit/s", down="100kbit/s")}
    return [Cluster(workers=4, compute=Lognormal(seconds=s), access=access) for s in (1e-5, 1.0)]


def losses(result):
    return {row.samples: row.loss for row in result.metrics}


@pytest.mark.parametrize("method", ALL_REDUCE, ids=repr)
def test_the_curve_of_all_reduce_does_not_depend_on_the_clock(method):
    def spread(state):
        return {"workers": len(state.workers), "spread": torch.stack(state.workers).std(0).max()}

    fast, slow = (
        run(method, cluster, 16, evaluate_every=BATCH, momentum=0.9, track=[spread])
        for cluster in fast_and_slow()
    )
    assert losses(fast) == pytest.approx(losses(slow), rel=1e-5)
    assert {row["workers"] for row in fast.metrics} == {4}
    assert max(max(row.consensus, row["spread"]) for row in fast.metrics) < 1e-6


def test_all_reduce_stops_at_a_loss_with_the_same_model_on_any_clock():
    target = run(AllReduceSGD(), Cluster(workers=4)).metrics[-1].train_loss
    budget = Budget(samples=400 * BATCH, train_loss=1.05 * target)
    fast, slow = (run(AllReduceSGD(), cluster, budget=budget) for cluster in fast_and_slow())
    assert fast.stop == slow.stop == "train_loss"
    assert losses(fast) == pytest.approx(losses(slow), rel=1e-5)
    torch.testing.assert_close(fast.vector, slow.vector)


def test_replicas_of_all_reduce_are_not_evaluated_within_a_step():
    fast, slow = fast_and_slow()
    make = partial(small_experiment, AllReduceSGD(), steps=4, evaluate_every=BATCH)
    replicas = ReplicaSimulation([make(cluster=fast, lr=lr) for lr in (0.05, 0.1)]).run_all()
    alone = simulated(make(cluster=slow, lr=0.1))
    assert losses(replicas[1]) == pytest.approx(losses(alone), rel=1e-5)


@pytest.mark.parametrize("budget", [Budget(samples=40 * BATCH), Budget(seconds=0.1)])
def test_the_curve_of_nonblocking_gossip_ends_with_its_run(budget):
    cluster = Cluster(workers=4, access={0: Access(up="1kbit/s", down="1kbit/s")})
    result = run(ADPSGD(blocking=False), cluster, budget=budget)
    assert result.metrics[-1].seconds == result.seconds
    assert result.trace.messages["end_ns"].max() / 1e9 > 2 * result.seconds
