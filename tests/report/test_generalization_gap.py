"""`generalization_gap` can be named like a recorded metric, and appears nowhere else."""

import pytest

import offbeat
from offbeat.methods import SGD
from offbeat.problems import LeastSquares
from offbeat.report.runs.curves import chart_of
from offbeat.report.runs.ranking import rankings

GAP = "generalization_gap"


def test_every_reader_derives_the_gap(tmp_path):
    settings = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=64)}
    rows = offbeat.run_sweep(SGD(), LeastSquares(), {"delay": [0, 1]}, tmp_path, **settings)
    gaps = pytest.approx([run.metrics[-1].loss - run.metrics[-1].train_loss for run in rows.runs])
    comparison = offbeat.compare_runs(rows)
    for results in (rows, tmp_path, comparison):
        assert offbeat.effect(results, "delay", GAP).to_dataframe()["mean"].tolist() == gaps
    (ranking,) = rankings(tmp_path)
    assert [s.marks[-1].mean for s in chart_of(ranking, [GAP]).panels[0].series] == gaps
    assert [m.mean for m in chart_of(ranking, [f"final-{GAP}"]).panels[0].series[0].marks] == gaps
    assert offbeat.compare_runs(rows, target=f"{GAP}<=1e9").measure == GAP
    stored = (path.read_text() for path in tmp_path.rglob("*.csv"))
    assert "generalization" not in "".join([str(rows), str(comparison), *stored])
