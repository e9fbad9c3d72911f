import itertools
import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from offbeat.cluster import Cluster
from offbeat.methods import ADPSGD, METHODS, SGD, AsyncLocalSGD, ElasticAveragingSGD
from offbeat.schedule import Constant, Cosine, Polynomial, Steps, XuSchedule
from offbeat.testing import Quadratic, simulated
from tests.support.experiments import small_experiment
from tests.support.schedules import recording_schedule


@pytest.mark.parametrize("samples", [0, 1, 10**9])
def test_constant_schedule_is_always_one(samples):
    assert Constant().factor(samples) == 1


def test_cosine_warms_up_linearly_then_decays():
    schedule = Cosine(total=110, warmup=10)
    assert [schedule.factor(s) for s in (0, 5, 10)] == [0, 0.5, 1]
    assert schedule.factor(60) == pytest.approx(0.5)
    assert schedule.factor(35) == pytest.approx((1 + math.cos(math.pi / 4)) / 2)
    assert schedule.factor(110) == pytest.approx(0, abs=1e-15)
    assert schedule.factor(10**6) == pytest.approx(0, abs=1e-15)


@given(st.integers(0, 50), st.integers(51, 200), st.integers(0, 400))
def test_cosine_stays_between_zero_and_one(warmup, total, samples):
    assert 0 <= Cosine(total=total, warmup=warmup).factor(samples) <= 1


@pytest.mark.parametrize("made", [Cosine, Polynomial])
@pytest.mark.parametrize(("warmup", "total"), [(5, 5), (6, 5), (-1, 5), (0, 0)])
def test_a_warm_up_that_does_not_fit_is_refused(made, warmup, total):
    with pytest.raises(
        ValueError, match=f"warmup {warmup} must be at least 0 and below .* {total}"
    ):
        made(total=total, warmup=warmup)


def test_polynomial_warms_up_linearly_then_decays():
    schedule = Polynomial(total=110, warmup=10)
    factors = [schedule.factor(s) for s in (0, 5, 10, 60, 85, 110, 10**6)]
    assert factors == [0, 0.5, 1, 0.5, 0.25, 0, 0]
    schedule = Polynomial(total=100, power=2)
    assert [schedule.factor(s) for s in (0, 50, 90)] == pytest.approx([1, 0.25, 0.01])


@pytest.mark.parametrize("power", [1.0, 2.0])
def test_polynomial_matches_torch_schedulers(power):
    steps, warmup, batch = 20, 5, 32
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=1.0)
    lr_scheduler = torch.optim.lr_scheduler
    after = lr_scheduler.PolynomialLR(optimizer, total_iters=steps - warmup, power=power)
    before = lr_scheduler.LinearLR(optimizer, start_factor=1e-12, total_iters=warmup)
    scheduler = lr_scheduler.SequentialLR(optimizer, [before, after], milestones=[warmup])
    schedule = Polynomial(total=steps * batch, warmup=warmup * batch, power=power)
    for step in range(steps):
        (rate,) = scheduler.get_last_lr()
        assert schedule.factor(step * batch) == pytest.approx(rate, abs=1e-9)
        optimizer.step()
        scheduler.step()


def test_xu_schedule_matches_its_formula():
    rate, a, c = 0.2, 0.05, 0.75  # gamma_t = gamma_0 (1 + a gamma_0 t)^-c
    schedule = XuSchedule(decay=a * rate, power=c)
    for t in (0, 1, 10, 10**6):
        assert rate * schedule.factor(t) == pytest.approx(rate * (1 + a * rate * t) ** -c)
    assert schedule.factor(0) == 1


@pytest.mark.parametrize(
    ("made", "settings", "text"),
    [
        (Polynomial, {"total": 5, "power": 0}, "power is 0; it must be positive"),
        (XuSchedule, {"decay": -1}, "decay is -1; it must not be negative"),
        (XuSchedule, {"decay": 1, "power": -0.5}, "power is -0.5; it must not be negative"),
    ],
)
def test_invalid_schedule_settings_are_refused(made, settings, text):
    with pytest.raises(ValueError, match=text):
        made(**settings)


def test_steps_schedule_multiplies_its_factor_by_gamma_at_each_milestone():
    schedule = Steps(milestones=(10, 20), gamma=0.5)
    assert [schedule.factor(s) for s in (0, 9, 10, 19, 20, 99)] == [1, 1, 0.5, 0.5, 0.25, 0.25]


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_every_method_advances_the_schedule_by_the_samples_of_all_workers(name, monkeypatch):
    # The position counts applied samples, whether gradients are applied singly or averaged.
    schedule = recording_schedule(monkeypatch)
    method = METHODS[name]()
    simulated(small_experiment(method, workers=4, steps=10, schedule=schedule))
    batch = Quadratic().batch_size
    is_in_step = method.synchronous or isinstance(method, METHODS["FedAvg"])
    low = high = 9 * 4 * batch if is_in_step else 39 * batch
    if name in (
        "AccumulatedAsyncSGD",
        "SoftsyncSGD",
        "RennalaSGD",
        "BackupSyncSGD",
        "MaleniaSGD",
        "RingleaderASGD",
    ):
        # A step uses three or four gradients, so the last few may be pending or dropped.
        low, high = low - 9 * batch, high - 2 * batch
    if name == "MaleniaSGD":  # A step also follows up to four dropped gradients.
        low -= 8 * batch
    # FedAvg replaces the position that the runtime asks for when a gradient arrives.
    last = schedule.asked[-1] if isinstance(method, METHODS["FedAvg"]) else max(schedule.asked)
    assert low <= last <= high
    assert {s % batch for s in schedule.asked} == {0}


@pytest.mark.parametrize("method", [ADPSGD(), ElasticAveragingSGD(), AsyncLocalSGD()], ids=repr)
def test_workers_of_unequal_speed_are_at_the_same_place_in_the_schedule(method, monkeypatch):
    schedule = recording_schedule(monkeypatch)
    cluster = Cluster(workers=2, slow={1: 4.0})
    run = simulated(
        small_experiment(method, workers=2, steps=100, schedule=schedule, cluster=cluster)
    )
    batch = Quadratic().batch_size
    assert (run.trace.gradients["node"] == 0).mean() > 0.7
    # Each gradient has its own position: the number of gradients started before it.
    assert set(schedule.asked) == {number * batch for number in range(200)}
    late = [before - after for before, after in itertools.pairwise(schedule.asked)]
    assert max(late) < 20 * batch


def test_parameters_stop_changing_once_the_schedule_reaches_zero():
    batch = Quadratic().batch_size
    full = simulated(small_experiment(SGD(), workers=1, steps=10))
    stopped = simulated(
        small_experiment(
            SGD(), workers=1, steps=30, schedule=Steps(milestones=(10 * batch,), gamma=0.0)
        )
    )
    assert torch.equal(full.vector, stopped.vector)
