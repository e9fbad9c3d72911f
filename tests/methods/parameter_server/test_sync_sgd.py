"""The synchronous parameter server: equivalence to all-reduce, and which workers it waits for."""

from collections import Counter

import pytest
import torch

from offbeat.cluster import Cluster, Constant, Fault
from offbeat.experiments.experiment import Budget
from offbeat.methods import AllReduceSGD, SyncSGD
from offbeat.schedule import Cosine
from offbeat.simulator.simulation import Simulation
from offbeat.testing import Quadratic, simulated
from tests.support.experiments import small_experiment

EQUAL = Constant(seconds=0.01)


def ended(method, workers, **settings):
    simulation = Simulation(small_experiment(method, workers=workers, **settings))
    run = simulation.run()
    assert run.error is None
    return simulation, run


@pytest.mark.parametrize("returns", ["parameters", "gradient"])
@pytest.mark.parametrize("workers", [1, 2, 3, 5])
def test_one_server_is_bitwise_identical_to_all_reduce(workers, returns):
    samples = 20 * workers * Quadratic().batch_size
    settings = {
        "steps": 20,
        "momentum": 0.9,
        "schedule": Cosine(total=samples, warmup=samples // 5),
    }
    expected, _ = ended(AllReduceSGD(), workers, **settings)
    simulation, run = ended(SyncSGD(returns=returns), workers, **settings)
    for node in simulation.nodes:
        if returns == "parameters" or not node.is_server:
            assert torch.equal(node.parameters, expected.nodes[0].parameters)
    assert run.staleness.max() == 0
    assert torch.allclose(run.vector, simulation.nodes[0].parameters, rtol=1e-15)


@pytest.mark.parametrize("returns", ["parameters", "gradient"])
def test_sharding_over_servers_changes_only_the_rounding(returns):
    one, several = (
        simulated(small_experiment(SyncSGD(returns=returns, servers=n), workers=3, momentum=0.9))
        for n in (1, 4)
    )
    torch.testing.assert_close(one.vector, several.vector, rtol=0, atol=1e-12)


def test_a_server_that_returns_gradients_keeps_its_initial_parameters():
    simulation, run = ended(SyncSGD(returns="gradient"), 3)
    assert simulation.nodes[3].parameters.abs().max() == 0
    assert simulation.nodes[3].version == 0
    assert run.vector.abs().max() > 0.1


def contributions(run, server):
    """Return the number of gradients averaged in each of the server's steps."""
    steps = run.trace.steps
    return Counter(steps["version"][steps["node"] == server].tolist())


def run_with(faults, workers=3, **settings):
    cluster = Cluster(
        workers=workers, compute=EQUAL, latency=1e-4, bandwidth=float("inf"), faults=faults,
        **settings,
    )  # fmt: skip
    return simulated(
        small_experiment(SyncSGD(), workers=workers, cluster=cluster, budget=Budget(seconds=0.3))
    )


def test_the_server_continues_with_the_remaining_workers():
    run = run_with((Fault(kind="crash", rank=1, at=0.1), Fault(kind="leave", rank=0, at=0.2)))
    counts = contributions(run, 3)
    assert sorted(set(counts.values())) == [1, 2, 3]
    assert [counts[k] for k in sorted(counts)] == sorted(counts.values(), reverse=True)
    assert run.staleness.max() == 0
    assert run.seconds == pytest.approx(0.3, abs=0.02)


def test_a_gradient_sent_before_a_crash_counts_in_the_current_round():
    # Worker 2 has sent its gradient at 10 ms; the server waits for worker 0 until 40 ms.
    run = run_with((Fault(kind="crash", rank=2, at=0.02),), slow={0: 4.0})
    counts = contributions(run, 3)
    assert counts[0] == 3
    assert set(counts.values()) == {2, 3}
    assert counts[1] == 2
    assert run.staleness.max() == 0


@pytest.mark.parametrize("rank", [0, 2])
def test_a_late_worker_is_waited_for_from_its_first_round_on(rank):
    run = run_with((Fault(kind="join", rank=rank, at=0.105),))
    counts = contributions(run, 3)
    assert [counts[k] for k in sorted(counts)] == sorted(counts.values())
    assert set(counts.values()) == {2, 3}
    assert run.staleness.max() <= 1


def test_a_server_left_alone_waits_for_a_late_worker():
    crash, join = Fault(kind="crash", rank=0, at=0.1), Fault(kind="join", rank=1, at=0.2)
    run = run_with((crash, join), workers=2)
    ends = run.trace.gradients["end_ns"] / 1e9
    assert ((ends > 0.11) & (ends < 0.2)).sum() == 0
    assert (ends > 0.21).sum() > 5


def test_a_server_that_returns_gradients_tolerates_neither_crashes_nor_late_joins():
    method = SyncSGD(returns="gradient")
    assert not method.survives_loss
    assert SyncSGD().survives_loss
    cluster = Cluster(workers=3, faults=(Fault(kind="crash", rank=1, at=0.1),))
    run = Simulation(small_experiment(method, workers=3, cluster=cluster)).run()
    assert run.error == (
        "SyncSGD on node 3 (server) cannot continue: worker 1 is gone, and SyncSGD "
        "does not tolerate node failure"
    )
    cluster = Cluster(workers=3, faults=(Fault(kind="join", rank=1, at=0.1),))
    with pytest.raises(ValueError, match="SyncSGD does not support late joins"):
        small_experiment(method, workers=3, cluster=cluster)
