"""An asynchronous run ends with its budget's last completed gradient."""

import random
from dataclasses import dataclass, field, replace

import pytest

from offbeat import Budget, Cluster, load_run
from offbeat.cluster import preset
from offbeat.experiments.experiment import finishes_gradients
from offbeat.methods import METHODS, AsyncSGD, RoundRobinSGD
from offbeat.schedule import Schedule
from offbeat.testing import simulated, small_experiment
from offbeat.testing.experiments import Quadratic, fingerprint

BATCH = Quadratic().batch_size
STRAGGLERS = Cluster(workers=4, slow={0: 10, 1: 100})
DROPPING = [name for name, method in METHODS.items() if not finishes_gradients(method)]


@dataclass(frozen=True)
class Watched(Schedule):
    seen: list = field(default_factory=list)

    def factor(self, samples):
        self.seen.append(samples)
        return 1.0


def run(method, gradients, cluster=STRAGGLERS, counts=None, seconds=None, **settings):
    budget = Budget(samples=gradients * BATCH, counts=counts, seconds=seconds)
    settings.setdefault("evaluate_every", 10**6)
    return simulated(small_experiment(method, cluster=cluster, budget=budget, **settings))


@pytest.mark.parametrize("name", DROPPING)
def test_a_runs_gradients_are_the_first_of_a_longer_run(name):
    draw, method = random.Random(name), METHODS[name]()
    slow = {rank: draw.uniform(2, 20) for rank in draw.sample(range(4), 2)}
    for cluster in (Cluster(workers=4, slow=slow), replace(preset("two-data-centres"), slow=slow)):
        count, seed, schedule = draw.randrange(30, 60), draw.randrange(100), Watched()
        short = run(method, count, cluster, seed=seed, schedule=schedule)
        long = run(method, count + 20, cluster, seed=seed, schedule=Watched())
        # A round-robin server applies gradients in its own order.
        table = "steps" if isinstance(method, RoundRobinSGD) else "gradients"
        assert getattr(short.trace, table).tolist() == getattr(long.trace, table)[:count].tolist()
        assert (short.stop, short.metrics[-1].samples) == ("samples", count * BATCH)
        assert max(schedule.seen, default=0) < count * BATCH


def test_with_unequal_links_a_run_ends_where_a_longer_one_evaluates():
    cluster = preset("two-data-centres")
    short, long = (run(AsyncSGD(), n, cluster, evaluate_every=50 * BATCH) for n in (50, 70))
    assert repr(short.metrics[-1]) == repr(long.metrics[1])
    assert short.metrics[-1].steps < 50


def test_with_equal_links_every_completed_gradient_lands():
    assert run(AsyncSGD(), 50, replace(STRAGGLERS, latency=0.05)).metrics[-1].steps == 50


def test_a_time_limit_during_a_dropped_gradient_changes_nothing():
    limited = run(AsyncSGD(), 20, seconds=0.5)
    assert limited.stop == "samples"
    assert limited.metrics[-1].seconds == run(AsyncSGD(), 20).metrics[-1].seconds < 0.2
    assert run(AsyncSGD(), 20, counts="begun").seconds > 0.5


def test_the_rule_does_not_affect_a_run_that_stops_at_a_time():
    runs = [run(AsyncSGD(), 40, counts=counts, seconds=0.1) for counts in ("begun", "completed")]
    assert fingerprint(runs[0]) == fingerprint(runs[1])


def test_an_unknown_rule_is_refused():
    with pytest.raises(ValueError, match="counts is 'done'; choose from begun, completed"):
        Budget(samples=1, counts="done")


def test_a_saved_run_keeps_a_stop_that_this_release_does_not_know(tmp_path):
    run = simulated(small_experiment(AsyncSGD(), steps=2))
    replace(run, stop="preempted").save(tmp_path)
    assert load_run(tmp_path).stop == "preempted"
