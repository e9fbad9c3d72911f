"""The sweeps and comparisons that 0.21.0 wrote for the calls in its store.tar.xz continue."""

import importlib
import shutil
import sys
import tarfile
from dataclasses import replace
from functools import partial
from pathlib import Path

import optuna
import pandas as pd
import pytest
import yaml

import offbeat
from offbeat.experiments.identity.other_machines import this_machine
from offbeat.methods import DPSGD
from tests.support.comparisons import models
from tests.support.comparisons import trained as trained
from tests.support.kills import each_kill
from tests.support.releases import FOLDER


@pytest.fixture(autouse=True)
def calls(tmp_path, monkeypatch):
    with tarfile.open(FOLDER / "0.21.0/store.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("calls")
    del sys.modules["calls"]
    sys.modules.pop("data_calls", None)


def require_same_machine():
    manifest = yaml.safe_load(Path("lambdas/sweep.yaml").read_text())
    if manifest["inputs"]["parts"][0]["platform"] != this_machine()["platform"]:
        pytest.skip("the checksum of a lambda depends on Python")


def tables(name):
    return [pd.read_csv(path) for path in sorted(Path(name).glob("*.csv"))]


@pytest.mark.parametrize(
    "name",
    [
        "race",
        "shards",
        *(
            pytest.param(name, marks=pytest.mark.slow)
            for name in ("diverged", "over", "stopped", "named", "varied", "lambdas", "backends")
        ),
    ],
)
def test_nothing_trains_again_and_the_tables_stay(name, calls, trained):
    if name == "lambdas":
        require_same_machine()
    before = tables(name)
    for _ in range(2):
        calls.CALLS[name](name)
    assert not trained
    for old, new in zip(before, tables(name), strict=True):
        pd.testing.assert_frame_equal(new[old.columns], old)


@pytest.mark.slow
def test_a_renamed_row_keeps_its_race_and_a_new_one_gets_its_rules(calls, trained):
    first = offbeat.compare_runs("race")
    methods = {"new": offbeat.methods.LocalSGD(), "ring": DPSGD()}
    new, ring = calls.compare("race", methods).entries
    assert (ring.rate, len(ring.trials)) == (first.entries[0].rate, len(first.entries[0].trials))
    assert all("LocalSGD" in text for text in trained)
    assert [run.experiment.evaluate_in_step for run in new.runs] == [False, False]


def test_a_new_seed_gets_the_earlier_shards_and_an_omitted_cell_returns(calls, trained):
    rows = calls.CALLS["shards"]("shards", over={"seed": [0, 2]})
    assert all(run.experiment.partition.in_turn for run in rows.runs)
    assert len(trained) == 1
    over = {"problem.train": [calls.split(9), calls.split(0)]}
    losses = [[row.loss for row in calls.CALLS["splits"](d, over=over)] for d in ("splits", None)]
    assert losses[0] == pytest.approx(losses[1], rel=1e-3)
    assert len(trained) == 1 + 2


@pytest.mark.slow
@pytest.mark.parametrize("name", ["images", "text", "balanced", "partitions"])
def test_missing_runs_train_on_the_earlier_data_and_shards(name, trained):
    def losses(directory):
        table = "sweep.csv" if name == "partitions" else "grid.csv"
        return list(pd.read_csv(Path(directory, table)).filter(like="loss").iloc[:, 0])

    call = importlib.import_module("data_calls").CALLS[name]
    earlier = losses(name)
    for _ in range(2):  # The second call finds the rules in the new manifest.
        shutil.rmtree(min(Path(name).glob("*/*=*")))
        trained.clear()
        call(directory=name)
        assert trained
        assert losses(name) == pytest.approx(earlier, rel=1e-5)
    assert not Path(name, "earlier").exists()
    call(directory="new")
    assert losses("new") != pytest.approx(earlier, rel=1e-5)


@pytest.mark.slow
def test_rows_with_equal_settings_that_swap_their_names_never_swap_their_runs(calls):
    first = offbeat.compare_runs("named")
    swapped = calls.CALLS["named"]("named", methods=dict(zip("ba", calls.SCALED, strict=True)))
    assert models(swapped)["b", 0] == pytest.approx(models(first)["a", 0], abs=1e-4)


@pytest.mark.slow
def test_a_search_keeps_its_points_under_another_optuna(calls, trained, monkeypatch):
    sampler = partial(optuna.samplers.RandomSampler, seed=5)
    monkeypatch.setattr(optuna.samplers, "TPESampler", lambda **_: sampler())
    for _ in range(2):
        calls.CALLS["optuna"]("optuna")
    assert not trained


@pytest.mark.parametrize("name", ["autocast", "autocast-sweep"])
def test_a_model_with_autocast_trains_again_and_says_why(name, calls, trained, capsys):
    old = models(offbeat.compare_runs(name))
    for _ in range(2):
        calls.CALLS[name](name)
    assert capsys.readouterr().err.count("trained on a loss in 16 bits") == 1
    assert len(trained) == (3 if name == "autocast" else 1)
    assert models(offbeat.compare_runs(f"{name}/earlier/1")) == old


def test_an_edit_is_refused_and_changes_nothing(calls):
    before = {path: path.stat().st_mtime_ns for path in Path("splits").rglob("*")}
    with pytest.raises(ValueError, match="from before"):
        calls.CALLS["splits"]("splits", problem=replace(calls.problem(), test=calls.split(50)))
    assert before == {path: path.stat().st_mtime_ns for path in Path("splits").rglob("*")}


@pytest.mark.slow
def test_a_kill_during_the_migration_loses_no_run(calls, trained):
    expected = list(models(offbeat.compare_runs("diverged")).values())
    call = partial(calls.CALLS["diverged"], "out", methods={"renamed": offbeat.methods.AsyncSGD()})
    shutil.copytree("diverged", "out")
    for _ in each_kill(Path("out"), call):
        assert list(models(call()).values()) == expected
    assert not trained
