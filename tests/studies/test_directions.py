"""Whether a study takes higher or lower values of a measure as better."""

import math
from functools import partial

import pytest
import torch
from torch import nn

from offbeat.problems import Split, Supervised
from offbeat.studies import load_results, load_study, run_study
from offbeat.studies.curves import best
from offbeat.studies.execute import _say_assumed_goals
from offbeat.studies.results import tuning_table
from offbeat.studies.runners.base import Record
from tests.support.failures import DIVERGENCE

X = torch.randn(128, 4, generator=torch.Generator().manual_seed(0))
STUDY = """
question: Does it learn?
seeds: 1
settings: {method: AllReduceSGD, workers: 2, budget.samples: 256, evaluate_every: 64}
measures:
  final: "tail('accuracy', 2)"
  time: "time_to('hits', 0.8)"
  expected_time: "time_to('accuracy', 0.8)"
  peak: "best('hits')"
  expected_peak: "best('accuracy')"
  cost: "needed('samples', 'hits')"
  expected_cost: "needed('samples', 'accuracy')"
parts:
  main:
    over: {budget.samples: [64, 256]}
    tune: {over: {optimizer.lr: [0.0001, 0.5]}, by: BY}
"""


class Hits:
    """The accuracy, under a name that does not show its direction."""

    higher_is_better = True

    def reset(self):
        self.hits = []

    def update(self, outputs, targets):
        self.hits += (outputs.argmax(1) == targets).tolist()

    def compute(self):
        return sum(self.hits) / len(self.hits)


def study_by(by, folder):
    data = Split(X, X[:, :2].argmax(1))
    problem = Supervised(
        model_factory=partial(nn.Linear, 4, 2),
        train=data,
        validation=data,
        test=data,
        loss_function=nn.CrossEntropyLoss(),
        batch_size=8,
        metrics={"hits": Hits()},
    )
    (path := folder / "mine.yaml").write_text(STUDY.replace("BY", by), encoding="utf-8")
    return load_study(path, overrides={"problem": problem})


def test_measures_and_tuning_follow_the_direction_that_a_metric_declares(tmp_path, capsys):
    study, out = study_by("hits", tmp_path), tmp_path / "out"
    for result in (run_study(study, out), run_study(study, out), load_results(study, out)):
        rows = result.to_dataframe()
        for name in ("time", "peak", "cost"):
            assert list(rows[name]) == pytest.approx(list(rows[f"expected_{name}"]))
        assert 0 < rows["time"][1] < math.inf
        assert list(rows["optimizer.lr"]) == [0.5, 0.5]
        assert tuning_table(result).rows[0][3].startswith("highest hits")
    assert "goal" not in capsys.readouterr().err


@pytest.mark.parametrize(("is_higher_better", "worst"), [(True, -math.inf), (False, math.inf)])
def test_a_diverged_run_has_the_worst_value(is_higher_better, worst):
    record = Record(error=DIVERGENCE, directions={"score": is_higher_better})
    assert best(record, "score") == worst


@pytest.mark.parametrize(
    ("by", "rate", "direction"), [("final", 0.0001, "lowest"), ("final, goal: max", 0.5, "highest")]
)
def test_a_measure_without_a_goal_is_minimized_with_a_notice(by, rate, direction, tmp_path, capsys):
    result = run_study(study_by(by, tmp_path), tmp_path / "out")
    assert result.searches[0].selected == {"optimizer.lr": rate}
    assert tuning_table(result).rows[0][3].startswith(f"{direction} final")
    assert ("add `goal: max`" in capsys.readouterr().err) == (direction == "lowest")


def test_a_built_in_study_gets_no_notice(capsys):
    study = load_study("schedules")
    assert any(part.tune.by in study.measures_of(name) for name, part in study.parts.items())
    _say_assumed_goals(study, dict.fromkeys(study.parts, (1, 1)))
    assert capsys.readouterr().err == ""
