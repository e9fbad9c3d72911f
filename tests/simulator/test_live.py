"""`LiveSimulation` gives the run of `simulate`, and its updates explain that run."""

import contextlib
import gc
import math
import multiprocessing
import random
import signal
import threading
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import Dataset

import offbeat
from offbeat import Budget, Cluster, LiveSimulation, RunError, TrainingState, simulate
from offbeat.cluster import Constant, Fault
from offbeat.methods import (
    ADPSGD,
    METHODS,
    AllReduceSGD,
    AsyncSGD,
    FedAvg,
    RoundRobinSGD,
    StochasticGradientPush,
    SyncSGD,
)
from offbeat.methods.async_sgd import Pull, Push
from offbeat.problems import Split, Supervised
from offbeat.testing.experiments import Quadratic, fingerprint
from offbeat.util.random_state import comparable_random_state

X = torch.randn(240, 8, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
SGD = partial(torch.optim.SGD, lr=0.1)
SETTINGS = {
    "cluster": Cluster(workers=4, compute=Constant(seconds=0.011), slow={0: 3.1}),
    "optimizer": SGD,
    "budget": Budget(samples=320),
    "evaluate_every": 120,
}


def mlp():
    return nn.Sequential(nn.Linear(8, 6), nn.ReLU(), nn.Linear(6, 3))


def noisy():
    return nn.Sequential(nn.Linear(8, 6), nn.BatchNorm1d(6), nn.Dropout(0.2), nn.Linear(6, 3))


def problem_of(factory=mlp, loss=nn.functional.cross_entropy, **settings):
    splits = {"train": Split(X[:200], Y[:200]), "test": Split(X[200:], Y[200:])}
    return Supervised(model_factory=factory, loss_function=loss, batch_size=8, **splits | settings)


def both(method, problem=None, **settings):
    arguments, settings = (method, problem or problem_of()), SETTINGS | settings
    return LiveSimulation(*arguments, **settings), simulate(*arguments, **settings)


def live_of(method, problem=None, **settings):
    return LiveSimulation(method, problem or problem_of(), **SETTINGS | settings)


def assert_same(run, expected):
    assert fingerprint(run) == fingerprint(expected)
    assert repr(run.metrics) == repr(expected.metrics)
    assert (run.stop, run.error, run.notes) == (expected.stop, expected.error, expected.notes)
    torch.testing.assert_close(run.buffers, expected.buffers, rtol=0, atol=0)


@pytest.mark.parametrize("method", METHODS.values())
def test_every_method_gives_the_run_of_simulate(method):
    live, expected = both(method(), Quadratic(), cluster=Cluster(workers=4), evaluator="serial")
    for number, _ in enumerate(live):
        if number == 5:
            live.result()
    assert_same(live.result(), expected)


@dataclass(frozen=True, kw_only=True)
class Drawing(AsyncSGD):
    """Draws from all global generators, so that it notices any draw of the loop's."""

    async def serve(self, node):
        worker, push = await node.recv(Push)
        scale = torch.rand(()).item() + np.random.rand() + random.random()
        node.apply(push.gradient * torch.tensor(scale), taken_at=push.taken_at)
        node.send(worker, Pull(node.parameters, node.version))


@pytest.mark.parametrize("method", [Drawing(), AllReduceSGD(), ADPSGD()], ids=repr)
def test_nothing_that_the_loop_does_changes_the_run(method):
    adam = partial(torch.optim.Adam, lr=0.01)
    live, expected = both(method, problem_of(noisy), optimizer=adam, track=["workers"])
    other = live_of(Drawing(), seed=1)
    for number, update in enumerate(live):
        torch.rand(3), np.random.rand(), random.random(), next(other, None)
        for tensor in (update.gradient, update.parameters, live.parameters, *live.workers):
            tensor.zero_()
        if number % 9 == 0:
            live.evaluate(live.workers[0]), live.model(live.parameters)(X), live.result()
    assert_same(live.result(), expected)


class Mixed(nn.Sequential):
    def forward(self, inputs):
        with torch.autocast("cpu"):
            return super().forward(inputs).float()


@contextlib.contextmanager
def doubles():
    torch.set_default_dtype(torch.float64)
    try:
        yield
    finally:
        torch.set_default_dtype(torch.float32)


@pytest.mark.parametrize(
    "mode", [torch.no_grad, torch.inference_mode, partial(torch.autocast, "cpu"), doubles]
)
def test_the_callers_modes_stay_the_callers(mode):
    def state():
        modes = torch.is_grad_enabled(), torch.is_autocast_enabled("cpu"), torch.get_default_dtype()
        return modes, torch.get_num_threads(), gc.get_threshold(), comparable_random_state()

    for factory in (mlp, lambda: Mixed(*mlp())):
        live, expected = both(Drawing(), problem_of(factory), plain=True)
        with mode():
            before = state()
            assert all(state() == before for _ in live)
        assert_same(live.result(), expected)


@pytest.mark.parametrize("threads", [1, 2])
def test_the_pools_results_need_no_thread(threads):
    def wide():
        return nn.Sequential(nn.Linear(8, 9000), nn.ReLU(), nn.Linear(9000, 3))

    live, expected = both(AsyncSGD(), problem_of(wide), threads=threads, budget=Budget(samples=80))
    assert expected.resolved["evaluator"] == "pool"
    running = set(threading.enumerate())
    assert all(set(threading.enumerate()) <= running for _ in live)
    assert_same(live.result(), expected)
    assert live.result().resolved["evaluator"] == ("serial" if threads == 1 else "pool")


def test_the_loop_may_change_what_the_loss_reads():
    weight = [1.0]
    problem = problem_of(loss=lambda out, y: weight[0] * nn.functional.cross_entropy(out, y))
    live = live_of(AllReduceSGD(), problem, budget=Budget(samples=32 * 130), evaluate_every=10**6)
    assert all(next(live).gradient.any() for _ in range(40))  # By now, `vmap` could have a trace.
    weight[0] = 0.0
    assert not [next(live) for _ in range(12)][-1].gradient.any()
    assert live.result().resolved["evaluator"] == "serial"


def test_updates_explain_the_model_and_the_trace():
    live = live_of(AsyncSGD(), clip_norm=0.5)
    before, updates = live.parameters, list(live)
    for update in updates:
        torch.testing.assert_close(update.parameters, before - 0.1 * update.gradient)
        before = update.parameters
    run = live.result()
    steps = run.trace.to_dataframe("steps")
    for name in ("node", "worker", "seconds", "staleness"):
        assert [getattr(update, name) for update in updates] == steps[name].tolist()
    for worker, rows in run.trace.to_dataframe("gradients").groupby("node"):
        assert [u.loss for u in updates if u.worker == worker] == rows["loss"].tolist()
    assert (updates[-1].samples, updates[-1].epoch) == (320, run.metrics[-1].epoch)
    assert torch.equal(live.parameters, run.vector)


def test_updates_of_several_gradients_of_loads_and_of_push_sum():
    update = next(live_of(SyncSGD()))
    assert (update.node, update.worker, update.staleness) == (4, None, 0)
    assert math.isnan(update.loss)
    live = live_of(FedAvg(local_steps=2))
    update = next(update for update in live if update.node == 4)
    assert update.gradient is None
    assert torch.equal(update.parameters, live.parameters)
    with pytest.raises(ValueError, match=r"an update by node\.load has no gradient"):
        live.named(update.gradient)
    live = live_of(StochasticGradientPush(), optimizer=partial(SGD, lr=0.0))
    start = live.parameters
    for update in live:
        torch.testing.assert_close(update.parameters, start)


@dataclass(frozen=True, kw_only=True)
class Recording(RoundRobinSGD):
    async def serve(self, node):
        worker, push = await node.recv(Push, source=node.version % len(node.workers))
        node.record("before", node.version)
        node.apply(push.gradient, taken_at=push.taken_at)
        node.record("after", node.version)
        node.send(worker, Pull(node.parameters, node.version))


def test_recorded_values_belong_to_their_update_even_if_one_event_causes_several():
    updates = list(live_of(Recording()))
    assert len({update.seconds for update in updates}) < len(updates)
    assert [u.recorded for u in updates] == [
        {"before": k, "after": k + 1} for k in range(len(updates))
    ]


def test_a_result_so_far_is_a_copy_that_calls_no_tracked_function():
    calls = []

    def count(state):
        calls.append(state.metrics.samples)
        return {"calls": len(calls)}

    live = live_of(AsyncSGD(), problem_of(noisy), track=[count, "lr"])
    next(update for update in live if update.samples >= 160)
    middle, parameters = live.result(), live.parameters
    digest, last = fingerprint(middle), middle.metrics[-1]
    assert (middle.stop, last.samples, last["learning_rate"]) == ("interrupted", 160, 0.1)
    assert math.isnan(last["calls"])
    assert last.loss == live.evaluate(parameters)["loss"]
    assert torch.equal(middle.model()(X), live.model(parameters)(X))
    assert len(list(live)) == 20
    assert calls == [row.samples for row in live.result().metrics] == [0, 120, 240, 320]
    assert (fingerprint(middle), len(middle.metrics)) == (digest, 3)


def test_a_tracked_function_gets_modules_and_named_vectors():
    def losses(state):
        module = state.model(state.parameters)
        assert not module.training
        assert torch.equal(state.named(state.parameters)["3.bias"], module[3].bias)
        return {"own": nn.functional.cross_entropy(module(X[200:]), Y[200:])}

    run = simulate(AsyncSGD(), problem_of(noisy), track=[losses], **SETTINGS)
    assert [row["own"] for row in run.metrics] == pytest.approx([row.loss for row in run.metrics])
    state = TrainingState(parameters=X, workers=[], ranks=[], metrics=None, evaluate=None)
    with pytest.raises(ValueError, match="does not come from a run"):
        state.model(X)


def test_a_shard_is_refused_by_name():
    live = live_of(AsyncSGD(servers=2))
    for function in (live.model, live.named, live.evaluate):
        with pytest.raises(
            ValueError, match=r"shape \(75,\), got \(\d+,\), which is one server's shard"
        ):
            function(next(live).parameters)


def test_departed_workers_are_left_out_and_a_lost_server_leaves_a_result():
    faults = (Fault(kind="crash", rank=1, at=0.02), Fault(kind="crash", rank=4, at=0.05))
    cluster = Cluster(workers=4, faults=faults)
    live, expected = both(FedAvg(local_steps=8), cluster=cluster, budget=Budget(samples=800))
    next(update for update in live if update.seconds > 0.05)
    assert (live.ranks, len(live.workers)) == ([0, 2, 3], 3)
    assert torch.equal(live.result().vector, live.parameters)
    list(live)
    assert_same(live.result(), expected)


def test_a_failure_ends_the_loop_and_is_printed(capsys):
    live, expected = both(AsyncSGD(), optimizer=partial(SGD, lr=1e30))
    capsys.readouterr()
    assert list(live)
    assert f"the run failed: {expected.error}" in capsys.readouterr().err
    assert not list(live)
    assert_same(live.result(), expected)


def failing_at(call, action):
    """Return a problem whose loss calls `action` at this gradient, once it has been armed."""
    left = [math.inf]

    def loss(outputs, targets):
        left[0] -= outputs.requires_grad
        if left[0] == 0 and outputs.requires_grad:
            action()
        return nn.functional.cross_entropy(outputs, targets)

    return problem_of(loss=loss), lambda: left.__setitem__(0, call)


def test_ctrl_c_takes_effect_between_events_and_loses_no_update():
    problem, arm = failing_at(10, partial(signal.raise_signal, signal.SIGINT))
    live, expected = both(AsyncSGD(), problem, plain=True)
    arm()
    updates = []
    with pytest.raises(KeyboardInterrupt):
        updates.extend(live)
    assert 0 < len(updates) < 10
    assert len(updates) + len(list(live)) == 40
    assert_same(live.result(), expected)


def interrupt_twice():
    signal.raise_signal(signal.SIGINT)
    signal.raise_signal(signal.SIGINT)


@pytest.mark.parametrize(
    ("action", "error"), [(lambda: 1 / 0, ZeroDivisionError), (interrupt_twice, KeyboardInterrupt)]
)
def test_it_cannot_continue_after_an_exception_inside_an_event(action, error):
    problem, arm = failing_at(10, action)
    live = live_of(AsyncSGD(), problem, plain=True)
    arm()
    with pytest.raises(error):
        list(live)
    with pytest.raises(RunError, match=f"cannot continue after {error.__name__}"):
        next(live)
    assert (live.result().stop, live.result().metrics[-1].samples) == ("interrupted", 72)


@dataclass(frozen=True, kw_only=True)
class Loading(offbeat.Method):
    synchronous = False

    async def step(self, node):
        node.load(node.parameters - 0.1 * (await node.gradient()).vector)


def test_a_run_without_updates_says_so(capsys):
    assert not list(live_of(Loading()))
    assert "node.load(x, node.version + 1, taken_at=...)" in capsys.readouterr().err


def test_arguments_that_only_simulate_has_are_refused():
    with pytest.raises(TypeError, match=r"argument 'directory'; use simulate\(\) for that"):
        live_of(AsyncSGD(), directory="run")
    with pytest.raises(TypeError, match=r"pass cluster=offbeat.Cluster\(workers=2\)"):
        live_of(AsyncSGD(), workers=2)


class Jittered(Dataset):
    def __len__(self):
        return 200

    def __getitem__(self, index):
        return X[index] + 0.1 * torch.randn(8), Y[index]


@pytest.mark.slow
def test_reader_processes_give_the_same_run_and_end_with_the_simulation():
    problem = problem_of(train=Jittered(), num_workers=1)
    live, expected = both(AsyncSGD(), problem)
    assert all(live.result() for _ in live)
    assert_same(live.result(), expected)
    processes, threads = set(multiprocessing.active_children()), set(threading.enumerate())
    next(live := live_of(AsyncSGD(), problem))
    assert set(multiprocessing.active_children()) - processes
    del live
    assert set(multiprocessing.active_children()) <= processes
    assert set(threading.enumerate()) <= threads
