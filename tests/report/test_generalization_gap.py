"""`generalization_gap` can be named like a recorded metric, and appears nowhere else."""

import json
import math
import re
from dataclasses import dataclass, replace

import pytest
import torch
import torch.nn.functional as F

import offbeat
from offbeat.methods import SGD
from offbeat.problems import LeastSquares, Split, Supervised
from offbeat.report.runs.curves import chart_of
from offbeat.results.reading.rankings import rankings

GAP, PENALTY = "generalization_gap", "training_penalty"
X = torch.randn(24, 3, generator=torch.Generator().manual_seed(0))
TRAIN, TEST = Split(X[:12], X[:12, :1].sin()), Split(X[12:], X[12:, :1].sin())
SETTINGS = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=8)}


def linear():
    return torch.nn.Linear(3, 1)


def l2(model):
    return model.weight.square().sum()


PROBLEM = Supervised(
    model_factory=linear,
    train=TRAIN,
    test=TEST,
    loss_function=F.mse_loss,
    batch_size=4,
    validation=0,
)


def true_gap(run):
    test, train = (F.mse_loss(run.model()(s.inputs), s.targets).item() for s in (TEST, TRAIN))
    return pytest.approx(test - train, abs=1e-5)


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


def means(results, of):
    return offbeat.effect(results, of, GAP).to_dataframe()["mean"].tolist()


def test_the_gap_leaves_out_the_penalty(tmp_path):
    rows = offbeat.run_sweep(SGD(), PROBLEM, {"problem.penalty": [None, l2]}, tmp_path, **SETTINGS)
    bare, penalized = rows.runs
    assert PENALTY not in bare.metrics[-1]
    assert penalized.metrics[-1][PENALTY] == pytest.approx(l2(penalized.model()).item())
    gaps = [true_gap(bare), true_gap(penalized)]
    for results in (rows, tmp_path, offbeat.compare_runs(rows)):
        assert means(results, "problem.penalty") == gaps


@dataclass(frozen=True, kw_only=True)
class Recording(SGD):
    async def step(self, node):
        node.record(PENALTY, 7.0)
        await super().step(node)


@pytest.mark.parametrize("penalty", [None, l2])
@pytest.mark.parametrize("source", ["problem", "method", "track"])
def test_an_own_metric_of_that_name_is_kept_out_of_the_gap(source, penalty, tmp_path):
    metrics = {PENALTY: lambda outputs, targets: 7.0} if source == "problem" else None
    run = offbeat.simulate(
        Recording() if source == "method" else SGD(),
        replace(PROBLEM, penalty=penalty, metrics=metrics),
        track=[lambda state: {PENALTY: 7.0}] if source == "track" else [],
        **SETTINGS,
    )
    run.save(tmp_path)
    for last in (run.metrics[-1], offbeat.load_run(tmp_path).metrics[-1]):
        assert (last[PENALTY], last[GAP]) == (7, true_gap(run))


def make_earlier(directory, column):
    """Give the runs the files of release 0.15, with the penalty's column renamed."""
    for path in directory.rglob("run.json"):
        record = json.loads(path.read_text())
        record["format"] = 1
        path.write_text(json.dumps(record))
    for path in (*directory.rglob("*.csv"), *directory.rglob("cell.json")):
        path.write_text(re.sub(f"{PENALTY}|{GAP}", lambda m: column(m[0]), path.read_text()))


@pytest.mark.parametrize("column", [str.upper, lambda name: name.replace("gap", "GAP")])
@pytest.mark.slow
def test_earlier_runs_with_a_penalty_have_no_gap(column, tmp_path):
    over = {"problem.penalty": [None, l2], "delay": [0, 1]}
    rows = offbeat.run_sweep(SGD(), PROBLEM, over, tmp_path, **SETTINGS)
    gaps = [row.get(GAP) for row in rows[:2]]
    make_earlier(tmp_path, column)
    resumed = offbeat.run_sweep(SGD(), PROBLEM, over, tmp_path, **SETTINGS)
    for results in (tmp_path, resumed, offbeat.compare_runs(tmp_path)):
        assert means(results, "delay") == pytest.approx([*gaps, math.nan, math.nan], nan_ok=True)
        assert "unrecorded penalty" in " ".join(repr(offbeat.effect(results, "delay", GAP)).split())
    with pytest.raises(ValueError, match="includes a penalty"):
        offbeat.effect(offbeat.compare_runs([*resumed.runs][2:], varying=["delay"]), "delay", GAP)


def test_an_own_metric_of_an_earlier_run_stays_out_of_the_gap(tmp_path):
    run = offbeat.simulate(SGD(), PROBLEM, track=[lambda state: {PENALTY: 7.0}], **SETTINGS)
    run.save(tmp_path)
    make_earlier(tmp_path, lambda name: name.replace("gap", "GAP"))
    assert offbeat.load_run(tmp_path).metrics[-1][GAP] == true_gap(run)
