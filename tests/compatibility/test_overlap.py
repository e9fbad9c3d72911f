"""Saved work keeps its `cluster.backward`, and a run saves the overlap that it used."""

from dataclasses import replace

import pytest

import offbeat
from offbeat import Budget, Cluster
from offbeat.experiments.config import load_experiment
from offbeat.grid.executor import Execution
from offbeat.methods import AllReduceSGD
from offbeat.problems import Digits
from offbeat.studies import load_study
from offbeat.studies.cells import Cell
from offbeat.studies.store import open_store
from offbeat.textio import yaml12

LARGE = Cluster(workers=2, parameters="50M")
WITHOUT = replace(LARGE, backward=0)
SHORT = {"budget": Budget(samples=64), "progress": False}


def simulate(cluster=LARGE, **options):
    return offbeat.simulate(AllReduceSGD(), cluster=cluster, **SHORT, **options)


def sweep(directory, over, cluster=LARGE):
    return offbeat.run_sweep(AllReduceSGD(), Digits(), over, directory, cluster=cluster, **SHORT)


def as_before_overlap(directory):
    """Remove what a release without the default did not write: a 0, and today's format numbers."""
    for path in directory.rglob("*.yaml"):
        lines = path.read_text().splitlines(keepends=True)
        newer = ("backward: 0\n", "backward: 0.0\n", "format: ", "config_format: ")
        path.write_text("".join(line for line in lines if not line.lstrip().startswith(newer)))


def test_a_run_saves_the_overlap_that_it_used(tmp_path):
    run = simulate(directory=tmp_path, resume=True)
    saved = yaml12.load((tmp_path / "experiment.yaml").read_text())["cluster"]
    assert (saved["backward"], saved["bucket_size"]) == (2 / 3, "auto")
    assert offbeat.simulate(offbeat.load_run(tmp_path).experiment).seconds == run.seconds
    assert simulate(directory=tmp_path, resume=True).seconds == run.seconds
    with pytest.raises(ValueError, match=r"cluster\.backward is"):
        simulate(WITHOUT, directory=tmp_path, resume=True)


def test_an_overlap_that_is_not_the_default_is_not_taken_for_it(tmp_path):
    cluster = Cluster(workers=2, all_reduce="gloo")
    sweep(tmp_path, {"seed": [0]}, replace(cluster, backward=2 / 3, bucket_size="auto"))
    assert sweep(tmp_path, {"seed": [0]}, cluster)[0].seconds == simulate(cluster).seconds


def test_a_sweep_continues_and_is_read_if_only_some_of_its_runs_overlap(tmp_path):
    for sizes in ([1000, 10**7], [1000, 10**7, 10**8]):
        sweep(tmp_path, {"cluster.parameters": sizes})
    entries = offbeat.compare_runs(tmp_path).entries
    assert [list(entry.varying) for entry in entries] == [["cluster.parameters"]] * 3


def test_an_earlier_run_is_repeated_without_overlap(tmp_path):
    run = simulate(WITHOUT, directory=tmp_path, resume=True)
    assert simulate(directory=tmp_path, resume=True).seconds == run.seconds > simulate().seconds
    as_before_overlap(tmp_path)
    assert offbeat.simulate(load_experiment(tmp_path / "experiment.yaml")).seconds == run.seconds


@pytest.mark.parametrize(("own", "used"), [({}, 0), ({"backward": 0.5}, 0.5)])
def test_an_earlier_study_directory_keeps_its_default(own, used, tmp_path):
    (tmp_path / ".study").write_text("format: 1\ndata_version: 2\n")
    cluster = {"workers": 2, "parameters": "50M", **own}
    settings = {"method": "AllReduceSGD", "cluster": cluster, "budget.samples": 64}
    cell = Cell(part="main", point={}, seed=0, runner="simulation", settings=settings, variables={})
    with open_store(tmp_path, Execution(), lambda _: None) as store:
        [record] = store.run([cell])
    assert record.summary["seconds"] == simulate(replace(LARGE, backward=used)).seconds


def test_the_study_that_was_published_without_overlap_says_so():
    assert load_study("preemption", "laptop").settings["cluster.backward"] == 0


def test_runs_are_comparable_if_they_used_the_same_overlap(tmp_path):
    small = Cluster(workers=2)
    runs = [simulate(replace(small, backward=0)), simulate(small, seed=1)]
    assert len(offbeat.compare_runs(runs).entries) == 1
    for run in (simulate(seed=1), sweep(tmp_path, {"optimizer.lr": [0.1]}).runs[0]):
        with pytest.raises(ValueError, match=r"cluster\.backward is 0 in .* and 0\.666667 in"):
            offbeat.compare_runs([simulate(WITHOUT), run])
