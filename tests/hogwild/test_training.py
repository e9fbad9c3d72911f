"""Threaded Hogwild! training: schemes, logic gates, locks and collision statistics."""

import os
import signal
import threading
from concurrent.futures import wait
from multiprocessing.connection import Connection
from unittest.mock import patch

import numpy as np
import pytest

from offbeat.hogwild import (
    SCHEMES,
    Diverged,
    GraphCut,
    Instance,
    MatrixCompletion,
    Perceptron,
    Samples,
    Settings,
    SparseLeastSquares,
    SparseLogistic,
    SparseProblem,
    SparseSVM,
    circulant,
    linear_instance,
    perceptron_instance,
    train,
)
from offbeat.hogwild.hypergraph import Hypergraph
from offbeat.hogwild.kernels.kinds import HINGE, LOGISTIC, SQUARED
from offbeat.hogwild.kernels.loops import Rules, work
from offbeat.hogwild.kernels.ring import ring_of
from offbeat.hogwild.schemes import shuffle_edges, split_among_workers
from offbeat.hogwild.training import new_shared_state, new_watch, train_serially
from offbeat.system.forks import start_fork_server
from tests.support.hosts import wait_until

pytestmark = pytest.mark.slow

SMALL = {"rows": 5000, "features": 5000, "nonzeros": 30}
CONVEX = [
    SparseSVM(**SMALL),
    SparseSVM(**SMALL, skew=0.75),
    SparseLogistic(**SMALL),
    SparseLeastSquares(rows=6000, features=1500, nonzeros=20, noise=0.3),
    GraphCut(rows=32, columns=32),
]
LOCKS = ["hogwild", "hogwild++", "locked", "round-robin", "vector-lock"]
BY_EDGE = LOCKS[:3]
"""The other two lock all parameters, in the same way for every kind of problem."""


@pytest.mark.parametrize("problem", CONVEX[1:], ids=lambda p: type(p).__name__)  # One SVM suffices.
def test_all_threaded_schemes_reach_the_serial_objective(problem: SparseProblem):
    serial = train(problem, Settings(scheme="serial", workers=1))
    assert serial.objective < 0.9 * serial.epochs[0].objective
    for scheme in SCHEMES[1:]:
        found = train(problem, Settings(scheme=scheme))
        # The mean of several runs may be better than each of them, as it is for graph cuts.
        least = 0.95 if scheme == "averaging" else 0.98
        # On graph cuts, HogWild++ ends about 5% higher; see docs/reference/hogwild.md.
        most = 1.1 if scheme == "hogwild++" and isinstance(problem, GraphCut) else 1.02
        assert least < found.objective / serial.objective < most, scheme


def test_matrix_completion_reaches_the_serial_objective_except_with_averaging():
    problem = MatrixCompletion(rows=500, columns=500, entries=60_000, rank=5)
    serial = train(problem, Settings(scheme="serial", workers=1))
    for scheme in BY_EDGE:
        found = train(problem, Settings(scheme=scheme))
        assert found.objective == pytest.approx(serial.objective, rel=0.02), scheme
    # The problem is not convex: two good pairs of factors may have a bad mean.
    averaged = train(problem, Settings(scheme="averaging"))
    assert f"<td>objective</td><td>{averaged.objective:.4g}</td>" in averaged._repr_html_()
    assert averaged.objective > 1.1 * serial.objective


def test_a_dense_network_learns_with_and_without_locks():
    for scheme in ("serial", "averaging", *BY_EDGE):
        workers = 1 if scheme == "serial" else 2
        found = train(Perceptron(), Settings(scheme=scheme, workers=workers))
        assert found.errors["train error"] < 0.02, scheme


GATES = {
    "and": [-1, -1, -1, 1],
    "or": [-1, 1, 1, 1],
    "all 0": [-1, -1, -1, -1],
    "all 1": [1, 1, 1, 1],
}


def gate(labels: list[int], loss: int) -> Instance:
    """Build 50 copies of a logic gate's truth table, with a third feature that is always 1."""
    rows = [[2], [1, 2], [0, 2], [0, 1, 2]] * 50
    offsets = np.cumsum([0, *map(len, rows)])
    vertices = np.concatenate(rows).astype(np.int32)
    edges = Hypergraph(offsets=offsets, vertices=vertices, count=3)
    samples = Samples(
        hypergraph=edges, values=np.ones(len(vertices)), labels=np.array(labels * 50, float)
    )
    return linear_instance(samples, loss=loss)


@pytest.mark.parametrize("loss", [HINGE, LOGISTIC], ids=["hinge", "logistic"])
@pytest.mark.parametrize("labels", GATES.values(), ids=GATES)
def test_linear_models_learn_logic_gates(labels, loss):
    instance = gate(labels, loss)
    x = instance.start.copy()
    settings = Settings(scheme="hogwild", workers=2)
    for epoch in range(20):
        run_epoch(instance, x, settings, step=0.2, seed=epoch)
    assert instance.errors(x) == {"train error": 0}


@pytest.mark.parametrize("labels", GATES.values(), ids=GATES)
def test_a_perceptron_learns_logic_gates(labels):
    inputs = np.array([[0.0, 0], [0, 1], [1, 0], [1, 1]] * 50)
    classes = (np.array(labels * 50) + 1) // 2
    # The extra sample provides a second class even if all other labels are 0.
    instance = perceptron_instance(
        np.concatenate([inputs, [[0.5, -5]]]),
        np.concatenate([classes, [1]]),
        hidden=8,
        rng=np.random.default_rng(0),
    )
    x = instance.start.copy()
    for epoch in range(30):
        run_epoch(instance, x, Settings(), step=0.1, seed=epoch)
    assert instance.errors(x)["train error"] <= 1 / 201


def run_epoch(instance: Instance, x, settings: Settings, *, step: float, seed: int) -> None:
    """Run one threaded epoch like `train`. Replicas start from x, and x receives their mean."""
    ring = ring_of(np.repeat(x[None], settings.copies, axis=0), 8)
    run_threads(instance, ring, settings, step=step, seed=seed)
    x[:] = ring.x.mean(0)


def run_threads(instance: Instance, ring, settings: Settings, *, step: float, seed: int) -> None:
    shared = new_shared_state(instance.vertices)
    (order,) = shuffle_edges(instance.edges, settings, np.random.default_rng(seed))
    rules = Rules(*settings.rules, most=instance.most, chunk=3)
    watch, gamma = new_watch(settings.workers), ring.x.dtype.type(step)

    def take(thread: int) -> None:
        x = ring.x[thread % len(ring.x)]
        work(instance.costs, order, x, gamma, rules, shared, watch, ring, thread)

    threads = [threading.Thread(target=take, args=(k,)) for k in range(settings.workers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def test_one_thread_matches_the_algorithm_of_the_paper():
    problem = SparseSVM(rows=200, features=100, nonzeros=8, l2=0.5)
    instance = problem.build(np.float32)
    costs, x = instance.costs, np.zeros(100, np.float32)
    order = np.random.default_rng(0).permutation(200)
    degrees = instance.hypergraph.degrees()
    for edge in order:
        own = slice(costs.offsets[edge], costs.offsets[edge + 1])
        touched, values, label = costs.vertices[own], costs.values[own], costs.labels[edge]
        slope = -label if label * (values @ x[touched]) < 1 else 0
        x[touched] -= 0.1 * (slope * values + 2 * 0.5 * x[touched] / degrees[touched])
    found = np.zeros(100, np.float32)
    train_serially(instance, order, found, np.float32(0.1))
    np.testing.assert_allclose(found, x, rtol=1e-5, atol=1e-6)


def test_the_step_size_decays_only_between_epochs():
    problem = SparseLeastSquares(rows=300, features=100, nonzeros=5)
    outcome = train(problem, Settings(scheme="serial", workers=1, epochs=3, step=0.2, decay=0.5))
    instance, rng = problem.instance(), np.random.default_rng(0)
    x = instance.start.copy()
    for step in (0.2, 0.1, 0.05):
        (order,) = shuffle_edges(300, outcome.settings, rng)
        train_serially(instance, order, x, np.float32(step))
    assert np.array_equal(outcome.x, x)


@pytest.mark.parametrize("scheme", SCHEMES[1:])
def test_each_edge_is_taken_once_an_epoch(scheme):
    """Each edge has its own coordinate, whose value shows how often it was updated."""
    own = Hypergraph(offsets=np.arange(101), vertices=np.arange(100, dtype=np.int32), count=100)
    samples = Samples(hypergraph=own, values=np.ones(100), labels=np.ones(100))
    instance = linear_instance(samples, loss=SQUARED, precision=np.float32)
    for workers in (1, 2, 3, 7):
        if scheme == "averaging":
            drawn = shuffle_edges(
                100, Settings(scheme=scheme, workers=workers), np.random.default_rng(0)
            )
            assert [sorted(order.tolist()) for order in drawn] == [list(range(100))] * workers
            assert len({tuple(order) for order in drawn}) == workers
        elif scheme == "hogwild++":
            ring = ring_of(np.zeros((workers, 100), np.float32), 8)
            # No cluster holds the token, so there is no exchange.
            ring.token[0] = workers
            settings = Settings(scheme=scheme, workers=workers, clusters=workers)
            run_threads(instance, ring, settings, step=0.1, seed=0)
            assert (ring.x.sum(0) == np.float32(0.1)).all()
        else:
            x = instance.start.copy()
            run_epoch(instance, x, Settings(scheme=scheme, workers=workers), step=0.1, seed=0)
            assert (x == np.float32(0.1)).all()


@pytest.mark.parametrize("block", [1, 4, 7])
def test_blocks_of_edges_stay_together_when_shuffled_and_partitioned(block):
    settings = Settings(block=block, workers=3)
    (order,) = shuffle_edges(30, settings, np.random.default_rng(0))
    assert sorted(order.tolist()) == list(range(30))
    assert order.tolist() != list(range(30))
    shares = split_among_workers([order], settings)
    assert sorted(np.concatenate(shares).tolist()) == list(range(30))
    if block < 7:
        owners = {edge // block: k for k, share in enumerate(shares) for edge in share}
        assert all(owners[edge // block] == k for k, share in enumerate(shares) for edge in share)
    in_turn = split_among_workers([order], Settings(scheme="round-robin", block=block, workers=3))
    assert [share.tolist() for share in in_turn] == [order[k::3].tolist() for k in range(3)]


def test_the_averaging_scheme_returns_the_mean_of_independent_runs():
    problem = SparseLeastSquares(rows=300, features=100, nonzeros=5)
    outcome = train(problem, Settings(scheme="averaging", workers=2, epochs=1))
    instance, rng = problem.instance(), np.random.default_rng(0)
    ends = []
    for order in shuffle_edges(300, outcome.settings, rng):
        x = instance.start.copy()
        train_serially(instance, order, x, np.float32(problem.step))
        ends.append(x)
    np.testing.assert_array_equal(outcome.x, np.mean(ends, axis=0))


STEP = 2.0**-50


def counting(edges: int) -> Instance:
    """Build a problem where every edge adds 1 to all coordinates, which must end at `edges`."""
    graph = circulant(edges, 16, np.arange(16))
    samples = Samples(hypergraph=graph, values=np.ones(16 * edges), labels=np.full(edges, 1 / STEP))
    # The scores are negligible next to such large labels.
    return linear_instance(samples, loss=SQUARED, precision=np.float32)


@pytest.mark.parametrize("scheme", ["locked", "round-robin", "vector-lock"])
def test_no_update_is_lost_under_locks(scheme):
    instance = counting(30_000)
    x = instance.start.copy()
    run_epoch(instance, x, Settings(scheme=scheme, workers=4), step=STEP, seed=0)
    assert (x == 30_000).all()


def test_no_update_is_lost_with_atomic_adds():
    instance = counting(30_000)
    x = instance.start.copy()
    run_epoch(instance, x, Settings(adds="atomic", workers=4), step=STEP, seed=0)
    assert (x == 30_000).all()


def test_round_robin_threads_update_in_the_serial_order():
    """The rounding of a sum of different numbers reveals the order of the additions."""
    graph = circulant(2000, 16, np.arange(16))
    # The values are so small that scores are negligible, and gradients do not depend on x.
    values = 1e-15 * np.random.default_rng(0).standard_exponential(16 * 2000)
    samples = Samples(hypergraph=graph, values=values, labels=np.ones(2000))
    instance = linear_instance(samples, loss=HINGE, precision=np.float32)
    settings = Settings(scheme="round-robin", workers=3)
    (order,) = shuffle_edges(2000, settings, np.random.default_rng(5))
    x, alone, reverse = (instance.start.copy() for _ in range(3))
    run_epoch(instance, x, settings, step=1e15, seed=5)
    train_serially(instance, order, alone, np.float32(1e15))
    train_serially(instance, order[::-1].copy(), reverse, np.float32(1e15))
    assert np.array_equal(x, alone)
    assert not np.array_equal(x, reverse)


def test_watch_records_updates_collisions_and_lag():
    problem = SparseSVM(**SMALL, skew=0.75)
    found = train(problem, Settings(watch=True, epochs=3))
    met = found.collisions
    degrees = problem.instance().hypergraph.degrees()
    assert np.array_equal(met.updates, 3 * degrees)
    assert 0 <= met.loss_rate <= met.collision_rate < 0.5
    assert 0 <= met.mean_lag <= met.max_lag <= 5000
    alone = train(problem, Settings(scheme="serial", workers=1, watch=True, epochs=1)).collisions
    assert alone.collided.sum() == alone.lost.sum() == alone.max_lag == 0
    assert alone.gradient_collision_rate == 0
    assert any("slows down" in note for note in found.notes)


def test_only_nonzero_gradients_are_written():
    problem = SparseSVM(rows=300, features=40, nonzeros=8, noise=0, l2=0)
    settings = Settings(scheme="serial", workers=1, epochs=2, step=1.0, decay=1.0, watch=True)
    costs, x, written = problem.instance().costs, np.zeros(40, np.float32), np.zeros(40)
    rng = np.random.default_rng(settings.seed)
    for _ in range(settings.epochs):
        for edge in shuffle_edges(300, settings, rng)[0]:
            own = slice(costs.offsets[edge], costs.offsets[edge + 1])
            touched, values, label = costs.vertices[own], costs.values[own], costs.labels[edge]
            if label * (values @ x[touched]) < 1:
                x[touched] += label * values
                written[touched] += 1
    found = train(problem, settings)
    assert np.array_equal(found.collisions.updates, written)
    assert 0 < written.sum() < 2 * len(costs.vertices)
    np.testing.assert_allclose(found.x, x, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("scheme", LOCKS)
def test_threads_finish_and_change_no_parameter_when_all_gradients_are_zero(scheme):
    graph = circulant(500, 16, np.arange(4))
    samples = Samples(hypergraph=graph, values=np.ones(2000), labels=np.ones(500))
    instance = linear_instance(samples, loss=HINGE)
    x = np.ones(16, np.float32)
    run_epoch(instance, x, Settings(scheme=scheme, workers=3), step=0.1, seed=0)
    assert np.array_equal(x, np.ones(16))


def test_a_cut_edge_with_equal_labels_leaves_them_unchanged():
    """Not even rounding changes them, as another projection onto the simplex would."""
    cut = GraphCut(rows=8, columns=8).instance()
    edge = np.flatnonzero(cut.costs.terminals < 0)[:1]
    first, second = cut.costs.vertices[cut.costs.offsets[edge[0]] :][:2]
    labels = np.random.default_rng(0).dirichlet(np.ones(cut.costs.ways), 100)
    x = np.zeros((cut.vertices, cut.costs.ways), np.float32)
    for label in labels.astype(np.float32):
        x[first] = x[second] = label
        train_serially(cut, edge, x.reshape(-1), np.float32(0.1))
        assert np.array_equal(x[first], label)
        assert np.array_equal(x[second], label)
    x[first] = np.roll(x[first], 1)
    before = x.copy()
    train_serially(cut, edge, x.reshape(-1), np.float32(0.1))
    assert not np.array_equal(x, before)


def test_a_dense_problem_has_over_ten_times_the_collision_rate_of_a_sparse_one():
    # With a delay, every thread is always computing a gradient. On a busy machine the threads take
    # turns, and collide only when one is preempted.
    settings = Settings(watch=True, epochs=3, delay=50e-6, workers=4)
    dense = train(Perceptron(), settings).collisions
    sparse = train(SparseSVM(rows=1500, nonzeros=5), settings).collisions
    assert 1 >= dense.gradient_collision_rate >= dense.collision_rate > 0
    assert dense.collision_rate > 10 * sparse.collision_rate


def test_watch_reports_no_lost_updates_under_locks():
    found = train(Perceptron(), Settings(scheme="locked", watch=True, epochs=1))
    assert found.collisions.lost.sum() == 0


def test_more_threads_than_cores_add_a_note():
    workers = len(os.sched_getaffinity(0)) + 1
    found = train(SparseSVM(rows=100, nonzeros=5), Settings(workers=workers, epochs=1))
    assert f"{workers} threads on" in found.notes[0]


def test_thousands_of_threads_are_refused():
    with pytest.raises(
        ValueError, match=r"1,025 threads exceed the limit of 1,024 \(this machine has \d"
    ):
        train(SparseSVM(rows=100, nonzeros=5), Settings(workers=1025))


def test_training_takes_at_least_the_configured_delay_per_gradient():
    problem = SparseSVM(rows=200, nonzeros=5)
    found = train(problem, Settings(scheme="serial", workers=1, epochs=1, delay=1e-4))
    assert found.seconds >= 200 * 1e-4


def test_a_step_size_that_is_too_large_raises_diverged():
    with pytest.raises(Diverged, match=r"serial diverged in epoch \d+ with step 1000; use a"):
        train(SparseLeastSquares(**SMALL), Settings(scheme="serial", workers=1, step=1000))


def test_a_rising_objective_gets_a_note(tmp_path):
    (path := tmp_path / "raw.txt").write_text("1 1:100 2:120\n-1 1:140 2:110\n1 1:150 2:100\n" * 20)
    outcome = train(SparseSVM(train=str(path)), Settings(scheme="serial", workers=1, epochs=2))
    assert outcome.epochs[-1].objective > outcome.epochs[0].objective
    assert "use a smaller step size" in outcome.notes[-1]
    assert not train(SparseLeastSquares(**SMALL), Settings(scheme="serial", workers=1)).notes


def test_graph_cuts_reject_atomic_adds():
    with pytest.raises(ValueError, match="graph cuts do not support atomic adds"):
        train(GraphCut(rows=4, columns=4), Settings(adds="atomic"))


@pytest.mark.parametrize(
    ("changed", "said"),
    [
        ({"scheme": "fastest"}, "unknown scheme fastest; choose from serial, hogwild"),
        ({"workers": 0}, "workers is 0; it must be at least 1"),
        ({"epochs": 0}, "epochs is 0; it must be at least 1"),
        ({"block": 0}, "block is 0; it must be at least 1"),
        ({"scheme": "serial", "workers": 2}, "serial scheme requires 1 worker, got 2"),
        ({"step": -1.0}, "step is -1; it must be positive and finite"),
        ({"decay": 1.5}, "decay is 1.5; it must be above 0 and at most 1"),
        ({"delay": -1.0}, "delay is -1 seconds"),
        ({"adds": "fast"}, "adds is 'fast'; it must be plain or atomic"),
        ({"scheme": "averaging", "watch": True}, "watch is not supported with averaging"),
    ],
)
def test_invalid_training_settings_are_rejected(changed, said):
    with pytest.raises(ValueError, match=said):
        Settings(**changed)


def train_until_interrupted(pipe: Connection) -> None:
    """For each scheme, start an epoch that would take a minute, and report the interrupt."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    problem = SparseSVM(rows=3000, nonzeros=5)

    def wait_for_threads(jobs):
        wait_until(lambda: all(job.running() for job in jobs))
        pipe.send("ready")
        return wait(jobs)

    for scheme in LOCKS:
        train(problem, Settings(scheme=scheme, epochs=1))
        try:
            with patch("offbeat.hogwild.threads.wait", wait_for_threads):
                train(problem, Settings(scheme=scheme, delay=0.04))
        except KeyboardInterrupt:
            pipe.send("ended")


def test_ctrl_c_ends_all_threads():
    context = start_fork_server()
    ours, theirs = context.Pipe()
    child = context.Process(target=train_until_interrupted, args=(theirs,), daemon=True)
    child.start()
    theirs.close()
    assert child.pid is not None
    try:
        for scheme in LOCKS:
            assert ours.recv() == "ready", scheme
            os.kill(child.pid, signal.SIGINT)
            # The interrupt ends training long before the epoch would finish.
            assert ours.poll(30), scheme
            assert ours.recv() == "ended", scheme
        child.join(30)
        assert child.exitcode == 0
    finally:
        child.kill()
