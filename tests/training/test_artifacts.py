"""Results that could mislead are marked in notes, tables and captions, also after loading."""

import math
from dataclasses import replace

import pytest

import offbeat
from offbeat import Budget, Cluster, Fault, compare_methods
from offbeat.cli.commands import compare as compare_command
from offbeat.methods import (
    ADPSGD,
    SGD,
    AsyncLocalSGD,
    FedBuff,
    HierarchicalLocalSGD,
    LocalSGD,
    SlowMo,
)
from offbeat.problems import LeastSquares
from offbeat.report.html.staleness import staleness_data
from offbeat.report.runs.curves import chart_of
from offbeat.report.tables import footnotes
from offbeat.results.reading.rankings import rankings
from offbeat.results.sweeps.row import row_fields
from offbeat.runs.curves import progress_axis
from offbeat.runs.outcome import artifacts_of, barely_trained
from offbeat.runs.run import load_run
from offbeat.runs.setting_text import problem_name


def simulate(method, workers=4, steps=12, crashes=(), at=0.03, **settings):
    faults = [Fault(kind="crash", rank=rank, at=at) for rank in crashes]
    return offbeat.simulate(
        method,
        LeastSquares(batch_size=16),
        cluster=Cluster(workers=workers, faults=faults),
        budget=Budget(samples=16 * workers * steps),
        evaluate_every=100_000,
        **settings,
    )


@pytest.mark.parametrize(
    ("method", "crashes", "label", "text"),
    [
        (SGD(), (), "never communicated", "run it with one worker"),
        (LocalSGD(local_steps=13), (), "never averaged", "before its first average"),
        (HierarchicalLocalSGD(), (), "averaged only in groups", "at step 16"),
        (ADPSGD(), (0, 2), "split into parts", "into 2 parts"),
        (SlowMo(period=12), (), "also averaged every 8 steps", "the period is 12"),
    ],
)
def test_an_artifact_is_marked_but_is_no_shortfall(method, crashes, label, text, tmp_path):
    fresh = simulate(method, crashes=crashes)
    fresh.save(tmp_path)
    for run in fresh, load_run(tmp_path):
        assert run.shortfall is None
        assert sum(text in note for note in run.notes) == 1
        assert row_fields(run)["shortfall"] == label
        (ranking,) = rankings(run)
        table = ranking.table.table()
        assert any(cell.endswith(label) for cell in table.rows[0])
        assert text in table.note
        assert text in chart_of(ranking, ["loss"]).caption


@pytest.mark.parametrize(
    ("method", "settings"),
    [
        (SGD(), {"workers": 1}),
        (LocalSGD(local_steps=12), {}),
        (HierarchicalLocalSGD(block_steps=3), {}),
        (HierarchicalLocalSGD(group_size=4), {}),
        (ADPSGD(), {"crashes": (0, 1)}),
        (ADPSGD(), {"crashes": (0, 2), "at": 9.0}),
        (SlowMo(period=4), {}),
        (SlowMo(period=12, inner=LocalSGD(local_steps=3)), {}),
    ],
)
def test_a_similar_sound_run_is_not_marked(method, settings):
    assert artifacts_of(simulate(method, **settings)) == []


def test_a_comparison_notes_an_untrained_row_and_a_target_without_effect(tmp_path):
    experiment = simulate(SGD(), workers=1).experiment
    sound = compare_methods([SGD()], experiment, rates=[0.1], seeds=[0])
    assert sound.summary.shortfall_notes == []
    result = compare_methods(
        [SGD()], experiment, rates=[1e-4], target="accuracy", directory=tmp_path, seeds=[0]
    )
    (loaded,) = rankings(tmp_path)
    caption = chart_of(loaded, ["loss"]).caption
    for text in result.table().note, " ".join(footnotes(result)), loaded.answer, caption:
        assert "SGD: the model barely trained" in text
        assert "the problem has no accuracy" in text


def test_an_untrained_row_is_marked_however_it_got_its_learning_rate():
    experiment = simulate(SGD(), workers=1).experiment
    tuned = compare_methods([SGD()], experiment, rates=[1e-4], seeds=[0])
    inherited = compare_methods([SGD()], experiment, tuned=tuned, seeds=[0])
    run = offbeat.simulate(tuned.tuned_experiment())
    for result in inherited, offbeat.compare_runs([run]):
        assert "SGD: the model barely trained" in result.table().note


def test_a_run_without_its_initial_loss_is_not_marked_as_untrained():
    run = simulate(SGD(), workers=1)
    last = run.metrics[-1]
    unevaluated = replace(run.metrics[0], loss=math.nan, train_loss=math.nan, extra={})
    for rows in [last], [last, last], [unevaluated, last]:
        assert not barely_trained(replace(run, metrics=rows))


def test_a_comparison_states_each_caveat_once(capsys):
    experiment = simulate(SGD(), workers=1).experiment
    result = compare_methods({"A": SGD(), "B": SGD()}, experiment, rates=[1e-4], seeds=[0])
    capsys.readouterr()
    compare_command._print(result)
    for shown in str(result), result._repr_html_(), capsys.readouterr().out, result.table().note:
        text = " ".join(shown.split())
        assert text.count("barely trained") == text.count("A, B: the model barely trained") == 1
        assert text.count("too few to rank") == 1


def test_full_batches_and_minibatches_are_compared_in_epochs():
    runs = [simulate(SGD(), workers=1, steps=64, full_batch=full) for full in (False, True)]
    assert progress_axis(runs) == "epoch"
    assert progress_axis(runs[1:]) == "seconds"


@pytest.mark.parametrize(
    "method", [FedBuff(buffer_size=1, local_steps=2), AsyncLocalSGD(local_steps=2)]
)
def test_staleness_is_that_of_the_updates_of_the_server(method):
    run = simulate(method)
    # The first four updates have staleness 0 to 3. Each later one misses three others.
    assert run.staleness.mean() == pytest.approx(3, abs=0.5)
    assert min(staleness_data(run)["means"]) > 2


def test_a_problem_from_a_generic_function_is_named_after_its_file():
    about = simulate(SGD(), workers=1, steps=1).description
    names = {
        "/home/me/resnet.py:make": "resnet.py",
        "resnet.make_problem": "resnet",
        "resnet.py:cifar": "cifar",
    }
    for path, name in names.items():
        assert problem_name(replace(about, config={"problem": {"class_path": path}})) == name
