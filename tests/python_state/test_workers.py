"""Each worker has its own Python state, like a process with its own model and loss under DDP."""

import itertools
import signal
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import offbeat
from offbeat.methods import AllReduceSGD, AsyncSGD
from offbeat.problems import IID, Split, Supervised, shard
from offbeat.python_state import baseline

from .gains import GAINS, Attribute, History, InPlace

WORKERS, BATCH, STEPS = 3, 8, 8
X = torch.randn(WORKERS * BATCH, 4, generator=torch.Generator().manual_seed(0))
Y = X.sum(1, keepdim=True)
SGD = partial(torch.optim.SGD, lr=0.05)


def make_model(gain=nn.Identity):
    linear = nn.Linear(4, 1, bias=False)
    nn.init.constant_(linear.weight, 0.1)
    return nn.Sequential(linear, gain())


class Loss(nn.Module):
    def __init__(self, gain=nn.Identity):
        super().__init__()
        self.gain, self.weight = gain(), 1.0

    def forward(self, outputs, targets):
        return self.weight * F.mse_loss(self.gain(outputs), targets)


def problem_of(factory=make_model, loss=F.mse_loss, **options):
    data = TensorDataset(X, Y)
    return Supervised(
        model_factory=factory,
        loss_function=loss,
        train=data,
        test=data,
        batch_size=BATCH,
        validation=0,
        **options,
    )


def train(problem, method=None, **options):
    cluster, budget = offbeat.Cluster(workers=WORKERS), offbeat.Budget(epochs=STEPS)
    options = {"cluster": cluster, "budget": budget, "optimizer": SGD} | options
    return offbeat.simulate(method or AllReduceSGD(), problem, **options)


def train_like_ddp(factory, make_loss):
    """Return the first worker's model and loss. Each worker's shard is one batch."""
    workers = [(factory(), make_loss(), rows) for rows in shard(IID(), Y, WORKERS, 0)]
    for _ in range(STEPS):
        gradients = [
            torch.autograd.grad(loss(model(X[rows]), Y[rows]), model[0].weight)[0]
            for model, loss, rows in workers
        ]
        for model, _, _ in workers:
            model[0].weight.data -= 0.05 * torch.stack(gradients).mean(0)
    return workers[0][:2]


def interrupted_and_resumed(problem, directory, **options):
    def interrupt(row):
        if row.epoch >= STEPS / 2 and not interrupts:
            interrupts.append(row)
            signal.raise_signal(signal.SIGINT)

    interrupts = []
    signal.signal(signal.SIGINT, signal.default_int_handler)
    options |= {"directory": directory, "checkpoint": 1000}
    with suppress(KeyboardInterrupt):
        train(problem, progress=interrupt, **options)
    assert any(directory.glob("checkpoints/*/checkpoint.json"))
    return train(problem, resume=True, **options)


@pytest.mark.parametrize("gain", GAINS)
@pytest.mark.parametrize("owner", ["model", "loss"])
def test_a_run_equals_a_loop_with_an_instance_for_each_worker(gain, owner):
    factory = partial(make_model, gain if owner == "model" else nn.Identity)
    make_loss = partial(Loss, gain if owner == "loss" else nn.Identity)
    model, loss = train_like_ddp(factory, make_loss)
    problem = problem_of(factory, make_loss())
    tracked = []
    track = [lambda state: tracked.append(state.model(state.parameters))]
    run = train(problem, track=track, evaluate_every=2 * len(X))
    with torch.no_grad():
        outputs = model(X)
        assert run.metrics[-1].loss == pytest.approx(loss(outputs, Y).item(), rel=1e-4)
        torch.testing.assert_close(run.model()(X), outputs)
        torch.testing.assert_close(tracked[-1](X), outputs)
    # Nothing of this run, or of its checks and evaluations, reaches the next one.
    assert torch.equal(train(problem).vector, run.vector)


@pytest.mark.parametrize("gain", GAINS)
def test_checkpoints_and_saved_runs_have_the_state(gain, tmp_path):
    problem = problem_of(partial(make_model, gain), Loss(gain))
    options = {"method": AsyncSGD(), "optimizer": partial(SGD, lr=0.005)}
    expected = train(problem, **options)
    resumed = interrupted_and_resumed(problem, tmp_path, **options)
    assert torch.equal(resumed.vector, expected.vector)
    assert resumed.metrics[-1] == expected.metrics[-1]
    loaded = train(problem, directory=tmp_path, resume=True, **options)
    with torch.no_grad():
        assert torch.equal(loaded.model()(X), expected.model()(X))


def test_estimating_batch_norm_after_a_resumption_keeps_the_state_of_the_loss(tmp_path):
    def factory():
        return make_model(partial(nn.BatchNorm1d, 1))

    problem = replace(problem_of(factory, Loss(Attribute)), train=Split(X, Y))
    resumed = interrupted_and_resumed(problem, tmp_path)
    assert torch.equal(resumed.vector, train(problem).vector)


def test_analyze_uses_the_state_of_the_model_and_the_loss(tmp_path):
    problem = problem_of(partial(make_model, Attribute), Loss(Attribute))
    run = train(problem, directory=tmp_path)
    (loss,) = offbeat.analyze(tmp_path, problem=problem, measures=["trace"]).columns()["loss"]
    assert loss == pytest.approx(run.metrics[-1].loss, rel=1e-4)
    assert problem.loss_function.gain.step == 0


def test_the_worker_with_the_most_gradients_leads():
    cluster = offbeat.Cluster(workers=WORKERS, slow={0: 4.0})
    run = train(problem_of(partial(make_model, Attribute)), AsyncSGD(), cluster=cluster)
    counts = Counter(run.trace.gradients["node"].tolist())
    assert run.model()[1].step == max(counts.values()) > counts[0]


def test_progress_sees_the_leader_and_its_changes_reach_every_worker():
    def progress(row):
        steps.append(loss.gain.step)
        if len(steps) == 4:
            loss.gain.step, loss.weight = 0, 0.0

    loss, steps = Loss(Attribute), []
    run = train(problem_of(loss=loss), progress=progress, evaluate_every=len(X))
    assert steps == [0, 1, 2, 3, 1, 2, 3, 4, 5]
    assert (loss.gain.step, loss.weight) == (0, 0.0)
    assert not run.trace.gradients["loss"][3 * WORKERS :].any()


def test_a_tracked_function_sees_the_leader_and_advances_it_by_calling_the_loss():
    def step(state):
        state.evaluate(state.parameters)
        before = loss.gain.step
        if before:
            loss(Y, Y)
        return {"step": before}

    loss = Loss(Attribute)
    run = train(problem_of(loss=loss), track=[step], evaluate_every=len(X))
    assert [row["step"] for row in run.metrics] == [0, *range(1, 2 * STEPS, 2)]


def test_a_tracked_function_empties_the_list_of_every_worker():
    def count(state):
        found = len(loss.values)
        loss.values.clear()
        return {"count": found}

    class Meter(nn.MSELoss):
        def forward(self, outputs, targets):
            self.values += [0.0] * self.training
            return super().forward(outputs, targets)

    loss = Meter()
    loss.values = []
    run = train(problem_of(loss=loss), track=[count], evaluate_every=2 * len(X))
    assert [row["count"] for row in run.metrics] == [0, 2, 2, 2, 2]


def test_a_list_that_other_code_assigns_is_each_workers_own():
    def progress(row):
        lengths.append(len(loss.gain.means))
        loss.gain.means = []

    loss, lengths = Loss(History), []
    train(problem_of(loss=loss), progress=progress, evaluate_every=2 * len(X))
    assert lengths == [0, 2, 2, 2, 2]


def test_the_final_model_gets_its_own_copy_of_a_shared_config():
    class Configured(Attribute):
        def __init__(self):
            super().__init__()
            self.config = config

        def advance(self, x):
            self.config.step += 1

    config = SimpleNamespace(step=0)
    model = train(problem_of(partial(make_model, Configured))).model()
    assert (model[1].config.step, config.step) == (STEPS, 0)


@pytest.mark.parametrize("evaluator", ["vmap", "pool"])
def test_a_counter_stays_with_its_worker_under_an_explicit_evaluator(evaluator):
    problem = problem_of(loss=Loss(Attribute))
    assert torch.equal(train(problem, evaluator=evaluator).vector, train(problem).vector)


class Iterating(Attribute):
    def advance(self, x):
        if not self.step:
            self.steps = itertools.count(1)
        self.step = next(self.steps)


def test_state_that_cannot_be_stored_refuses_checkpoints_only(tmp_path, capsys):
    problem = problem_of(partial(make_model, Iterating))
    with pytest.raises(ValueError, match=r"sets model\.1\.steps to a count that cannot be stored"):
        train(problem, directory=tmp_path / "refused", checkpoint=1000)
    run = train(problem, directory=tmp_path / "saved")
    assert run.model()[1].step == STEPS
    assert "model.1.steps has its initial value" in capsys.readouterr().err


def test_a_write_to_a_tensor_that_is_too_large_to_copy_is_refused(monkeypatch):
    monkeypatch.setattr(baseline, "MAX_BYTES", 0)
    run = train(problem_of(partial(make_model, InPlace)))
    assert "training writes to model.1.steps, which is too large" in run.error


def test_the_advice_for_unsaved_data_gives_the_model_with_its_state(tmp_path):
    problem = problem_of(partial(make_model, Attribute))
    train(problem, directory=tmp_path)
    with pytest.raises(ValueError, match="`simulate` with `resume=True`"):
        offbeat.load_run(tmp_path).model()
    assert train(problem, directory=tmp_path, resume=True).model()[1].step == STEPS


def test_a_damaged_file_of_the_state_is_named(tmp_path):
    train(problem_of(partial(make_model, Attribute)), directory=tmp_path)
    (tmp_path / "python_state.safetensors").write_bytes(b"")
    with pytest.raises(ValueError, match=r"python_state\.safetensors cannot be read"):
        offbeat.load_run(tmp_path)


@pytest.mark.slow
@pytest.mark.linux
def test_a_real_run_keeps_the_state_when_it_is_resumed_and_replayed(tmp_path):
    from offbeat.real.processes.coordination.processes import run_processes
    from offbeat.training.checkpoint import latest_checkpoint
    from offbeat.training.replay import replay_run

    factory = partial(make_model, History)
    problem = problem_of(factory, Loss(Attribute))
    experiment = train(problem).experiment
    half = replace(experiment, budget=offbeat.Budget(epochs=STEPS // 2))
    run_processes(half, directory=tmp_path, checkpoint_every=1000)
    run = run_processes(experiment, directory=tmp_path, resume=latest_checkpoint(tmp_path)[0])
    replayed = replay_run(run.experiment, tmp_path / "journals")
    model, loss = train_like_ddp(factory, partial(Loss, Attribute))
    assert torch.equal(replayed.vector, run.vector)
    with torch.no_grad():
        for each in (run, replayed):
            torch.testing.assert_close(each.model()(X), model(X))
            assert each.metrics[-1].loss == pytest.approx(loss(model(X), Y).item(), rel=1e-4)
