"""Downpour: its pseudocode, its identity with asynchronous SGD, Adagrad and the warm start."""

import functools

import pytest
import torch

from offbeat.cluster import Cluster, Constant, Fault
from offbeat.methods import AsyncSGD, Downpour
from offbeat.simulator.simulation import Simulation
from offbeat.testing import simulated
from tests.support.experiments import small_experiment
from tests.support.theory import by_hand, close


def quick(n, **settings):
    """Return a cluster with distinct speeds and fast messages, so pushes follow gradient order."""
    return Cluster(
        workers=n, compute=Constant(seconds=0.01), latency=1e-7, bandwidth=float("inf"),
        slow={rank: 1.0 + 0.37 * rank for rank in range(n)}, **settings,
    )  # fmt: skip


@pytest.mark.parametrize("servers", [1, 2])
def test_fetching_and_pushing_every_step_equals_asynchronous_sgd(servers):
    cluster = Cluster(workers=4, latency=1e-3, bandwidth=float("inf"))
    downpour, plain = (
        simulated(small_experiment(method, momentum=0.9, lr=0.02, cluster=cluster))
        for method in (
            Downpour(servers=servers, local_lr=0.0, fetch="wait"),
            AsyncSGD(servers=servers),
        )
    )
    assert torch.equal(downpour.vector, plain.vector)
    of_servers = downpour.trace.steps["node"] >= 4
    assert of_servers.all(), "a worker's own step is not one of the optimizer"
    assert downpour.staleness.tolist() == plain.staleness.tolist()


def pseudocode(experiment, ended, server_step):
    """Return the reference server parameters (d,), using `server_step(x, sum)` for each step."""
    method, n = experiment.method, experiment.cluster.workers
    gradient = by_hand(experiment)
    server = torch.zeros(8, dtype=torch.double)
    x, accrued, t = [server] * n, [torch.zeros_like(server)] * n, [0] * n
    fetched = [server] * n
    for row in ended[ended["end_ns"].argsort()]:
        i = int(row["node"])
        g = gradient(x[i], i, t[i])
        accrued[i] = accrued[i] + g
        if method.fetch == "overlap" and t[i] % method.fetch_every == 0:
            x[i] = fetched[i]  # Fetched when the gradient began, so the gradient used another x.
        x[i] = x[i] - method.local_lr * g
        t[i] += 1
        if t[i] % method.push_every == 0:
            server = server_step(server, accrued[i])
            accrued[i] = torch.zeros_like(server)
        if t[i] % method.fetch_every == 0:
            fetched[i] = server
            x[i] = server if method.fetch == "wait" else x[i]
    assert len(set(t)) == n
    return server


@pytest.mark.parametrize("fetch", ["overlap", "wait"])
@pytest.mark.parametrize(
    ("fetch_every", "push_every", "servers"),
    [(1, 1, 1), (1, 4, 2), (4, 1, 2), (3, 3, 1), (3, 5, 2)],
)
def test_downpour_matches_its_pseudocode(fetch_every, push_every, fetch, servers):
    method = Downpour(
        fetch_every=fetch_every, push_every=push_every, local_lr=0.03, fetch=fetch, servers=servers
    )
    experiment = small_experiment(method, workers=3, steps=16, lr=0.02, cluster=quick(3))
    run = simulated(experiment)
    expected = pseudocode(experiment, run.trace.gradients, lambda x, total: x - 0.02 * total)
    close(run.vector, expected)


@pytest.mark.parametrize("fetch_every", [1, 3])
def test_downpour_matches_its_pseudocode_when_a_fetch_is_slower_than_a_gradient(fetch_every):
    # With one worker, the fetched parameters do not depend on the timing.
    cluster = Cluster(workers=1, compute=Constant(seconds=0.01), latency=0.02)
    method = Downpour(fetch_every=fetch_every, push_every=2, local_lr=0.03)
    experiment = small_experiment(method, workers=1, steps=30, lr=0.02, cluster=cluster)
    run = simulated(experiment)
    expected = pseudocode(experiment, run.trace.gradients, lambda x, total: x - 0.02 * total)
    close(run.vector, expected)


def test_downpour_with_adagrad_matches_its_pseudocode_and_workers_have_no_optimizer():
    gamma, squares = 0.5, torch.zeros(8, dtype=torch.double)

    def adagrad(x, total):
        squares.add_(total**2)
        return x - gamma * total / (squares.sqrt() + 1e-10)

    experiment = small_experiment(
        Downpour(fetch_every=2, push_every=2, local_lr=0.03, fetch="wait"), workers=3, steps=30,
        cluster=quick(3), optimizer=functools.partial(torch.optim.Adagrad, lr=gamma),
    )  # fmt: skip
    simulation = Simulation(experiment)
    run = simulation.run()
    assert run.error is None
    close(run.vector, pseudocode(experiment, run.trace.gradients, adagrad))
    assert [node._optimizer is None for node in simulation.nodes] == [True] * 3 + [False]


def test_every_gradient_of_a_push_is_counted_with_its_own_staleness():
    method = Downpour(fetch_every=4, push_every=2, fetch="wait")
    run = simulated(small_experiment(method, workers=1, steps=16, cluster=quick(1)))
    # Versions 0 and 1 pass between the fetches: the last two gradients are one push late.
    assert run.staleness.tolist() == [0, 0, 1, 1] * 4


def test_an_overlapped_fetch_costs_no_time():
    cluster = Cluster(workers=2, compute=Constant(seconds=0.01), latency=4e-3)
    seconds = {
        fetch: simulated(
            small_experiment(Downpour(fetch=fetch), workers=2, steps=20, cluster=cluster)
        ).seconds
        for fetch in ("overlap", "wait")
    }
    # The first fetch always blocks.
    assert seconds["overlap"] == pytest.approx(20 * 0.01 + 0.008, abs=2e-3)
    assert seconds["wait"] == pytest.approx(20 * 0.018, abs=2e-3)


@pytest.mark.parametrize("crash", [False, True])
def test_only_one_worker_trains_during_the_warm_start(crash):
    # The first worker crashes after about twenty steps, and the next one continues alone.
    faults = (Fault(kind="crash", rank=0, at=0.2),) if crash else ()
    cluster = quick(3, faults=faults)
    run = Simulation(
        small_experiment(Downpour(warm_start=30), workers=3, steps=50, cluster=cluster)
    ).run()
    assert run.error is None
    ended = run.trace.gradients
    order = ended["node"][ended["end_ns"].argsort()].tolist()
    alone = order[:30]
    assert set(alone) == ({0, 1} if crash else {0})
    assert alone == sorted(alone)
    assert set(order[31:]) == ({1, 2} if crash else {0, 1, 2})
    # No worker pushes a gradient computed at the initial parameters after the warm start.
    assert run.staleness.max() < 10


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"fetch_every": 0}, "fetch_every is 0; it must be at least 1"),
        ({"push_every": 0}, "push_every is 0; it must be at least 1"),
        ({"warm_start": -1}, "warm_start is -1; it must be at least 0"),
        ({"local_lr": -0.1}, "local_lr is -0.1; it must not be negative"),
        ({"servers": 0}, "servers must be at least 1, got 0"),
    ],
)
def test_invalid_settings_are_rejected(settings, text):
    with pytest.raises(ValueError, match=text):
        small_experiment(Downpour(**settings), workers=4)
