"""What the runs of a comparison or sweep evaluate, and how often."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from offbeat import Budget, Cluster, compare_methods
from offbeat.compare.tuning.tasks import TuningRun
from offbeat.methods import SGD
from offbeat.problems import Split, Supervised
from offbeat.simulator import evaluation_schedule
from offbeat.util.notices import say_once

X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
TRAIN, TEST = (Split(part, part[:, :3].argmax(1)) for part in X.split(40))
PROBLEM = Supervised(
    model_factory=partial(nn.Linear, 4, 3),
    train=TRAIN,
    validation=TEST,
    test=TEST,
    loss_function=F.cross_entropy,
    batch_size=4,
)
SETTINGS = {"cluster": Cluster(workers=1, backward=0), "budget": Budget(samples=240)}


@pytest.fixture(autouse=True)
def costly(monkeypatch):
    limits = evaluation_schedule.LIMITS._replace(small_work=0)
    monkeypatch.setattr(evaluation_schedule, "LIMITS", limits)


def compare(seeds=(0,), **settings):
    return compare_methods(
        [SGD()], PROBLEM, rates=[0.1], seeds=seeds, tuning_seeds=[9], **SETTINGS, **settings
    )


def points(comparison):
    return [len(run.metrics) for run in comparison.entries[0].runs]


@pytest.mark.parametrize("timing", [{"target": 0.5}, {"seconds": 0.3}])
def test_final_runs_keep_every_evaluation_only_to_compare_times(tmp_path, capsys, timing):
    say_once.cache_clear()
    assert points(compare(directory=tmp_path)) == [6]
    assert points(compare(directory=tmp_path, **timing)) == [31]
    assert "comparing times needs more evaluations" in capsys.readouterr().err
    assert points(compare(directory=tmp_path, target=0.6)) == [31]
    assert "to train" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("target", "recorded"),
    [(None, []), ("train_loss", ["train_loss", "learning_rate"])],
)
def test_a_trial_computes_only_what_selects_its_rate(monkeypatch, target, recorded):
    rows = []
    finish = TuningRun.finish

    def record(self, outcome, folder):
        rows.extend(outcome.run.metrics)
        return finish(self, outcome, folder)

    monkeypatch.setattr(TuningRun, "finish", record)
    final = compare(target=target, track=["lr"]).entries[0].runs[0].metrics[-1]
    assert len(rows) == 2
    assert [name for name in ("train_loss", "learning_rate") if rows[-1].get(name) > 0] == recorded
    assert final.train_loss > 0
    assert final["learning_rate"] > 0
