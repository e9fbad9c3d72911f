"""Every reader averages exactly the runs that a sweep's own rows do."""

import functools
import itertools
from statistics import mean

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.results.reading.rankings import rankings
from offbeat.util.notices import without_advice
from tests.support.lines import SMALL, line, regression


def network(beta):
    return lambda: nn.Sequential(nn.Linear(1, 1), nn.BatchNorm1d(1), nn.Softplus(beta))


VALUES = {
    "numbers": ("problem.batch_size", [4, 8]),
    "splits": ("problem.train", [line(1), line(3)]),
    "datasets": ("problem.test", [line(1, TensorDataset), line(3, TensorDataset)]),
    "closures": ("problem.model_factory", [network(1), network(2)]),
}
# Each of the six pairs of kinds gets another of the six orders.
CASES = zip(itertools.combinations(VALUES, 2), itertools.permutations(range(3)), strict=True)


def losses(groups):
    return sorted([run.metrics[-1].loss for run in runs] for runs in groups)


@pytest.mark.slow
@pytest.mark.parametrize(("kinds", "order"), list(CASES), ids=str)
def test_all_readers_have_the_means_of_the_rows(tmp_path, kinds, order):
    settings = [("seed", [0, 1]), *map(VALUES.get, kinds)]
    over, (of, values) = dict(settings[k] for k in order), settings[-1]
    adam = functools.partial(torch.optim.Adam, lr=0.2)
    rows = offbeat.run_sweep(AsyncSGD(), regression(), over, tmp_path, optimizer=adam, **SMALL)
    by_row = rows.to_dataframe().groupby([name for name, _ in settings[1:]])["loss"]
    expected, means = sorted(by_row.agg(list)), pytest.approx(sorted(by_row.mean()))
    for source in (rows, tmp_path):
        (ranking,) = rankings(source)
        comparison = offbeat.compare_runs(source)
        assert losses(ranking.groups.values()) == losses(comparison.runs.values()) == expected
        assert "different data" not in ranking.answer + comparison.answer
        assert "order" not in str([ranking.notes, comparison.notes])
        for result in (source, comparison):
            effect = offbeat.effect(result, of, on="loss", reference=values[1])
            assert sorted(effect.to_dataframe()["mean"]) == means
    analysis = offbeat.analyze(rows, measures=["ball"], samples=8, radii=[1], directions=2)
    by_group = {}
    for member in analysis.members.values():
        by_group.setdefault(member.group, []).append(member.final["final test loss"])
    assert sorted(map(mean, by_group.values())) == means


def test_rows_stay_apart_if_their_remaining_seeds_differ(tmp_path):
    over = {"seed": [0, 1], "problem.train": [line(1), line(3)]}
    rows = offbeat.run_sweep(AsyncSGD(), regression(), over, **SMALL)
    varying = {"problem.train": over["problem.train"]}
    options = SMALL | {"varying": varying, "tune": "none", "seeds": [0, 1], "directory": tmp_path}
    one, two = offbeat.compare_methods([AsyncSGD()], regression(), **options).entries
    folders = [
        next(tmp_path.glob(f"*{entry.varying['problem.train']}-seed-{seed}"))
        for seed, entry in enumerate([two, one])
    ]
    for runs in (rows.runs[1:3], [two.runs[0], one.runs[1]], folders):
        assert list(rankings(runs)[0].groups) == ["AsyncSGD, version 2", "AsyncSGD, version 1"]


def test_sweeps_over_other_settings_still_pool_their_seeds():
    splits = {"problem.train": [line(1), line(3)]}
    overs = splits | {"seed": [0]}, splits | {"seed": [1], "problem.batch_size": [4]}
    sweeps = [offbeat.run_sweep(AsyncSGD(), regression(), over, **SMALL) for over in overs]
    expected = sorted([a.loss, b.loss] for a, b in zip(*sweeps, strict=True))
    assert losses(rankings(sweeps)[0].groups.values()) == expected


@pytest.mark.parametrize(
    "order", ["a0 b0 a1 b1", "a0 a1 b0 b1", "a0 a1 b0", "a0 a0 b0 a1 a1 b1", "a0 a0"]
)
def test_the_order_decides_among_loose_runs(order):
    runs, expected = [], {}
    for name, seed in order.split():
        problem = regression(train=line({"a": 1, "b": 3}[name]))
        runs.append(offbeat.simulate(AsyncSGD(), problem, seed=int(seed), **SMALL))
        expected.setdefault(name, []).append(runs[-1])
    (ranking,) = rankings(runs)
    assert list(ranking.groups.values()) == list(expected.values())
    assert ("Their order decided" in str(ranking.notes)) == ("b" in order)
    if order.count("a0") == 2:
        with pytest.raises(ValueError, match="have the same experiment and seed"):
            offbeat.compare_runs(runs, varying=["problem"])
    else:
        assert "Their order decided" in str(offbeat.compare_runs(runs, varying=["problem"]))
        assert without_advice(ranking.notes)[-1].endswith("decided which are averaged")
