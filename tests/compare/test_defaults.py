"""A comparison tunes for what it ranks, on three seeds, unless its directory did otherwise."""

from pathlib import Path

import pytest
import torch

import offbeat
from offbeat.cli.main import main
from offbeat.compare.storage.directory import remembered_by
from offbeat.grid.manifest import read_document
from offbeat.methods import SGD
from offbeat.problems import LeastSquares, Objective

TARGET = "loss=1000"
SEARCH = {"rates": [0.01], "tuning_seeds": [7]}


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def compare(directory="out", **options):
    """Return the seeds of a comparison, and what it tuned for."""
    result = offbeat.compare_methods(
        [SGD()],
        LeastSquares(dimension=2, batch_size=4),
        cluster=offbeat.Cluster(workers=1),
        budget=offbeat.Budget(samples=16),
        directory=directory,
        **options,
    )
    seeds = [run.description.seed for run in result.entries[0].runs]
    return seeds, read_document(Path(directory, "comparison.yaml"))["tune_for"]


def test_a_target_selects_the_fastest_rate_instead_of_the_one_that_ends_best():
    problem = Objective(function=lambda w: w.square().sum() / 2, start=torch.ones(8), noise=0.1)
    settings = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=200)}
    settings |= {"target": "loss=0.5", "rates": [0.03, 0.3], "seeds": [0], "evaluate_every": 4}
    default = offbeat.compare_methods([SGD()], problem, **settings)
    final = offbeat.compare_methods([SGD()], problem, tune_for="final", **settings)
    assert (default.entries[0].rate, final.entries[0].rate) == (0.3, 0.03)


@pytest.mark.parametrize(
    "options",
    [
        {"target": "loss", **SEARCH},
        {"target": TARGET, "tune": "none"},
        {"target": TARGET, "over": {"problem.batch_size": [2, 4]}, **SEARCH},
    ],
)
def test_a_target_that_cannot_be_tuned_for_leaves_the_final_value(options):
    assert compare(seed=5, **options) == ([5], "final")


def test_a_directory_keeps_its_seeds_and_tuning_for_the_final_value():
    assert compare(target="loss", seeds=[3], **SEARCH) == ([3], "final")
    assert compare(target=TARGET, **SEARCH) == ([3], "final")
    assert compare("new", target=TARGET, tuned="out") == ([0, 1, 2], "final")


def test_a_directory_keeps_the_target_that_it_tuned_for():
    assert compare(target=TARGET, **SEARCH) == ([0, 1, 2], "time")
    assert compare(**SEARCH) == ([0, 1, 2], "time")
    assert compare(target="loss", **SEARCH) == ([0, 1, 2], "final")


def test_the_command_has_the_same_defaults():
    line = "compare SGD --problem LeastSquares --workers 1 --budget.samples 64 --jobs 1"
    line += f" --rates 0.01 --tuning_seeds 7 --target {TARGET} --out out"
    assert main(line.split()) == 0
    saved = remembered_by("out")
    assert (saved["seeds"], saved["tune_for"]) == ([0, 1, 2], "time")
