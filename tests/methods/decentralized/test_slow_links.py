"""Gossip on slow links: AD-PSGD without blocking, and push-sum with local steps."""

import math
from dataclasses import replace

import pytest
import torch

from offbeat.cluster import Access, Cluster, Constant, Fault
from offbeat.experiments.experiment import Budget
from offbeat.experiments.serialization import to_config
from offbeat.methods import ADPSGD, DPSGD, AsyncSGD, LocalSGD, StochasticGradientPush, SyncSGD
from offbeat.methods.ad_psgd import Offers
from offbeat.simulator.simulation import Simulation
from offbeat.testing import check_resume, simulated, small_experiment
from offbeat.topology import Complete, OnePeerExponential
from offbeat.util.labels import label
from tests.support.real_runs import assert_replays, experiment
from tests.support.runtime import run_processes

NON_BLOCKING = ADPSGD(blocking=False)
LOCAL_PUSH = StochasticGradientPush(overlap=3, send_every=3)
STEP = Constant(seconds=0.01)
STARTS = torch.randn(8, 8, generator=torch.Generator().manual_seed(1), dtype=torch.double)


def gradients_with_slow_link(method, rank):
    """Count the gradients of eight workers in the time of 30 steps."""
    cluster = Cluster(workers=8, compute=STEP, access={rank: Access(up=2e3, down=2e3)})
    budget = Budget(seconds=0.305)
    run = simulated(small_experiment(method, cluster=cluster, budget=budget, evaluate_every=10_000))
    return len(run.trace.gradients)


@pytest.mark.parametrize(
    "method", [AsyncSGD(), SyncSGD(), DPSGD(), StochasticGradientPush(), NON_BLOCKING], ids=label
)
def test_throughput_hardly_depends_on_which_rank_has_the_slow_link(method):
    counts = [gradients_with_slow_link(method, rank) for rank in (0, 3)]
    assert max(counts) <= 1.1 * min(counts)
    assert (min(counts) == 8 * 30) == (method is NON_BLOCKING), "only this method never waits"


def gossiped(method, workers, steps, **cluster):
    """Return the nodes after averaging different starts in lockstep, without learning."""
    cluster = Cluster(workers=workers, compute=STEP, **cluster)
    planned = small_experiment(method, workers=workers, steps=steps, lr=0.0, cluster=cluster)
    simulation = Simulation(planned, initial=lambda rank: STARTS[rank])
    assert simulation.run().error is None
    return simulation.nodes


def assert_at_mean(nodes):
    for node in nodes:
        torch.testing.assert_close(node.parameters, STARTS[: len(nodes)].mean(dim=0))


def test_two_simultaneous_offers_give_the_exact_mean():
    assert_at_mean(gossiped(NON_BLOCKING, 2, steps=1))


def test_offers_that_form_cycles_reach_the_mean_over_all_hops():
    # An exchange takes three steps, which is also the period of the topology.
    method = replace(NON_BLOCKING, topology=OnePeerExponential())
    assert_at_mean(gossiped(method, 8, steps=15, latency=0.013))


@pytest.mark.parametrize("rejoins_at", [None, 0.002, 0.1])
def test_a_worker_makes_new_offers_after_losing_the_neighbor_it_awaits(rejoins_at):
    faults = [Fault(kind="crash", rank=1, at=0.001)]
    if rejoins_at:
        faults.append(Fault(kind="join", rank=1, at=rejoins_at))
    method = replace(NON_BLOCKING, topology=OnePeerExponential())
    nodes = gossiped(method, 4, steps=25, latency=0.013, faults=tuple(faults))
    assert min(node.state(Offers).count for node in nodes) > 3


def test_push_sum_with_local_steps_is_local_sgd_on_a_complete_graph():
    methods = StochasticGradientPush(topology=Complete(), send_every=4), LocalSGD(local_steps=4)
    runs = [simulated(small_experiment(method, steps=10, momentum=0.5)) for method in methods]
    torch.testing.assert_close(runs[0].vector, runs[1].vector, rtol=0, atol=1e-12)


def test_three_sends_on_the_exponential_graph_average_eight_workers():
    assert_at_mean(gossiped(StochasticGradientPush(send_every=3), 8, steps=9))


@pytest.mark.slow
@pytest.mark.parametrize("method", [NON_BLOCKING, LOCAL_PUSH], ids=label)
def test_simulations_resume_and_real_runs_replay(method, tmp_path):
    check_resume(method)
    run = run_processes(experiment(method), tmp_path)
    assert run.error is None
    assert run.metrics[-1].loss < run.metrics[0].loss
    assert_replays(run, tmp_path)


def test_default_settings_are_saved_as_in_earlier_releases():
    assert set(to_config(ADPSGD())["init_args"]) == {"topology"}
    assert set(to_config(StochasticGradientPush())["init_args"]) == {"topology", "overlap"}


def test_invalid_settings_are_refused():
    for value in (0, 2.5, math.inf):
        with pytest.raises(ValueError, match=f"send_every is {value}; .* integer"):
            small_experiment(StochasticGradientPush(send_every=value))
    with pytest.raises(ValueError, match="blocking is the text 'no'; pass True or False"):
        small_experiment(ADPSGD(blocking="no"))
