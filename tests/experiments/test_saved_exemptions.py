"""Ambiguous input is refused in new work, but saved work opens and continues with it."""

import copy
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat import Budget, Experiment
from offbeat.methods import AsyncSGD
from offbeat.problems import CSV, LeastSquares, Split, Supervised
from offbeat.schedule import Constant, Steps

SMALL = {
    "problem": LeastSquares(dimension=4, samples=64, batch_size=4),
    "cluster": offbeat.Cluster(workers=2),
    "optimizer": partial(torch.optim.SGD, lr=0.01),
    "budget": Budget(samples=400),
    "evaluate_every": 100,
}


def simulate(**settings):
    return offbeat.simulate(AsyncSGD(), **SMALL | settings)


def sweep(seeds, **settings):
    return offbeat.run_sweep(AsyncSGD(), over={"seed": seeds}, **SMALL | settings)


def compare(seeds, **settings):
    return offbeat.compare_methods([AsyncSGD()], tune="none", seeds=seeds, **SMALL | settings)


def early_milestones(folder):
    return {"schedule": Steps(milestones=(3, 4))}, "pass epochs instead of milestones"


def short_warmup(folder):
    return {"schedule": Constant(warmup=3)}, "one minibatch of 4; pass warmup_epochs"


class Distilling(nn.Module):
    def __init__(self):
        super().__init__()
        self.teacher = nn.Linear(1, 1)

    def forward(self, outputs, targets):
        return F.mse_loss(outputs, self.teacher(targets))


def trainable_teacher(folder):
    data = Split(torch.ones(64, 1), torch.ones(64, 1))
    problem = Supervised(
        model_factory=partial(nn.Linear, 1, 1),
        train=data,
        test=data,
        loss_function=Distilling(),
        batch_size=4,
    )
    return {"problem": problem}, "no optimizer would update it"


def two_spellings(folder):
    path = folder / "churn.csv"
    path.write_text("size,churn\n" + "1,no\n2,yes\n3,Yes\n" * 20)
    return {"problem": CSV(path=path, batch_size=4)}, "spell them alike"


@pytest.fixture(params=[early_milestones, short_warmup, trainable_teacher, two_spellings])
def ambiguous(request, tmp_path):
    """Settings that new work refuses, and a part of the error."""
    return request.param(tmp_path)


@pytest.fixture
def as_earlier_release(monkeypatch):
    """Return a function that makes a call without the refusals."""
    initialize = Experiment.__post_init__

    def exempt(experiment):
        initialize(experiment)
        vars(experiment)["_is_saved"] = True
        if isinstance(experiment.problem, CSV):
            vars(experiment.problem)["_is_saved"] = True

    def call(function, *arguments, **settings):
        with monkeypatch.context() as patch:
            patch.setattr(Experiment, "__post_init__", exempt)
            if "problem" in settings:
                settings["problem"] = copy.copy(settings["problem"])
            function(*arguments, **settings)

    return call


def test_a_new_run_is_refused_and_a_saved_one_resumes(ambiguous, as_earlier_release, tmp_path):
    settings, message = ambiguous
    saving = {"directory": tmp_path / "run", "checkpoint": 1e-9, **settings}

    def interrupt(row):
        if row.samples >= 200:
            raise KeyboardInterrupt

    with pytest.raises(ValueError, match=message):
        simulate(**settings)
    with pytest.raises(KeyboardInterrupt):
        as_earlier_release(simulate, progress=interrupt, **saving)
    assert simulate(resume=True, **saving).metrics[-1].samples == 400


def test_a_finished_run_is_loaded_and_continued(ambiguous, as_earlier_release, tmp_path):
    saving = {"directory": tmp_path / "run", "checkpoint": 60, "resume": True, **ambiguous[0]}
    as_earlier_release(simulate, **saving)
    assert simulate(**saving).metrics[-1].samples == 400
    assert simulate(budget=Budget(samples=480), **saving).metrics[-1].samples == 480


@pytest.mark.parametrize("grid", [sweep, compare])
def test_repeating_a_refused_grid_does_not_exempt_it(grid, ambiguous, tmp_path, capsys):
    settings, message = ambiguous
    for _ in range(2):
        try:
            grid([0], directory=tmp_path / "grid", **settings)
        except ValueError as error:
            print(error)
        assert message in " ".join("".join(capsys.readouterr()).split())


@pytest.mark.parametrize(
    "settings",
    [
        {"schedule": Steps(milestones=(3, 5))},
        {"schedule": Steps(milestones=())},
        {"schedule": Steps(epochs=(0.01,))},
        {"schedule": Steps(milestones=(100,)), "budget": Budget(epochs=1000, train_loss=1e9)},
        {"schedule": Constant(warmup=4)},
    ],
)
def test_a_schedule_that_can_be_meant_in_samples_trains(settings):
    assert simulate(**settings).error is None


def test_a_saved_run_on_two_spellings_predicts(as_earlier_release, tmp_path):
    settings, _ = two_spellings(tmp_path)
    as_earlier_release(simulate, directory=tmp_path / "run", **settings)
    run = offbeat.load_run(tmp_path / "run")
    problem = run.experiment.problem
    assert problem.classes == ["Yes", "no", "yes"]
    assert len(problem.predict(run.model(), problem.path)) == 60
