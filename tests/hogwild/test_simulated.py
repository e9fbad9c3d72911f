"""Simulated Hogwild! workers: results, lost updates, and the schemes' relative speeds."""

import dataclasses

import numpy as np
import pytest

from offbeat.hogwild import (
    SCHEMES,
    AccessTimes,
    MatrixCompletion,
    Perceptron,
    Samples,
    Settings,
    SparseLeastSquares,
    SparseSVM,
    circulant,
    linear_instance,
    simulate,
    train,
)
from offbeat.hogwild.kernels.kinds import HINGE, SQUARED
from offbeat.hogwild.schemes import shuffle_edges
from offbeat.hogwild.simulated import Interleaved

pytestmark = pytest.mark.slow

SMALL = SparseSVM(rows=600, features=3000, nonzeros=20)


@pytest.mark.parametrize("scheme", SCHEMES)
def test_the_same_settings_give_bitwise_identical_results(scheme):
    settings = Settings(scheme=scheme, workers=1 if scheme == "serial" else 7, epochs=2)
    one, two = simulate(SMALL, settings), simulate(SMALL, settings)
    assert np.array_equal(one.x, two.x)
    assert one.seconds == two.seconds
    other = simulate(SMALL, dataclasses.replace(settings, seed=1))
    assert not np.array_equal(one.x, other.x)


@pytest.mark.parametrize(
    "problem", [SMALL, MatrixCompletion(rows=50, columns=50, entries=500), Perceptron(hidden=2)]
)
def test_one_simulated_worker_is_bitwise_identical_to_one_thread(problem):
    settings = Settings(scheme="serial", workers=1, epochs=2)
    simulated = simulate(problem, settings)
    assert np.array_equal(simulated.x, train(problem, settings).x)
    assert simulated.collisions.collided.sum() == simulated.collisions.lost.sum() == 0
    assert simulated.collisions.max_lag == 0


@pytest.mark.parametrize("scheme", SCHEMES)
def test_simulated_schemes_reach_the_serial_objective(scheme):
    serial = simulate(SMALL, Settings(scheme="serial", workers=1))
    found = simulate(SMALL, Settings(scheme=scheme, workers=1 if scheme == "serial" else 10))
    assert found.objective == pytest.approx(serial.objective, rel=0.02)


@pytest.mark.parametrize("scheme", SCHEMES)
def test_rows_without_features_update_nothing(tmp_path, scheme):
    (path := tmp_path / "rows").write_text("-1\n" * 5 + "+1 1:1\n-1 2:1\n")
    problem = SparseSVM(train=str(path), l2=0)
    settings = Settings(scheme=scheme, workers=1, epochs=1, step=0.5)
    assert simulate(problem, settings).x.tolist() == [0.5, -0.5]
    assert train(problem, settings).x.tolist() == [0.5, -0.5]


def test_the_time_of_one_worker_matches_the_closed_form():
    times = AccessTimes(jitter=0.3)
    settings = Settings(scheme="serial", workers=1, epochs=1, delay=1e-7)
    serial = simulate(SMALL, settings, times)
    sizes = SMALL.instance().sizes()
    (order,) = shuffle_edges(600, settings, np.random.default_rng(0))
    slower = np.exp(0.3 * np.random.default_rng([0, 1]).standard_normal(600))
    # A read, the gradient, a load and a store of each vertex.
    expected = ((3e-9 + 1e-9 * slower) * sizes[order] + 1e-7).sum()
    assert serial.seconds == pytest.approx(expected, rel=1e-9)
    averaged = simulate(SMALL, dataclasses.replace(settings, scheme="averaging"), times)
    assert averaged.seconds == pytest.approx(serial.seconds, rel=1e-9)


def two_workers(times: AccessTimes, **changed):
    """Two workers each update the same three coordinates once. x counts the surviving updates."""
    edges = circulant(2, 3, np.arange(3))
    samples = Samples(hypergraph=edges, values=np.ones(6), labels=np.full(2, 1e12))
    instance = linear_instance(samples, loss=SQUARED, precision=np.float32)
    settings = Settings(workers=2, epochs=1, **changed)
    x = instance.start.copy()
    shares = [np.array([0]), np.array([1])]
    together = Interleaved(instance, settings, times, x[None])
    taken = together.epoch(1e-12, shares, np.ones(2))
    return np.round(x), taken, together.collisions()


EVEN = AccessTimes(read=1.0, compute=1.0, load=1.0, store=1.0, transfer=0, lock=0, handoff=0)


def test_two_simultaneous_workers_overwrite_each_other():
    x, taken, met = two_workers(EVEN)
    # Both read at 0, 1, 2, compute until 6, and load and store at the same instants.
    assert taken == 12
    assert x.tolist() == [1, 1, 1]
    assert met.updates.tolist() == [2, 2, 2]
    assert met.lost.tolist() == [1, 1, 1]
    assert met.gradient_collision_rate == 0.5
    assert met.collided.tolist() == [1, 1, 1]


def test_atomic_adds_lose_nothing_but_collide():
    x, taken, met = two_workers(EVEN, adds="atomic")
    assert taken == 12
    assert x.tolist() == [2, 2, 2]
    assert met.lost.tolist() == [0, 0, 0]
    assert met.collided.tolist() == [1, 1, 1]


@pytest.mark.parametrize(("scheme", "taken"), [("vector-lock", 18), ("locked", 18)])
def test_locks_make_the_second_worker_wait(scheme, taken):
    x, seconds, met = two_workers(EVEN, scheme=scheme)
    assert seconds == taken
    assert x.tolist() == [2, 2, 2]
    assert met.lost.tolist() == [0, 0, 0]
    # The second worker read the vertices before the first one wrote them.
    assert met.collided.tolist() == [1, 1, 1]
    assert (met.mean_lag, met.max_lag) == (0.5, 1)


def test_locks_handoffs_and_transfers_add_to_the_simulated_time():
    costly = dataclasses.replace(EVEN, lock=10.0, transfer=100.0, handoff=1000.0)
    # The first worker reads (3), computes (3), locks (10), and loads and stores (6). The second
    # then pays for the lock with a handoff, and for a transfer on each load.
    _, seconds, _ = two_workers(costly, scheme="vector-lock")
    assert seconds == 6 + 10 + 6 + 1010 + 6 + 300
    # Three locks, which the second takes one by one with a transfer each.
    _, seconds, _ = two_workers(costly, scheme="locked")
    assert seconds == 6 + 30 + 6 + 330 + 6 + 300


@pytest.mark.parametrize("labels", [[1, -1], [-1, 1]])
@pytest.mark.parametrize("scheme", ["hogwild", "locked", "vector-lock", "round-robin"])
def test_a_zero_gradient_is_not_written(scheme, labels):
    """One sample is beyond the margin and has no penalty, so only the other one is written."""
    edges = circulant(2, 3, np.arange(3))
    samples = Samples(hypergraph=edges, values=np.ones(6), labels=np.array(labels))
    instance = linear_instance(samples, loss=HINGE, precision=np.float32)
    x = np.full(3, 5, np.float32)
    together = Interleaved(instance, Settings(workers=2, scheme=scheme), EVEN, x[None])
    taken = together.epoch(0.25, [np.array([0]), np.array([1])], np.ones(2))
    assert taken == 12
    assert x.tolist() == [4.75] * 3
    met = together.collisions()
    assert met.updates.tolist() == [1, 1, 1]
    assert met.collided.sum() == met.lost.sum() == met.max_lag == 0


@pytest.mark.parametrize("scheme", ["locked", "vector-lock"])
def test_a_worker_with_a_zero_gradient_does_not_release_other_locks(scheme):
    edges = circulant(3, 3, np.arange(3))
    labels = np.array([-1.0, 1.0, -1.0])
    samples = Samples(hypergraph=edges, values=np.ones(9), labels=labels)
    instance = linear_instance(samples, loss=HINGE, precision=np.float32)
    x = np.full(3, 5, np.float32)
    together = Interleaved(instance, Settings(workers=3, scheme=scheme), EVEN, x[None])
    # Worker 0 holds the locks from time 6. Worker 1 finishes at 8, and worker 2 needs them at 9.
    shares = [np.array([k]) for k in range(3)]
    taken = together.epoch(0.25, shares, np.array([3, 5, 6]) / 3)
    assert taken == pytest.approx(18)
    assert x.tolist() == [4.5] * 3


def test_the_count_of_lost_updates_matches_what_is_missing_from_x():
    """Every update adds 1 to a coordinate, unless it is lost."""
    edges = circulant(500, 5, np.arange(3))
    samples = Samples(hypergraph=edges, values=np.ones(1500), labels=np.full(500, 1e15))
    instance = linear_instance(samples, loss=SQUARED, precision=np.float32)
    x = instance.start.copy()
    shares = list(np.random.default_rng(0).permutation(500).reshape(10, 50))
    slower = np.exp(np.random.default_rng(1).standard_normal(500))
    together = Interleaved(instance, Settings(workers=10), AccessTimes(), x[None])
    together.epoch(1e-15, shares, slower)
    met = together.collisions()
    assert met.lost.sum() > 100
    np.testing.assert_allclose(x, met.updates - met.lost, rtol=1e-8)


def test_collisions_grow_with_density_and_with_workers():
    rates = {
        (nonzeros, workers): simulate(
            SparseLeastSquares(rows=400, features=2000, nonzeros=nonzeros, l2=0, noise=0),
            Settings(workers=workers, epochs=1),
        ).collisions.collision_rate
        for nonzeros in (5, 50)
        for workers in (2, 10, 50)
    }
    for nonzeros in (5, 50):
        by_workers = [rates[nonzeros, workers] for workers in (2, 10, 50)]
        assert by_workers == sorted(by_workers)
    for workers in (2, 10, 50):
        assert rates[5, workers] < rates[50, workers] / 3
    assert rates[5, 10] < 0.05
    dense = simulate(Perceptron(hidden=4), Settings(workers=10, epochs=1)).collisions
    assert dense.collision_rate > 0.8
    # With uniform features, the writes of a gradient collide almost independently.
    uniform = SparseLeastSquares(rows=2000, features=2000, nonzeros=20)
    met = simulate(uniform, Settings(workers=4, epochs=1)).collisions
    expected = 1 - np.exp(-20 * met.collision_rate)
    assert met.gradient_collision_rate == pytest.approx(expected, rel=0.15)


def test_hogwild_is_faster_than_locked_which_is_faster_than_round_robin():
    """This is the paper's ranking by time, with ten cores."""
    problem = SparseSVM(rows=1500)
    seconds = [
        simulate(problem, Settings(scheme=scheme, workers=10, epochs=1)).seconds
        for scheme in ("hogwild", "locked", "round-robin")
    ]
    serial = simulate(problem, Settings(scheme="serial", workers=1, epochs=1)).seconds
    assert 1.3 * seconds[0] < seconds[1] < seconds[2] / 1.3
    assert seconds[0] < serial / 3


def test_round_robin_approaches_the_speed_of_hogwild_as_gradients_get_slower():
    problem = SparseSVM(rows=1000)
    ratios = []
    for delay in (1e-6, 1e-5, 1e-4, 1e-3):
        settings = Settings(workers=10, epochs=1, delay=delay)
        hogwild = simulate(problem, settings).seconds
        in_turn = simulate(problem, dataclasses.replace(settings, scheme="round-robin")).seconds
        ratios.append(in_turn / hogwild)
    assert ratios == sorted(ratios, reverse=True)
    assert ratios[0] > 2
    assert ratios[-1] < 1.1


def test_the_speed_up_falls_as_density_rises():
    """Each sample has 20 nonzeros, so fewer features in total mean more overlap."""
    speed_ups = []
    for features in (40_000, 4000, 400, 40):
        problem = SparseSVM(rows=1000, features=features, nonzeros=20)
        serial = simulate(problem, Settings(scheme="serial", workers=1, epochs=2)).seconds
        speed_ups.append(serial / simulate(problem, Settings(workers=10, epochs=2)).seconds)
    assert speed_ups == sorted(speed_ups, reverse=True)
    assert speed_ups[0] > 1.15 * speed_ups[-1]


def test_integer_access_times_are_converted_to_float():
    """Times of another type would make Numba compile everything again."""
    instance = SparseSVM(rows=20).instance()
    whole = AccessTimes(read=1, transfer=0, lock=2)
    times = Interleaved(instance, Settings(workers=2), whole, instance.start[None]).times
    assert {type(value) for value in times} == {float}
    assert (times.read, times.transfer, times.lock) == (1.0, 0.0, 2.0)


def test_negative_access_times_are_rejected():
    with pytest.raises(ValueError, match="load is -1; it must be finite and at least 0"):
        AccessTimes(load=-1)
