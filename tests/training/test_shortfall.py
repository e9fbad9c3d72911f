"""A run reports when it falls short of its goal, and when a setting has no effect."""

import math
from dataclasses import dataclass, replace

import pytest

import offbeat
from offbeat import Budget, Cluster, compare_methods
from offbeat.cli import main
from offbeat.cluster import Constant, Fault
from offbeat.methods import (
    SCAFFOLD,
    AllReduceSGD,
    AsyncSGD,
    DecoupledDiLoCo,
    ElasticAveragingSGD,
    FedAvg,
    FedBuff,
    FedProx,
    StochasticGradientPush,
    SyncSGD,
)
from offbeat.problems import LeastSquares
from offbeat.report.runs.curves import chart_of
from offbeat.results.reading.rankings import rankings
from offbeat.runs.curves import failure_label
from offbeat.runs.outcome import stop_text, unused_work_note
from offbeat.runs.run import load_run
from offbeat.studies.runners.training import record_of
from offbeat.testing import simulated, small_experiment


@dataclass(frozen=True, kw_only=True)
class Recording(offbeat.Method):
    synchronous = False

    async def step(self, node):
        gradient = await node.gradient()
        node.record("gradient_norm", gradient.vector.norm())
        node.apply(gradient)


def simulate(method, faults=(), workers=4, problem=None, **budget):
    cluster = Cluster(workers=workers, faults=faults)
    return offbeat.simulate(
        method, problem, cluster=cluster, budget=Budget(**budget), evaluate_every=640
    )


@pytest.mark.parametrize("method", [FedAvg(), FedProx(), SCAFFOLD(), FedBuff()], ids=str)
def test_federated_run_without_a_complete_round_is_marked_never_updated(method):
    run = simulate(method, workers=50, samples=1600)
    assert run.metrics[-1].loss == run.metrics[0].loss
    assert run.shortfall.label == "never updated"
    assert run.shortfall.text in run.notes
    assert stop_text(run) == "sample budget reached before the first update"


def test_budget_lost_to_a_join_after_the_end_is_blamed_on_the_absent_worker(tmp_path):
    run = simulate(SyncSGD(), (Fault(kind="join", rank=1, at=50.0),), samples=1280)
    run.save(tmp_path)
    for each in (run, load_run(tmp_path)):
        assert each.shortfall.text.endswith("workers were absent for part of the run")


def test_budget_lost_to_a_crash_is_reported_but_rounding_to_whole_rounds_is_not(tmp_path):
    crash = (Fault(kind="crash", rank=1, at=1e-6),)
    simulate(SyncSGD(), crash, samples=1280).save(tmp_path)
    run = load_run(tmp_path)
    assert run.shortfall.label == "ended short"
    assert "ended short" in repr(run)
    text = "only 75% of the budget was used: workers were absent for part of the run"
    assert run.notes.count(text) == 1
    assert stop_text(run).startswith("before the budget was spent")
    assert simulate(AsyncSGD(), crash, samples=1280).shortfall is None
    rounded = simulate(AllReduceSGD(), samples=255)
    assert rounded.metrics[-1].samples < 200
    assert rounded.shortfall is None


def quadratic_run(method, steps):
    cluster = Cluster(workers=2, compute=Constant(seconds=0.01))
    return simulated(
        small_experiment(method, workers=2, cluster=cluster, steps=steps, evaluate_every=10**6)
    )


@pytest.mark.parametrize(
    ("method", "whole"),
    [
        (FedAvg(local_steps=10), 10),
        (FedBuff(local_steps=10, buffer_size=2), 10),
        (ElasticAveragingSGD(local_steps=10), 11),  # It exchanges in steps 1 and 11.
        (DecoupledDiLoCo(local_steps=10, fragments=1), 10),
    ],
    ids=str,
)
def test_gradients_after_the_last_update_of_the_model_are_reported(method, whole, tmp_path):
    short, long = quadratic_run(method, whole), quadratic_run(method, 19)
    assert long.vector.equal(short.vector)
    assert (short.notes, failure_label([short])) == ([], "")
    (note,) = long.notes
    assert note.startswith(f"the last {1 - whole / 19:.0%} of the gradients never reached the")
    assert long.shortfall is None
    assert failure_label([long]) == record_of(long).shortfall == "ended within a round"
    long.notes = []  # As an earlier release saved it.
    long.save(tmp_path)
    assert load_run(tmp_path).notes == [note]


def test_unused_work_is_not_reported_if_it_is_small_or_cannot_be_known():
    assert quadratic_run(FedAvg(local_steps=10), 21).notes == []
    run = quadratic_run(FedAvg(local_steps=10), 19)
    assert unused_work_note(replace(run, stop="train_loss")) is None
    resumed = replace(run, metrics=[replace(run.metrics[-1], steps=1000)])
    assert unused_work_note(resumed) is None
    run.trace.until = 10**9
    assert unused_work_note(run) is None


def test_unused_work_is_marked_in_a_sweep_and_does_not_change_its_best_row():
    experiment = small_experiment(FedAvg(), workers=2, steps=19, evaluate_every=10**6)
    rows = offbeat.run_sweep(experiment, over={"method.local_steps": [1, 10]})
    assert [row.shortfall for row in rows] == ["", "ended within a round"]
    assert "ended within a round" in str(rows)
    assert "never reached the model" in rows.notes[-1]
    assert list(rows.best(by="bytes")) == [rows[1]]


def test_push_sum_that_never_sent_is_marked():
    never, once = (quadratic_run(StochasticGradientPush(send_every=8), n) for n in (7, 8))
    assert [failure_label([run]) for run in (never, once)] == ["never averaged", ""]
    assert never.notes[0].endswith("trained independently; raise the budget or send more often")


def test_a_missed_target_is_reported():
    run = simulate(AllReduceSGD(), epochs=1, train_loss=0.01)
    assert run.shortfall.label == "missed the target"
    assert f"training loss 0.01 (it ended at {run.metrics[-1].train_loss:.4g})" in run.notes[-1]
    assert stop_text(run) == "epoch budget reached before the target"
    setup = rankings(run)[0].table.setup
    assert "Budget: 1 epoch or training loss 0.01, whichever comes first." in setup
    assert simulate(AllReduceSGD(), epochs=5, train_loss=2.25).shortfall is None


@pytest.mark.slow
def test_tables_captions_and_legends_mark_runs_that_fell_short():
    experiment = simulate(FedAvg(), workers=50, samples=1600).experiment
    result = compare_methods([FedAvg(), AsyncSGD()], experiment, tune="none", seeds=[0, 1])
    table, (ranking,) = result.table(), rankings(result)
    assert [row[2].endswith(", never updated") for row in table.rows] == [True, False]
    assert "FedAvg, 2 of 2 seeds: the model was never updated in 1,600 samples" in table.note
    assert [row["shortfall"] for row in result.rows()] == ["never updated"] * 2 + [""] * 2
    assert "FedAvg: never updated." in ranking.answer
    (panel,) = chart_of(ranking, ["loss"]).panels
    assert [series.label for series in panel.series] == ["FedAvg (never updated)", "AsyncSGD"]


@pytest.mark.slow
def test_settings_without_effect_get_a_notice(tmp_path, capsys):
    table = tmp_path / "sites.csv"
    table.write_text("site,x,y\n" + "".join(f"s{k % 4},{k % 7},{k % 2}\n" for k in range(200)))
    options = ["--method", "FedAvg", "--workers", "4", "--budget.samples", "512"]
    options += ["--problem", "CSV", "--problem.path", str(table), "--problem.group", "site"]
    for k, (command, is_told) in enumerate(
        [
            (["simulate", "--optimizer.lr", "0.1"], True),
            (["simulate", "--optimizer.lr", "0.1", "--partition", "ByGroup"], False),
            (["sweep", "--over", "seed=0", "--jobs", "1"], True),
        ]
    ):
        assert main([*command, *options, "--out", str(tmp_path / str(k))]) == 0
        assert ("IID ignores the problem's groups" in "".join(capsys.readouterr())) == is_told
    late = (Fault(kind="slow", rank=0, at=50, factor=2),)
    fault, accuracy = simulate(AsyncSGD(), late, 2, LeastSquares(), samples=64, accuracy=0.9).notes
    assert fault.startswith("the slow fault at 50 s did not affect training")
    assert accuracy == "budget.accuracy has no effect, since the problem has no accuracy"


def test_an_interrupted_simulation_does_not_blame_a_later_fault():
    @dataclass(frozen=True, kw_only=True)
    class Interrupted(offbeat.Method):
        synchronous = False

        async def step(self, node):
            node.apply(await node.gradient())
            if node.round == 3:
                raise KeyboardInterrupt

    late = (Fault(kind="slow", rank=0, at=50, factor=2),)
    with pytest.raises(KeyboardInterrupt) as caught:
        simulate(Interrupted(), late, 2, LeastSquares(), seconds=100)
    run = caught.value.run
    assert (run.stop, list(run.notes)) == ("interrupted", [])


def test_a_recorded_metric_is_nan_before_its_first_value():
    first, last = (row["gradient_norm"] for row in simulate(Recording(), samples=128).metrics)
    assert math.isnan(first)
    assert last > 0
