"""Every run, table and checkpoint in the archives of all releases opens, and stays as it is."""

import csv
import json
import re
import tarfile
from pathlib import Path

import pytest
import torch
from packaging.version import Version

import offbeat
from offbeat import hogwild
from offbeat.charts.model import Exhibits
from offbeat.engine.node_state import read_state
from offbeat.engine.recording.journal import read_journal
from offbeat.report.analysis.results import Results
from offbeat.results.reading.sweep_files import load_sweep
from offbeat.simulator.checkpoints.state import ROUNDS_FILE, SIMULATOR_FILE
from offbeat.simulator.checkpoints.values import loads
from offbeat.studies import load_results, load_study
from offbeat.studies.store import directory_settings
from offbeat.textio.csv_output import read_rows
from offbeat.training.checkpoint import load_checkpoint
from tests.support.releases import FOLDER, RELEASES

ARCHIVES = sorted(FOLDER.glob("*/*.tar.xz"))
QUICK = FOLDER / RELEASES[0] / "stored.tar.xz"
CPU = torch.device("cpu")
PLACEHOLDERS = dict.fromkeys(
    ("part", "method", "node", "parameters", "departed", "task", "request", "ended"),
    lambda *key: lambda: key,
)
"""They stand for the objects of the simulation that would resume a checkpoint."""


def open_run(path):
    run = offbeat.load_run(path.parent)
    rows = csv.DictReader(path.with_name("metrics.csv").read_text("utf-8").splitlines())
    assert [row.samples for row in run.metrics] == [int(row["samples"]) for row in rows]
    assert run.description.is_script or run.state_dict


def open_sweep(path):
    assert [row.cell for row in load_sweep(path.parent)] == [row["cell"] for row in read_rows(path)]


def open_comparison(path):
    comparison = offbeat.compare_runs(path.parent)
    assert len(comparison.rows()) == len(read_rows(path))
    grid = path.with_name("grid.csv")
    trials = sum(len(entry.trials) for entry in comparison.entries)
    assert trials == (len(read_rows(grid)) if grid.exists() else 0)


def open_checkpoint(path):
    checkpoint = load_checkpoint(path.parent)
    for rank in checkpoint.nodes:
        assert read_state(checkpoint.node(rank)).rank == rank
    if checkpoint.history is not None:
        version = checkpoint.simulator_format
        logs = loads(checkpoint.file(ROUNDS_FILE), version, CPU)
        state = loads(checkpoint.file(SIMULATOR_FILE), version, CPU, PLACEHOLDERS)
        assert len(logs) == len(state["nodes"]) == len(checkpoint.nodes)


def open_study_results(path):
    sources = {"study": "my-study.yaml", "built-in": load_study("stragglers", "smoke")}
    result = load_results(sources.get(path.parent.name, path.parent.name), path.parent)
    assert len(result.rows()) == len(read_rows(path.with_name("results.csv")))


def open_analysis(path):
    assert len(Results.load(path.parent).analyses) == len(json.loads(path.read_bytes())["runs"])


READERS = {
    "run.json": open_run,
    "sweep.csv": open_sweep,
    "comparison.csv": open_comparison,
    "checkpoint.json": open_checkpoint,
    "results.json": open_study_results,
    "analysis.json": open_analysis,
    "exhibits.json": lambda path: Exhibits.load(path.parent),
    "hogwild.json": lambda path: hogwild.load(path.parent),
    ".study": lambda path: directory_settings(path.parent),
    "*.journal": read_journal,
}


def file_stats():
    files = (path for path in Path().rglob("*") if "__pycache__" not in path.parts)
    return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in files}


@pytest.mark.parametrize(
    "archive",
    [pytest.param(each, marks=() if each == QUICK else pytest.mark.slow) for each in ARCHIVES],
    ids=lambda path: f"{path.parent.name}-{path.name}",
)
def test_everything_in_an_archive_opens(archive, tmp_path, monkeypatch):
    with tarfile.open(archive) as opened:
        opened.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    before = file_stats()
    found = [(read, path) for name, read in READERS.items() for path in Path().rglob(name)]
    assert found
    for read, path in found:
        read(path)
    assert file_stats() == before


def test_every_earlier_release_has_an_archive():
    minor = Version(offbeat.__version__).minor
    assert {f"0.{earlier}.0" for earlier in range(1, minor)} <= {*RELEASES}


def test_the_changelog_begins_with_this_release():
    changelog = (FOLDER.parents[1] / "CHANGELOG.md").read_text("utf-8")
    assert re.findall(r"^## (\d\S+)", changelog, re.M)[0] == offbeat.__version__
