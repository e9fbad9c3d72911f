"""The timing of balanced batches, against closed forms."""

import itertools
import random
from dataclasses import replace

import numpy as np
import pytest

from offbeat import methods as m
from offbeat.cluster import Cluster, Constant, Pareto
from offbeat.cluster.speeds import balanced_sizes
from offbeat.experiments.serialization import to_config
from offbeat.testing import Quadratic, small_experiment
from offbeat.testing.experiments import simulated
from tests.support.runtime import DelayInjector

PLAIN = Cluster(workers=4, compute=Constant(seconds=1), slow={3: 4}, latency=0, bandwidth=1e18)


def experiment(method, **settings):
    cluster = replace(PLAIN, **{"balance_batches": True, **settings})
    return small_experiment(method, steps=4, problem=Quadratic(batch_size=13), cluster=cluster)


def test_balanced_sizes_minimize_the_step_time():
    rng = random.Random(0)
    for _ in range(100):
        seconds = [10 ** rng.uniform(-1, 1) for _ in range(rng.randint(1, 3))]
        batch_size = rng.randint(1, 4)
        sizes, total = balanced_sizes(seconds, batch_size), batch_size * len(seconds)
        assert sum(sizes) == total
        assert min(sizes) >= 1
        divisions = itertools.product(range(1, total + 1), repeat=len(seconds))
        best = min(np.multiply(d, seconds).max() for d in divisions if sum(d) == total)
        assert np.multiply(sizes, seconds).max() == pytest.approx(best)
        assert balanced_sizes([seconds[0]] * 7, batch_size) == [batch_size] * 7
    assert balanced_sizes([1, 1, 1, 4], 32) == [40, 40, 39, 9]


@pytest.mark.parametrize(
    ("settings", "step_seconds"),
    [
        ({}, 4 / (3 + 1 / 4)),  # The harmonic mean, with batches of 16, 16, 16 and 4.
        ({"slow": {}, "computes": {0: Constant(seconds=4)}}, 4 / (3 + 1 / 4)),
        ({"slow": {3: 100}}, 100 / 13),  # One sample.
        ({"timed_batch_size": 1}, 4),
        ({"optimizer_seconds": 0.5}, 4 / (3 + 1 / 4) + 0.5),
    ],
)
def test_step_time_with_balanced_batches_matches_its_closed_form(settings, step_seconds):
    table = simulated(experiment(m.AllReduceSGD(), **settings)).trace.gradients
    starts = table["start_ns"][table["node"] == 0]
    assert np.diff(starts) / 1e9 == pytest.approx([step_seconds] * 3)


@pytest.mark.parametrize("method", [m.AllReduceSGD(), m.LocalSGD(local_steps=2), m.DPSGD()])
def test_balancing_changes_the_time_but_not_the_model(method):
    plain, balanced = (simulated(experiment(method, balance_batches=on)) for on in (False, True))
    assert balanced.seconds == pytest.approx(plain.seconds / 3.25)
    assert balanced.vector.equal(plain.vector)


@pytest.mark.parametrize(
    ("method", "settings"),
    [(m.AllReduceSGD(), {"slow": {}, "compute": Pareto()}), (m.ADPSGD(), {})],
)
def test_balancing_saves_no_time_with_random_stalls_or_an_asynchronous_method(method, settings):
    plain, balanced = (
        simulated(experiment(method, balance_batches=on, **settings)) for on in (False, True)
    )
    assert balanced.seconds == plain.seconds
    assert sum("has no effect" in note for note in balanced.notes) == (not method.synchronous)


def test_delay_injector_uses_the_compute_times_of_balanced_batches():
    injector = DelayInjector(replace(experiment(m.AllReduceSGD()), inject=True))
    assert [injector.injected(rank) / 1e9 for rank in range(4)] == pytest.approx([16 / 13] * 4)


def test_balancing_settings_are_saved_only_when_set_and_batch_size_0_is_rejected():
    saved = to_config(experiment(m.AllReduceSGD(), balance_batches=False))["cluster"]
    assert not saved.keys() & {"balance_batches", "timed_batch_size"}
    assert to_config(experiment(m.AllReduceSGD()))["cluster"]["balance_batches"] is True
    with pytest.raises(ValueError, match="timed_batch_size is 0; it must be at least 1"):
        Cluster(timed_batch_size=0)
