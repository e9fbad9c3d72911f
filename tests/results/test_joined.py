"""Saved and joined comparisons have the rows, order and names of the call that would make them."""

import pickle
from dataclasses import replace
from functools import partial

import pytest
import torch

import offbeat
from offbeat import Budget, Cluster
from offbeat.methods import DPSGD, AllReduceSGD, LocalSGD
from offbeat.problems import LeastSquares, Split, Supervised
from offbeat.results.ranking.criterion import listed
from offbeat.results.reading.rankings import rankings
from offbeat.topology import Complete, Ring

BANDWIDTHS = [1.25e8, 1.25e3]
SHARED = {
    "methods": [LocalSGD(local_steps=2), AllReduceSGD()],
    "problem": LeastSquares(dimension=2, batch_size=4),
    "cluster": Cluster(workers=2),
    "budget": Budget(samples=64),
    "evaluate_every": 16,
    "seeds": [0],
}
TUNED = {"rates": [0.1], "tuning_seeds": [7], "target": "loss", "one_machine": True}


def compare(**changes):
    return offbeat.compare_methods(**SHARED | changes)


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    found = [tmp_path_factory.mktemp("links") for _ in BANDWIDTHS]
    for folder, bandwidth in zip(found, BANDWIDTHS, strict=True):
        compare(**TUNED, cluster=Cluster(workers=2, bandwidth=bandwidth), directory=folder)
    return found


def test_a_joined_comparison_ranks_and_pairs_like_one_that_varied_the_setting(folders):
    varied = compare(**TUNED, varying={"cluster.bandwidth": BANDWIDTHS})
    joined = offbeat.compare_runs(folders, varying=["cluster.bandwidth"], target=str(varied.goal))
    assert sorted(joined.table().rows) == sorted(varied.table().rows)
    assert {"1 Gbit/s", "0.01 Mbit/s"} < {row[1] for row in joined.table().rows}
    assert (joined.answer, joined.runs.keys()) == (varied.answer, varied.runs.keys())
    speedups = (rankings(each)[0].table.columns["speedup"].cells for each in (joined, varied))
    assert sorted(next(speedups)) == sorted(next(speedups))
    for of in ("method", "cluster.bandwidth"):
        ours, theirs = (offbeat.effect(each, of, on="seconds") for each in (joined, varied))
        assert sorted(ours._table("seconds").rows) == sorted(theirs._table("seconds").rows)
    table = varied.summary
    assert table.number("cluster.bandwidth", table.entries[0], table.runs[0]) == 1.25e8


def test_a_directory_keeps_the_listed_order(folders):
    labels = ["LocalSGD(local_steps=2)", "AllReduceSGD", "SGD (one machine)"]
    assert [entry.label for entry in offbeat.compare_runs(folders[0]).entries] == labels


def test_a_table_has_one_column_for_the_learning_rate(folders):
    adam = compare(**TUNED, optimizer=partial(torch.optim.Adam, lr=0.01))
    rows = offbeat.run_sweep(
        adam.tuned_experiment("AllReduceSGD"), over={"optimizer.lr": [0.1, 0.2]}
    )
    for sources, varying in (([folders[0], adam], ["optimizer"]), (rows, [])):
        assert (
            offbeat.compare_runs(sources, varying=varying).table().head.count("learning rate") == 1
        )


def test_a_row_is_found_by_its_printed_name():
    result = compare(methods=[DPSGD(topology=Ring()), DPSGD(topology=Complete())], tune="none")
    for (name, *_), entry in zip(result.table().rows, result.entries, strict=True):
        assert result.runs[name] == entry.runs
        assert result.tuned_experiment(name).method == entry.runs[0].experiment.method
    assert list(result.runs) == list(pickle.loads(pickle.dumps(result.runs)))
    with pytest.raises(KeyError):
        result.runs["LocalSGD"]


def test_an_answer_names_data_as_its_table_does(tmp_path):
    x = torch.randn(40, 2, generator=torch.Generator().manual_seed(0))
    splits = [Split(x, sign * x[:, :1]) for sign in (1, -1)]
    problem = Supervised(
        model_factory=partial(torch.nn.Linear, 2, 1),
        train=splits[0],
        test=splits[0],
        loss_function=torch.nn.functional.mse_loss,
        batch_size=4,
    )
    options = {"methods": [AllReduceSGD()], "problem": problem, "tune": "none"}
    result = compare(**options, varying={"problem.train": splits}, directory=tmp_path)
    for each in (result, offbeat.compare_runs(tmp_path)):
        name = f"AllReduceSGD, train {each.table().rows[0][1]}"
        assert each.answer.startswith(f"{name} ends")
        assert each.runs[name] == each.runs["AllReduceSGD, version 1"]


@pytest.mark.parametrize(("delay", "is_undecided"), [(0, False), (1, True)])
def test_the_beginning_of_a_row_does_not_leave_the_race_undecided(delay, is_undecided):
    options = {"methods": [AllReduceSGD()], "tune": "none"}
    whole = compare(**options, budget=Budget(samples=160))
    target = f"loss={whole.runs['AllReduceSGD'][0].metrics[-4].loss}"
    short = compare(**options, budget=Budget(samples=32), delay=delay)
    varying = ["budget", "delay"][: 1 + delay]
    result = offbeat.compare_runs([short, whole], target=target, varying=varying)
    assert ("undecided" in result.answer) == is_undecided


def test_runs_answers_in_and_get_for_each_name_that_it_accepts():
    result = compare(tune="none", varying={"cluster.bandwidth": BANDWIDTHS})
    runs, printed = result.runs, "AllReduceSGD, bandwidth 1 Gbit/s"
    assert printed not in list(runs)
    for name in (printed, *runs, *(entry.key for entry in result.entries)):
        assert name in runs
        assert runs.get(name) == runs[name]
    for name in ("AllReduceSGD", "", None):  # The first names two rows.
        assert name not in runs
        assert (runs.get(name), runs.get(name, [])) == (None, [])


def test_names_are_listed_with_commas_unless_one_has_a_comma():
    entry = compare(tune="none").entries[0]
    for names, text in [
        ("ABC", "A, B and C"),
        ("ABCDE", "A, B, C and 2 more"),
        (["A", "B, delay 1", "C"], "A; B, delay 1; and C"),
    ]:
        assert listed([replace(entry, label=name) for name in names]) == text


@pytest.mark.parametrize(
    ("second", "message"),
    [
        ({"rates": [0.2]}, r"different learning rates for LocalSGD.*: 0.1 in .* and 0.2 in .*"),
        ({"over": {"optimizer.momentum": [0.2]}}, "different values of optimizer.momentum .*"),
    ],
)
def test_seeds_that_were_tuned_apart_are_told_to_tune_once(second, message, tmp_path):
    first = {"methods": [LocalSGD()], "rates": [0.1], "tuning_seeds": [7]}
    first |= {"over": {"optimizer.momentum": [0.1]}} if "over" in second else {}
    compare(**first, seeds=[0], directory=tmp_path / "0")
    compare(**first | second, seeds=[1], directory=tmp_path / "apart")
    with pytest.raises(ValueError, match=f"{message}; tune once, and pass .* as tuned"):
        offbeat.compare_runs([tmp_path / "0", tmp_path / "apart"])
    compare(methods=[LocalSGD()], tuned=tmp_path / "0", seeds=[1], directory=tmp_path / "1")
    (entry,) = offbeat.compare_runs([tmp_path / "0", tmp_path / "1"]).entries
    assert len(entry.runs) == 2
