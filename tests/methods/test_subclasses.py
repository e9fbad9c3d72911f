"""A subclass of a built-in method has the metrics and the notes of its parent."""

import json
from functools import partial

import pytest
import torch

import offbeat
from offbeat import methods
from offbeat.problems import LeastSquares


def simulate(method, **settings):
    defaults = {
        "cluster": offbeat.Cluster(workers=4),
        "optimizer": partial(torch.optim.SGD, lr=0.01),
        "budget": offbeat.Budget(samples=480),
        "evaluate_every": 240,
    }
    return offbeat.simulate(method, LeastSquares(batch_size=8), **defaults | settings)


def empty_subclass(parent):
    return type("Mine", (parent,), {})


@pytest.mark.parametrize("name", methods.METHODS)
def test_an_empty_subclass_has_the_metrics_and_notes_of_its_parent(name):
    parent = methods.METHODS[name]
    expected, found = simulate(parent()), simulate(empty_subclass(parent)())
    assert repr(found.metrics) == repr(expected.metrics)
    assert found.notes == expected.notes


@pytest.mark.parametrize(
    ("parent", "fields", "text"),
    [
        (methods.SGD, {}, "never communicate"),
        (methods.ElasticAveragingSGD, {}, "never reached the model"),
        (methods.HierarchicalLocalSGD, {}, "first average over all workers"),
        (methods.SlowMo, {"period": 12}, "inner method also averages"),
    ],
)
def test_saved_runs_of_this_and_earlier_releases_keep_their_notes(parent, fields, text, tmp_path):
    path = tmp_path / "run.json"
    for kind in (empty_subclass(parent), parent):
        simulate(kind(**fields)).save(tmp_path)
        record = json.loads(path.read_text()) | {"notes": []}
        if kind is parent:
            del record["format"], record["description"]["declarations"]
        path.write_text(json.dumps(record))
        assert any(text in note for note in offbeat.load_run(tmp_path).notes)


def test_a_subclass_has_the_notes_on_the_settings_of_its_parent():
    overlapping = empty_subclass(methods.StochasticGradientPush)(overlap=3)
    assert "overlap is 3" in simulate(overlapping).notes[0]
    compensated = empty_subclass(methods.DelayCompensatedSGD)()
    assert "not of delay" in simulate(compensated, delay=1).notes[0]


def test_a_subclass_of_sgd_that_communicates_is_not_called_independent():
    class Averaging(methods.SGD):
        async def step(self, node):
            await super().step(node)
            node.load(await node.all_reduce(node.parameters))

    assert simulate(Averaging()).notes == []
