"""A file that another program holds open, as on Windows, costs neither the old nor the new run."""

import re
from pathlib import Path

import pytest
import torch

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.runs.files import run_directories
from tests.support.open_files import OpenFiles

SHARED = {"budget": offbeat.Budget(samples=400), "cluster": offbeat.Cluster(workers=2)}


@pytest.fixture
def opened(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    return OpenFiles(monkeypatch)


def simulate(seed, **options):
    return offbeat.simulate(AsyncSGD(), seed=seed, **SHARED, **options)


def contents(folder):
    return {path.name: path.read_bytes() for path in Path(folder).iterdir() if path.is_file()}


def kept_run(caught):
    return offbeat.load_run(re.search(r"close it .* is kept in (.*)", str(caught.value))[1])


@pytest.mark.parametrize("name", ["metrics.csv", "model.safetensors", "run.json"])
def test_a_refused_save_keeps_both_runs(opened, name):
    old, new = simulate(0, directory="run"), simulate(1)
    Path("run/notes.txt").write_text("mine")
    before = contents("run")
    opened.hold(Path("run", name))
    with pytest.raises(OSError, match=f"{name} is open") as caught:
        new.save("run")
    assert contents("run") == before
    assert torch.equal(offbeat.load_run("run").vector, old.vector)

    opened.close()
    new.save("run")
    assert contents("run").keys() == before.keys()
    assert torch.equal(offbeat.load_run("run").vector, new.vector)
    assert torch.equal(kept_run(caught).vector, new.vector)
    assert not list(Path("run").glob(".part-*"))


def test_the_same_run_can_be_saved_while_its_metrics_are_open(opened):
    run = simulate(0, directory="run")
    opened.hold("run/metrics.csv")
    run.save("run")
    assert torch.equal(offbeat.load_run("run").vector, run.vector)


def test_open_metrics_neither_stall_training_nor_lose_the_model(opened):
    def open_metrics(row):
        Path("run/metrics.csv").write_bytes(b"")  # So that the save must replace it.
        opened.hold("run/metrics.csv")
        waited.append(opened.now)

    waited = []
    with pytest.raises(OSError, match=r"metrics\.csv is open") as caught:
        simulate(0, directory="run", progress=open_metrics)
    assert set(waited) == {0}
    assert torch.equal(kept_run(caught).vector, caught.value.run.vector)


def test_a_new_selection_keeps_both_runs_and_the_users_files(opened):
    def compare(extend):
        grid = {"rates": [0.03, 0.1], "extend": extend, "seeds": [0, 1]}
        offbeat.compare_methods([AsyncSGD()], directory="out", **grid, **SHARED)

    compare(0)
    folders = run_directories(Path("out"))
    (folders[0] / "notes.txt").write_text("mine")
    before = contents(folders[0])
    opened.hold(folders[0] / "metrics.csv")
    with pytest.raises(OSError, match="is open in another program"):
        compare(1)
    assert contents(folders[0]) == before

    opened.close()
    compare(1)
    assert run_directories(Path("out")) == folders
    assert contents(folders[0])["metrics.csv"] != before["metrics.csv"]
    assert contents(f"out/displaced/{folders[0].name}-1") == before


def test_a_cell_that_cannot_be_moved_is_kept_and_its_replicas_are_saved(opened):
    def sweep():
        over = {"optimizer.lr": [0.03, 0.1]}
        return offbeat.run_sweep(AsyncSGD(), over=over, directory="out", **SHARED)

    opened.hold("out/cells/.part-optimizer.lr=0.03/run.json")
    with pytest.raises(OSError, match="is open") as caught:
        sweep()
    assert run_directories(Path("out")) == [Path("out/cells/optimizer.lr=0.1")]

    opened.close()
    sweep()
    assert len(run_directories(Path("out"))) == 2
    saved = offbeat.load_run("out/cells/optimizer.lr=0.03")
    torch.testing.assert_close(kept_run(caught).vector, saved.vector)
