"""A method that is edited between comparisons, and captions of what it records."""

import linecache
import re
import sys
from dataclasses import dataclass, replace
from functools import partial
from types import ModuleType

import pytest
from matplotlib.text import Text

import offbeat
from offbeat import Budget, Cluster
from offbeat.methods import AllReduceSGD, AsyncSGD, LocalSGD
from offbeat.problems import LeastSquares, Objective
from offbeat.results.ranking.tuning_error import _finer_rates
from offbeat.results.rows.entries import Entry, Trial

SHARED = {
    "problem": LeastSquares(dimension=2, batch_size=4),
    "cluster": Cluster(workers=2),
    "budget": Budget(samples=32),
    "evaluate_every": 16,
}
SOURCE = """
from dataclasses import dataclass
import torch
import offbeat

SCALE = 1.0
CONFIG = {"weights": [1.0]}
WEIGHT = torch.ones(1)
MOMENTUM = 0.0
UNUSED = 1

def damping(factor=1.0):
    return factor * CONFIG["weights"][0] * WEIGHT.item()

def optimizer(params, lr):
    return torch.optim.SGD(params, lr, momentum=MOMENTUM)

class Mine(offbeat.Method):
    synchronous = True
    async def step(self, node):
        node.apply(await node.gradient(), lr_scale=SCALE * damping())
        node.load(await node.all_reduce(node.parameters))
"""
compare = partial(offbeat.compare_methods, seeds=[0], **SHARED)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def define(monkeypatch):
    """Run the source after a replacement, like a cell of a notebook."""

    def run(old="", new=""):
        source, module = SOURCE.replace(old, new), ModuleType("__mp_main__")
        name = f"<cell {hash(source)}>"
        monkeypatch.setitem(linecache.cache, name, (0, None, source.splitlines(True), name))
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(compile(source, name, "exec"), vars(module))
        return {"methods": [module.Mine()], "optimizer": module.optimizer}

    return run


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ("UNUSED = 1", "UNUSED = 2  # A comment.", None),
        ("SCALE * damping()", "SCALE * damping() / 2", "Mine.step"),
        ("SCALE = 1.0", "SCALE = 0.01", "SCALE in Mine.step"),
        ("[1.0]", "[0.5]", "CONFIG in damping"),
        ("ones(1)", "ones(1) / 2", "WEIGHT in damping"),
        ("factor=1.0", "factor=0.5", "a default in damping"),
        ("MOMENTUM = 0.0", "MOMENTUM = 0.9", "MOMENTUM in optimizer"),
        ("synchronous = True", "synchronous = False", "Mine.synchronous"),
        ("synchronous = True", "synchronous = True; keeps_pace = True", "Mine.keeps_pace"),
    ],
)
def test_tuned_names_an_edit(define, capsys, old, new, named):
    first = compare(**define(), rates=[0.1], tuning_seeds=[7], directory="first")
    compare(**define(), tuned="first", directory="inherited")
    for source in (first, "first", "inherited"):
        compare(**define(old, new), tuned=source)
        found = re.findall("for other code: (.*) was changed; remove", capsys.readouterr().err)
        assert found == ([named] if named else [])


def test_tuned_marks_a_variable_of_the_problem_unless_it_is_the_seed():
    def run(scale, seed, **more):
        problem = Objective(function=lambda x: scale * (x - seed).square().sum(), start=[9.0])
        return compare([AllReduceSGD()], problem=problem, seeds=[seed], **more)

    first = run(1.0, 1, rates=[0.1], tuning_seeds=[7])
    assert "other code" not in str(run(1.0, 2, tuned=first))
    assert "other code: scale in" in str(run(0.5, 2, tuned=first).remarks)


def test_values_that_were_tuned_for_other_code_stay_marked(define):
    compare(**define(), rates=[0.1], tuning_seeds=[7], directory="first")
    assert "other code" not in str(compare(**define(), tuned="first"))
    edited = define("MOMENTUM = 0.0", "MOMENTUM = 0.9")
    result = compare(**edited, tuned="first", directory="edited")
    for each in (result, offbeat.compare_runs("edited"), compare(**edited, tuned="edited")):
        assert "tuned for other code" in str(each)
        assert "MOMENTUM" in str(each.remarks)
    texts = offbeat.plot("edited").findobj(Text)
    assert any("tuned for other code" in text.get_text() for text in texts)


@pytest.mark.parametrize("varying", [None, {"cluster.workers": [2, 3]}])
def test_versions_join_with_baselines_that_trained_once(define, varying):
    tune = partial(compare, varying=varying, tuning_seeds=[7])
    optimizer = define()["optimizer"]
    tune([AllReduceSGD()], optimizer=optimizer, rates=[0.1], directory="baseline")
    versions = []
    for scale, rates in (("1.0", [0.1]), ("0.5", [0.01, 0.2]), ("0.25", [0.02, 0.3])):
        versions.append(tune(**define("SCALE = 1.0", f"SCALE = {scale}"), rates=rates))
    joined = offbeat.compare_runs(["baseline", *versions[:2]])
    assert {entry.label for entry in joined.entries} == {"AllReduceSGD", "Mine"}
    assert re.search("different numbers of trials: 1 for AllReduceSGD.* 2 for", joined.table().note)
    for count in (2, 3):
        joined = offbeat.compare_runs(["baseline", *versions[:count]])
        frame = offbeat.effect(joined, "method", on="loss").to_dataframe(numeric=True)
        for number, version in enumerate(versions[:count], 1):
            losses = frame[frame["method"] == f"Mine, version {number}"]["mean"].tolist()
            assert losses == [entry.mean()["loss"] for entry in version.entries]
    assert "trials" not in offbeat.compare_runs(["baseline", versions[0]]).table().note


def test_versions_from_their_own_comparisons_do_not_depend_on_an_order(define):
    options = {"rates": [0.1], "tuning_seeds": [7], "seeds": [0, 1]}
    versions = [compare(**define("SCALE = 1.0", f"SCALE = {s}"), **options) for s in (1.0, 0.5)]
    assert "SCALE was changed" in str(offbeat.compare_runs(versions))
    for run in versions[0].entries[0].runs:
        del run.inputs["variables"]  # As for an edit that no checksum sees.
    text = " ".join(str(offbeat.compare_runs(versions)).split())
    assert "one seed gave different results" in text
    assert "order decided" not in text


def test_a_tuned_experiment_names_a_later_edit(define, capsys):
    first = compare(**define(), rates=[0.1], tuning_seeds=[7])
    first.tuned_experiment()
    assert "today's code" not in capsys.readouterr().err
    sys.modules["__mp_main__"].SCALE = 0.5
    first.tuned_experiment()
    assert "today's code, in which SCALE in Mine.step was changed" in capsys.readouterr().err


def test_searches_over_other_values_are_joined_as_versions():
    tune = partial(compare, rates=[0.03, 0.1], tuning_seeds=[7])
    tune([AllReduceSGD(), LocalSGD()], over={"method.local_steps": [4]}, directory="first")
    wider = {"over": {"method.local_steps": [1, 2]}}
    tune([LocalSGD()], **wider, directory="second")
    frame = offbeat.effect(offbeat.compare_runs(["first", "second"]), "method").to_dataframe()
    assert [*frame["method"]] == ["AllReduceSGD", "LocalSGD, version 1", "LocalSGD, version 2"]


@dataclass(frozen=True, kw_only=True)
class Recording(AsyncSGD):
    async def step(self, node):
        node.record("cosine", 0.5)
        await super().step(node)


def test_captions_say_that_a_recorded_column_is_the_latest_value(tmp_path):
    note = "For cosine, a run has the latest recorded value"
    options = {"varying": {"cluster.workers": [2, 3]}, "track": ["lr"], "tune": "none"}
    result = compare([Recording()], directory="out", **options)
    for each in (result, offbeat.compare_runs("out")):
        assert note in each.table().note
        assert "latest" not in each.table(["loss"]).note
        assert note in " ".join(str(offbeat.effect(each, "cluster.workers", on="cosine")).split())
    offbeat.export_results("out", "latex", tmp_path, metrics=["cosine"])
    for name in ("results", "final-cosine"):
        assert note in (tmp_path / f"{name}.tex").read_text(encoding="utf-8")


def test_a_caption_describes_a_cluster_once_for_all_numbers_of_workers():
    varying = {"cluster.workers": [4, 1, 2], "cluster.bandwidth": [1.25e8, 1.25e5]}
    note = compare([AllReduceSGD()], varying=varying, tune="none").table().note
    cluster = "1, 2 or 4 simulated workers, 10 ms per gradient (random times)"
    assert f"Cluster: {cluster}, 1 Gbit/s links or {cluster}, 1 Mbit/s links." in note


def test_advice_lists_no_rate_twice():
    def entry(rates):
        trials = [Trial(label="A", rate=rate, seed=0) for rate in rates]
        common = {"label": "A", "family": "", "at_edge": False, "runs": [], "target": 0.9}
        return Entry(rate=rates[1], trials=trials, **common)

    entries = [entry([0.03, 0.1, 0.3]), entry([0.0548, 0.1, 3 * 0.1])]
    assert _finer_rates(entries) == [0.03, 0.0548, 0.074, 0.1, 0.17, 0.3]


def test_stages_of_a_live_run_are_named_by_their_progress():
    def stages(seed):
        settings = SHARED | {"budget": Budget(samples=64), "seed": seed}
        live = offbeat.LiveSimulation(AsyncSGD(), **settings)
        early = next(live.result() for update in live if update.samples >= 16)
        list(live)
        return [early, live.result()]

    first, second = stages(0), stages(1)
    names = [f"AsyncSGD, after {run.metrics[-1].epoch:.3g} epochs" for run in first]
    for runs in (first, first + second):
        joined = offbeat.compare_runs(runs)
        assert [entry.label for entry in joined.entries] == names
        assert "version" not in str(joined) + str(joined.notes)
    unrelated = replace(first[0], trace=second[0].trace)
    assert "version 2" in str(offbeat.compare_runs([unrelated, first[1]]))


def test_a_join_names_the_rows_that_alone_were_not_tuned():
    def note(*sources):
        return offbeat.compare_runs(sources).table().note

    tuned = compare([AllReduceSGD()], rates=[0.01, 0.1], tuning_seeds=[7], directory="tuned")
    inherited = compare([AllReduceSGD()], tuned=tuned, directory="inherited")
    untuned = compare([AsyncSGD()], tune="none", directory="untuned")
    for sources in (tuned, untuned), (inherited, untuned), ("tuned", "untuned"):
        assert ". AsyncSGD: not tuned, which favors the rows that were" in note(*sources)
    other = compare([LocalSGD(local_steps=2)], rates=[0.01, 0.1], tuning_seeds=[7])
    assert "not tuned" not in note("inherited", other)
    assert "not tuned" not in note(offbeat.simulate(tuned.tuned_experiment()), other)
    assert "not tuned" not in note(untuned, compare([AllReduceSGD()], tune="none"))
