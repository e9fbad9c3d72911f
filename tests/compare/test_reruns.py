"""Comparisons that failed or are unfinished."""

import shutil
from pathlib import Path

import pytest

from offbeat.report.runs.curves import chart_of
from offbeat.results.reading.rankings import rankings
from tests.support.projects import FAILURE, command
from tests.support.projects import project as project


@pytest.fixture(autouse=True)
def no_report(project, monkeypatch):
    monkeypatch.setattr("offbeat.cli.commands.compare._write_report", lambda *_: None)


def test_a_comparison_in_which_every_run_raised_fails_and_can_be_repeated(capsys):
    line = "compare SGD --rates 0.01 --num_seeds 2 --problem.noted true --plain true"
    Path("outage").touch()
    assert command(line) == 1
    assert FAILURE in capsys.readouterr().out
    Path("outage").unlink()
    assert command(line) == 0
    assert capsys.readouterr().err.count("created in eval mode") == 1


def test_figures_and_captions_say_which_runs_are_missing():
    assert command("compare SGD AsyncSGD --tune none --num_seeds 2") == 0
    assert not rankings("out")[0].table.unfinished
    shutil.rmtree("out/AsyncSGD-seed-1")
    Path("out/comparison.csv").unlink()
    (ranking,) = rankings("out")
    chart = chart_of(ranking, ["loss"])
    assert "unfinished" in chart.panels[0].title
    for caption in (chart.caption, ranking.table.table().html()):
        assert "over 2 seeds (AsyncSGD: 1 seed)" in caption
        assert "The comparison is unfinished: it has 3 of 4 runs" in caption
