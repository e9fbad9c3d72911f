"""HogWild++: what clusters exchange and when, and that it otherwise equals Hogwild!."""

import dataclasses

import numpy as np
import pytest

from offbeat.hogwild import (
    AccessTimes,
    GraphCut,
    MatrixCompletion,
    Samples,
    Settings,
    SparseLeastSquares,
    SparseSVM,
    circulant,
    linear_instance,
    simulate,
    train,
)
from offbeat.hogwild.hypergraph import Hypergraph
from offbeat.hogwild.kernels.compiling import compiled
from offbeat.hogwild.kernels.kinds import SQUARED
from offbeat.hogwild.kernels.loops import Rules, work
from offbeat.hogwild.kernels.ring import default_hold, exchange, exchange_weights, ring_of
from offbeat.hogwild.simulated import Interleaved
from offbeat.hogwild.training import new_shared_state, new_watch

pytestmark = pytest.mark.slow

exchange = compiled(exchange)
SMALL = SparseSVM(rows=600, features=3000, nonzeros=20)


def test_beta_and_lambda_satisfy_the_equations_of_the_paper():
    assert exchange_weights(1) == (1.0, 0.0)
    golden = (5**0.5 - 1) / 2
    assert exchange_weights(2) == pytest.approx((golden, 1 - golden))
    for clusters in (3, 4, 10, 100):
        beta, mixing = exchange_weights(clusters)
        assert beta + beta**clusters == pytest.approx(1)
        assert mixing == pytest.approx(1 - beta ** (clusters - 1))


def exchanged(x, snapshots, cluster):
    """Apply the paper's exchange formula to `x` and `snapshots` in place."""
    beta, mixing = exchange_weights(len(x))
    following = (cluster + 1) % len(x)
    change, there = x[cluster] - snapshots[cluster], x[following].copy()
    x[following] = there + beta * change
    x[cluster] = mixing * there + (1 - mixing) * x[cluster] + (beta + mixing - 1) * change
    snapshots[cluster] = x[cluster]


@pytest.mark.parametrize("problem", [SMALL, MatrixCompletion(rows=30, columns=30, entries=200)])
@pytest.mark.parametrize("clusters", [2, 3])
def test_an_exchange_matches_the_formula_of_the_paper(problem, clusters):
    costs = problem.build(np.float32).costs
    coordinates = len(problem.build(np.float32).start)
    rng = np.random.default_rng(0)
    ring = ring_of(rng.standard_normal((clusters, coordinates), np.float32), 10)
    ring.snapshots[:] = rng.standard_normal((clusters, coordinates))
    x, snapshots = ring.x.copy(), ring.snapshots.copy()
    for cluster in range(clusters):
        exchange(costs, ring, cluster)
        exchanged(x, snapshots, cluster)
        np.testing.assert_allclose(ring.x, x, rtol=1e-5, atol=1e-6)
        np.testing.assert_allclose(ring.snapshots, snapshots, rtol=1e-5, atol=1e-6)


def test_exchanged_graph_cut_replicas_stay_on_the_simplex():
    costs = GraphCut(rows=4, columns=4).build(np.float32).costs
    rng = np.random.default_rng(0)
    points = rng.dirichlet([0.1] * costs.ways, (3, 16)).reshape(3, -1)
    ring = ring_of(points.astype(np.float32), 10)
    ring.snapshots[:] = rng.dirichlet([0.1] * costs.ways, (3, 16)).reshape(3, -1)
    x, snapshots = ring.x.copy(), ring.snapshots.copy()
    exchange(costs, ring, 0)
    exchanged(x, snapshots, 0)
    points = ring.x.reshape(-1, costs.ways)
    np.testing.assert_allclose(points.sum(1), 1, rtol=1e-6)
    assert points.min() >= 0
    assert np.array_equal(ring.snapshots[0], ring.x[0])
    inside = (x.reshape(-1, costs.ways) > 0).all(1)
    # The projection does not move points that are already on the simplex.
    on_plane = inside & np.isclose(x.reshape(-1, costs.ways).sum(1), 1)
    assert on_plane.any()
    assert not inside.all()
    np.testing.assert_allclose(
        points[on_plane], x.reshape(-1, costs.ways)[on_plane], rtol=1e-5, atol=1e-6
    )


def instance_of(rows: int):
    """Least squares whose samples all touch three coordinates."""
    rng = np.random.default_rng(1)
    edges = circulant(rows, 20, np.array([0, 3, 7]))
    samples = Samples(
        hypergraph=edges, values=rng.standard_normal(3 * rows), labels=rng.standard_normal(rows)
    )
    return linear_instance(samples, loss=SQUARED, precision=np.float32)


def step_on(instance, x, edge, seen=None):
    """Step x with the edge's gradient at `seen`, or by default at x."""
    costs = instance.costs
    own = slice(costs.offsets[edge], costs.offsets[edge + 1])
    touched, values = costs.vertices[own], costs.values[own]
    score = values @ (x if seen is None else seen)[touched]
    x[touched] -= 0.1 * (score - costs.labels[edge]) * values


@pytest.mark.parametrize("hold", [1, 3])
@pytest.mark.parametrize("workers", [2, 3])
def test_simulated_clusters_match_the_pseudocode_of_the_paper(workers, hold):
    """All edges take equally long, and the workers finish their edges in turn."""
    instance = instance_of(20 * workers)
    order = np.random.default_rng(2).permutation(20 * workers)
    given = [order[k::workers] for k in range(workers)]
    slower = np.ones((workers, 20))
    slower[:, 0] += np.arange(workers) / workers
    settings = Settings(scheme="hogwild++", workers=workers, hold=hold)
    times = AccessTimes(compute=1.0, transfer=0, exchange=0, jitter=0)
    x = np.zeros((workers, 20), np.float32)
    simulated = Interleaved(instance, settings, times, x)
    expected, snapshots = np.zeros((workers, 20)), np.zeros((workers, 20))
    token, held, exchanges = 0, 0, 0
    for _ in range(2):
        simulated.epoch(0.1, given, slower.ravel())
        seen = [row.copy() for row in expected]
        for place in range(20):
            for worker in range(workers):
                step_on(instance, expected[worker], given[worker][place], seen[worker])
                if token == worker and held > 0:
                    held += 1
                    if held > hold:
                        token, held = (token + 1) % workers, 0
                elif token == worker:
                    exchanged(expected, snapshots, worker)
                    held, exchanges = 1, exchanges + 1
                if token == worker and held > 0 and place == 19:
                    token, held = (token + 1) % workers, 0
                seen[worker] = expected[worker].copy()
        for worker in range(workers):
            exchanged(expected, snapshots, worker)
    assert exchanges > 5
    np.testing.assert_allclose(x, expected, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("thread", [0, 1])
def test_a_thread_exchanges_while_it_holds_the_token_and_passes_it_on(thread):
    instance = instance_of(20)
    ring = ring_of(np.zeros((2, 20), np.float32), 5)
    ring.x[1 - thread] = 0.5
    x, snapshots = ring.x.copy(), ring.snapshots.copy()
    order = np.random.default_rng(3).permutation(20)
    rules = Rules(locked=0, atomic=False, delay_ns=0, most=3, chunk=4)

    def go(edges):
        work(
            instance.costs,
            edges,
            ring.x[thread],
            np.float32(0.1),
            rules,
            new_shared_state(20),
            new_watch(2),
            ring,
            thread,
        )

    # Without the token, the thread does not exchange.
    ring.token[0] = 1 - thread
    go(order)
    for edge in order:
        step_on(instance, x[thread], edge)
    np.testing.assert_allclose(ring.x, x, rtol=1e-5, atol=1e-6)
    # With the token, it exchanges after the first edge.
    ring.token[0] = thread
    go(order)
    for place, edge in enumerate(order):
        step_on(instance, x[thread], edge)
        if place == 0:
            exchanged(x, snapshots, thread)
    np.testing.assert_allclose(ring.x, x, rtol=1e-5, atol=1e-6)
    assert ring.token[0] == 1 - thread
    # A thread that still holds the token after its last edge passes it on.
    ring.token[0] = thread
    go(order[:2])
    assert ring.token[0] == 1 - thread


@pytest.mark.parametrize("hold", [1, 3])
def test_the_token_is_passed_on_after_hold_edges(hold):
    """The token doubles as the stop flag here, so passing it on ends the thread."""
    edges = Hypergraph(offsets=np.arange(21), vertices=np.arange(20, dtype=np.int32), count=20)
    samples = Samples(hypergraph=edges, values=np.ones(20), labels=np.ones(20))
    instance = linear_instance(samples, loss=SQUARED, precision=np.float32)
    ring = ring_of(np.zeros((2, 20), np.float32), hold)
    rules = Rules(locked=0, atomic=False, delay_ns=0, most=1, chunk=4)
    shared = new_shared_state(20)._replace(stop=ring.token)
    order, step = np.arange(20), np.float32(0.1)
    work(instance.costs, order, ring.x[0], step, rules, shared, new_watch(2), ring, 0)
    # One edge before the exchange, and `hold` edges after it.
    assert np.count_nonzero(ring.x[0]) == 1 + hold
    assert ring.token[0] == 1


def test_hogwild_plus_plus_with_one_cluster_equals_plain_hogwild():
    settings = Settings(workers=6, epochs=3)
    plain = simulate(SMALL, settings)
    one = simulate(SMALL, dataclasses.replace(settings, scheme="hogwild++", clusters=1))
    assert np.array_equal(plain.x, one.x)
    assert plain.seconds == one.seconds
    for name in ("updates", "collided", "lost"):
        found = getattr(one.collisions, name)
        assert np.array_equal(getattr(plain.collisions, name), found)


def test_workers_collide_only_within_their_cluster():
    settings = Settings(scheme="hogwild++", workers=8, epochs=2)
    whole = SparseSVM(rows=600, features=200, nonzeros=20)
    rates = {}
    for clusters in (1, 2, 8):
        met = simulate(whole, dataclasses.replace(settings, clusters=clusters)).collisions
        rates[clusters] = met.collision_rate
        assert met.updates.sum() == 2 * len(whole.instance().costs.vertices)
    assert rates[8] == 0
    assert 0.05 < rates[2] < rates[1]


def test_exchanges_add_to_the_simulated_time():
    settings = Settings(scheme="hogwild++", workers=2, epochs=1, hold=50)
    free = AccessTimes(transfer=0, exchange=0, jitter=0)
    seconds = [
        simulate(SMALL, settings, times).seconds
        for times in (free, dataclasses.replace(free, exchange=1e-9))
    ]
    # Over its 300 edges, each worker exchanges 3,000 coordinates three times, and once at the end.
    assert seconds[1] - seconds[0] == pytest.approx(5 * 3000e-9, rel=0.01)


def test_an_exchange_moves_both_replicas_into_the_exchanging_cache():
    own = Hypergraph(offsets=np.arange(0, 15, 3), vertices=np.arange(12, dtype=np.int32), count=12)
    samples = Samples(hypergraph=own, values=np.ones(12), labels=np.ones(4))
    instance = linear_instance(samples, loss=SQUARED, precision=np.float32)
    times = AccessTimes(
        read=1.0, compute=1.0, load=1.0, store=1.0, transfer=100.0, exchange=0, jitter=0
    )
    settings = Settings(scheme="hogwild++", workers=2, hold=5)
    together = Interleaved(instance, settings, times, np.zeros((2, 12), np.float32))
    # An edge takes 12 s. Worker 0 exchanges after its first edge. Worker 1 then reads and loads
    # three vertices from the cache of worker 0.
    taken = together.epoch(0.1, [np.array([0, 1]), np.array([2, 3])], np.ones(4))
    assert taken == 2 * 12 + 6 * 100


@pytest.mark.parametrize("run", [train, simulate])
@pytest.mark.parametrize("workers", [2, 6])
def test_hogwild_plus_plus_reaches_the_serial_objective(run, workers):
    problem = SparseLeastSquares(rows=6000, features=1500, nonzeros=20, noise=0.3)
    serial = train(problem, Settings(scheme="serial", workers=1))
    for clusters in (2, None):
        settings = Settings(scheme="hogwild++", workers=workers, clusters=clusters)
        found = run(problem, settings)
        assert found.objective == pytest.approx(serial.objective, rel=0.02)


def test_default_token_hold_matches_worked_examples_and_is_unset_for_plain_hogwild():
    assert default_hold(47_236, 75, 2) == 2520
    assert default_hold(47_236, 75, 4) == 1260
    assert default_hold(100, 20, 2) == 64
    # The outcome's settings include the hold computed for the problem.
    assert train(SMALL, Settings(scheme="hogwild++", epochs=1)).settings.hold == 592
    assert train(SMALL, Settings(epochs=1)).settings.hold is None


def test_hogwild_plus_plus_defaults_to_one_cluster_per_worker_up_to_four():
    for workers, clusters in ((1, 1), (3, 3), (9, 4)):
        assert Settings(scheme="hogwild++", workers=workers).copies == clusters
    assert Settings(scheme="hogwild++", workers=9, clusters=6).copies == 6
    assert Settings(workers=9, clusters=6).copies == 1


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"clusters": 3}, "3 clusters exceed the 2 workers: use fewer"),
        ({"clusters": 0}, "clusters is 0; it must be at least 1"),
        ({"hold": 0}, "hold is 0; it must be at least 1"),
        ({"watch": True}, r"watch is not supported with hogwild\+\+"),
    ],
)
def test_invalid_hogwild_plus_plus_settings_are_rejected(changed, message):
    with pytest.raises(ValueError, match=message):
        Settings(**{"scheme": "hogwild++"} | changed)
