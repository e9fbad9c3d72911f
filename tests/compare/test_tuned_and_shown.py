"""What `over` tunes, and what a comparison shows about its settings."""

from functools import partial

import pytest
from torch.optim import SGD, Adam
from torch.optim.lr_scheduler import CosineAnnealingLR

from offbeat import Budget, Cluster, compare_methods, compare_runs, methods
from offbeat.experiments.config import experiment_of
from offbeat.methods import AsyncSGD, DelayCompensatedSGD, LocalSGD
from offbeat.problems import LeastSquares
from offbeat.report.runs.curves import chart_of
from offbeat.results.reading.rankings import rankings
from offbeat.results.rows.settings import with_batch_size
from offbeat.runs.naming import without_replaced
from offbeat.schedule import TorchSchedule
from tests.support.curves import with_losses

COSINE = TorchSchedule(partial(CosineAnnealingLR, T_max=1), every="step")
SIZES = {"problem.batch_size": [32, 8]}


def compared(*listed, **options):
    settings = {
        "cluster": Cluster(workers=2),
        "budget": Budget(samples=32),
        "evaluate_every": 32,
        "seeds": [0],
    }
    return compare_methods(listed, LeastSquares(), rates=[0.01], plain=True, **settings | options)


def test_the_schedule_and_batch_size_are_tuned_and_reloaded(tmp_path):
    over = SIZES | {"schedule.factory.T_max": [9]}
    result = compared(AsyncSGD(), schedule=COSINE, over=over, directory=tmp_path)
    final = result.entries[0].runs[0].experiment
    assert (final.batch_size, final.schedule.factory.keywords) == (8, {"T_max": 9})
    assert (
        "Optimizer: SGD. Schedule: TorchSchedule(factory=CosineAnnealingLR, " in result.table().note
    )
    assert "not tuned" not in result.answer
    assert str(result).endswith(result.answer)
    assert str(compare_runs(tmp_path)) == str(result)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"over": SIZES, "tune_for": "time"}, "batch_size for time"),
        ({"over": SIZES, "budget": Budget(seconds=1)}, "under a budget in seconds"),
        ({"over": SIZES, "full_batch": True}, "without full_batch"),
        ({"over": {"problem.batch_size": [0.5]}}, "is 0.5; list whole numbers"),
        ({"over": {"schedule.warmup": ["long"]}}, "warmup is the text 'long'"),
        ({"over": {"schedule.T_max": [2]}, "schedule": COSINE}, "mean schedule.factory.T_max"),
    ],
)
def test_what_cannot_be_tuned_is_refused(options, message):
    with pytest.raises(ValueError, match=message):
        compared(AsyncSGD(), **options)


def make(batch_size: int = 8) -> LeastSquares:
    return LeastSquares(batch_size=batch_size)


def test_a_problems_function_is_given_the_tuned_batch_size():
    problem = experiment_of({"method": "AsyncSGD", "problem": f"{__name__}.make"}, "").problem
    tuned = with_batch_size(problem, 4)
    assert (tuned.batch_size, tuned.made_by["init_args"]) == (4, {"batch_size": 4})


@pytest.mark.parametrize(("strength", "delay"), [(0.04, 0), (4, 1)])
def test_the_answer_says_why_delay_compensation_cannot_help(strength, delay):
    result = compared(AsyncSGD(), DelayCompensatedSGD(strength=strength), delay=delay, tune="none")
    assert ('over={"method.strength"' in result.answer) == (strength == 0.04)
    assert (". DelayCompensatedSGD can see the staleness" in result.answer) == bool(delay)
    assert not any(run.shortfall for run in result.summary.runs)


def test_only_the_named_argument_is_dropped_from_a_value():
    text = "A(inner=B(betas=[1, 2], lr=1), lr=2)"
    assert without_replaced("a", text, ["a.lr"]) == "A(inner=B(betas=[1, 2], lr=1))"
    assert without_replaced("a", text, ["a.inner.lr"]) == "A(inner=B(betas=[1, 2]), lr=2)"


def test_a_replaced_rate_is_stored_but_not_shown():
    varying = {"optimizer": [partial(SGD, lr=0.0123, momentum=0.9), partial(Adam, lr=0.0123)]}
    result = compared(methods.SGD(), varying=varying, cluster=Cluster(workers=1))
    assert [row[:2] for row in result.table().rows] == [
        ["SGD", "SGD(momentum=0.9)"],
        ["SGD", "Adam"],
    ]
    assert result.rows()[1]["optimizer"] == "Adam(lr=0.0123)"
    call = 'call offbeat.effect(comparison, "optimizer").'
    assert str(result).endswith(call)
    assert call in result._repr_html_()


def test_neither_the_figure_nor_the_answer_drops_a_method():
    varying = {"method.local_steps": [1, 2]}
    result = compared(LocalSGD(), varying=varying, one_machine=True, tune="none", target="loss=1")
    for entry, loss in zip(result.entries, (3, 2, 0.5), strict=True):
        entry.runs[0] = with_losses(entry.runs[0], [4, loss])
    (ranking,) = rankings(result)
    assert chart_of(ranking, ["final-loss"]).panels[0].references == {"SGD (one machine)": 0.5}
    for answer in (result.answer, ranking.answer):
        assert "Never reached by: LocalSGD." in answer
