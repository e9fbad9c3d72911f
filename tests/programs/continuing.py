"""The relations of the traits `callback` and `mishap`, which concern repeated calls."""

import shutil
from functools import partial

import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR

import offbeat
from offbeat.schedule import TorchSchedule
from tests.support.kills import restore, states_during

from . import calls, models
from .comparisons import assert_same


class Weighted(nn.Module):
    """A loss with a weight, a meter and a teacher, which is twice as large in training mode."""

    def __init__(self, loss):
        super().__init__()
        self.loss, self.weight, self.values = loss, 1.0, []
        self.teacher = nn.Parameter(torch.ones(20_000), requires_grad=False)

    def forward(self, outputs, targets):
        if not self.training:
            return self.loss(outputs, targets)
        self.values.append(0.0)
        weight = 2 * self.weight * float(self.teacher[-1])
        return weight * self.loss(outputs, targets) / (1 + len(self.values) / 10)


class Callback:
    """Anneals weight and teacher, empties the meter, or stops at the fifth call it remembers."""

    def __init__(self, kind, loss):
        self.kind, self.loss, self.calls = kind, loss, 0

    def track(self, state):
        self.calls += 1
        if self.kind == "meter":
            self.loss.values.clear()
        return {"calls": self.calls}

    def progress(self, row):
        if self.kind == "annealing":
            self.loss.weight *= 0.5
            self.loss.teacher.data.mul_(0.9)
        if self.kind == "stopping" and self.calls == 5:
            raise StopIteration

    def state_dict(self):
        return {"calls": self.calls}

    def load_state_dict(self, state):
        self.calls = state["calls"]


def _train(program, times, wrap=lambda loss: loss, **overrides):
    return offbeat.simulate(**_settings(program, times, wrap) | overrides)


def _settings(program, times, wrap=lambda loss: loss):
    """Train for some `times` the usual samples, with objects as new as in another process."""
    loss = Weighted(models.loss_of(program))
    settings = calls.arguments(program.but(budget="samples"))
    vars(settings["problem"])["loss_function"] = wrap(loss)
    settings["budget"] = offbeat.Budget(samples=times * settings["budget"].samples)
    if program.callback:
        callback = Callback(program.callback, loss)
        settings |= {"track": [*settings["track"], callback.track], "progress": callback.progress}
    return settings


def same_objects(program, run, folder):
    """With one loss and callback, the runs of a sweep and a continued run equal separate ones."""
    if program.callback not in ("annealing", "meter"):
        return

    def settings():
        made = _settings(program, 2)
        progress = made.pop("progress")
        return made | {"track": [*made["track"], lambda state: progress(state.metrics)]}

    expected = offbeat.simulate(**settings())
    if expected.error:
        return
    swept = settings()
    method, problem, seed = (swept.pop(name) for name in ("method", "problem", "seed"))
    sweep = offbeat.run_sweep(method, problem, {"seed": [seed + 1, seed]}, progress=False, **swept)
    assert_same(expected, sweep.runs[1])
    longer = settings() | {"directory": folder, "checkpoint": 1e-9, "resume": True}
    offbeat.simulate(**longer | {"budget": offbeat.Budget(samples=longer["budget"].samples // 2)})
    assert_same(expected, offbeat.simulate(**longer))


def continued(program, run, folder):
    """A script that trains and then continues gives the uninterrupted runs, even a second time."""

    def script(directory):
        saving = {"directory": directory, "checkpoint": 1e-9, "resume": True}
        return [_train(program, times, **saving) for times in (1, 2)]

    expected = [_train(program, times) for times in (1, 2)]
    if any(each.error for each in expected):
        return
    if program.mishap == "kill":
        _, states = states_during(script, folder / "run")
        shutil.rmtree(folder / "run")
        restore(states[program.number % len(states)], folder / "run")
    for _ in range(2):
        for one, other in zip(expected, script(folder / "run"), strict=True):
            assert_same(one, other)


def mishap(program, run, folder):
    """A mistake is named, and an evaluation has the loss of eval mode."""
    if program.mishap == "training_mode":
        first = _train(program, 1).metrics[0].loss
        assert first == run.metrics[0].loss or abs(first / run.metrics[0].loss - 1) < 0.05, "mode"
    elif program.mishap == "closure":
        notes = _train(program, 1, lambda loss: lambda *pair: loss(*pair)).notes
        assert any("loss.values in" in note for note in notes), f"closure: {notes}"
    elif program.mishap == "negative_rate":
        schedule = TorchSchedule(partial(LambdaLR, lr_lambda=lambda k: 1 - k), every="step")
        message = "no error"
        try:
            _train(program, 1, schedule=schedule)
        except ValueError as error:
            message = str(error)
        assert "LambdaLR makes" in message, f"negative rate: {message}"
    elif program.mishap == "bad_batch" and program.model not in models.TOKEN_MODELS:
        _repair(program.but(micro_batch=None), folder)


def _repair(program, folder):
    def train(factor, **saving):
        def augment(inputs, targets):
            return torch.utils._pytree.tree_map(lambda x: x * factor, inputs), targets

        problem = calls.problem_of(program)
        vars(problem)["augment"] = augment
        return calls.simulate(program, problem=problem, **saving)

    if "minibatch contains" in str(train(torch.nan, directory=folder, resume=True).error):
        assert_same(train(1.0), train(1.0, directory=folder, resume=True))
