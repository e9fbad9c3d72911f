"""Saved work keeps its `evaluate_in_step`, and runs of the two rules are not averaged."""

from dataclasses import replace

import pytest

import offbeat
from offbeat import Budget, Cluster
from offbeat.experiments.config import load_experiment
from offbeat.grid.executor import Execution
from offbeat.methods import DPSGD, AllReduceSGD, AsyncSGD, LocalSGD
from offbeat.studies import load_study
from offbeat.studies.budget_rule import is_in_step
from offbeat.studies.store import directory_settings, open_store
from offbeat.testing.experiments import Quadratic
from tests.support.releases import unpack

SETTINGS = {
    "problem": Quadratic(),
    "cluster": Cluster(workers=4, slow={0: 3}),
    "budget": Budget(samples=40 * Quadratic().batch_size),
    "evaluator": "serial",
}


def simulate(method, seed, in_step):
    run = offbeat.simulate(method, seed=seed, **SETTINGS)
    return offbeat.simulate(replace(run.experiment, evaluate_in_step=in_step))


def consensus(run):
    return [row.consensus for row in run.metrics]


def test_what_the_last_release_saved_has_the_earlier_rule(tmp_path):
    stored = unpack("0.21.0", tmp_path)
    saved = offbeat.load_run(stored / "simulated")
    assert consensus(offbeat.simulate(saved.experiment)) == pytest.approx(
        consensus(saved), rel=1e-3
    )
    assert directory_settings(stored / "study")["evaluate_in_step"] is False
    (tmp_path / "own.yaml").write_text("method: DPSGD")
    assert load_experiment(tmp_path / "own.yaml").evaluate_in_step is None


def sweep(directory, seeds, **rule):
    options = SETTINGS | rule | {"directory": directory}
    return offbeat.run_sweep(DPSGD(), over={"seed": seeds}, **options).runs


def comparison(directory, seeds, **rule):
    options = SETTINGS | rule | {"directory": directory, "tune": "none"}
    return offbeat.compare_methods([DPSGD()], seeds=seeds, **options).runs["DPSGD"]


@pytest.mark.parametrize("train", [sweep, comparison])
@pytest.mark.parametrize("rule", [False, True])
def test_a_directory_continues_by_its_rule(train, rule, tmp_path):
    train(tmp_path, [0], evaluate_in_step=rule)
    added = train(tmp_path, [0, 1])[-1]
    assert consensus(added) == consensus(simulate(DPSGD(), 1, rule))
    other, _ = train(tmp_path, [0, 1], evaluate_in_step=not rule)
    assert consensus(other) == consensus(simulate(DPSGD(), 0, not rule))


@pytest.mark.parametrize(("method", "rows"), [(DPSGD(), 2), (AllReduceSGD(), 1), (AsyncSGD(), 1)])
def test_seeds_of_both_rules_are_averaged_only_if_the_rule_has_no_effect(method, rows):
    result = offbeat.compare_runs([simulate(method, 0, False), simulate(method, 1, None)])
    assert len(result.entries) == rows
    assert any("they differ in evaluate_in_step" in note for note in result.notes) == (rows == 2)


def test_a_table_says_that_its_methods_have_different_rules():
    result = offbeat.compare_runs([simulate(DPSGD(), 0, False), simulate(LocalSGD(), 0, None)])
    assert "evaluate_in_step is false in 1 of the runs" in " ".join(str(result).split())


def test_a_study_has_the_rule_of_its_directory_or_else_of_its_results(tmp_path):
    assert not is_in_step(load_study("local"), tmp_path)
    assert is_in_step(load_study("local", overrides={"problem": "Digits"}), tmp_path)
    assert is_in_step(load_study("topology"), tmp_path)
    with open_store(tmp_path, Execution(), print, in_step=False):
        assert not is_in_step(load_study("topology"), tmp_path)
