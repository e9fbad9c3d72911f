"""A matrix or a long list appears as its class and size."""

import numpy as np
import pytest
import torch
from matplotlib import pyplot

import offbeat
from offbeat import Budget, Cluster
from offbeat.methods import AsyncSGD, StochasticGradientPush
from offbeat.problems import LeastSquares
from offbeat.topology import TimeVarying, WeightedGraph
from offbeat.util.labels import label
from offbeat.util.long_lists import ShortLists

BY = "\u00d7"
SMALL = {
    "problem": LeastSquares(dimension=2, batch_size=4),
    "cluster": Cluster(workers=5),
    "budget": Budget(samples=40),
    "evaluate_every": 40,
}


def ring(step):
    weights = [[0.5 * (j in (i, (i + step) % 5)) for j in range(5)] for i in range(5)]
    return WeightedGraph(weights=weights)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (ring(1), f"WeightedGraph(5{BY}5)"),
        (TimeVarying(topologies=[ring(1), ring(2)]), f"TimeVarying(2 {BY} WeightedGraph)"),
        (TimeVarying(topologies=[ring(1)]), f"TimeVarying(topologies=[WeightedGraph(5{BY}5)])"),
        (list(range(40)), "40 values"),
        ([30, 60, 80], "[30, 60, 80]"),
        (np.eye(6)[:5], f"5{BY}6"),
        (torch.eye(6)[:5], f"tensor(5{BY}6)"),
        (torch.eye(100), "tensor(...)"),
    ],
)
def test_a_label_has_the_class_and_size(value, text):
    assert ShortLists([label(value)])(label(value)) == text


def test_lists_that_look_alike_are_numbered():
    texts = [label(ring(step)) for step in (2, 1, 2)]
    numbered = [f"WeightedGraph(5{BY}5 #{number})" for number in (1, 2, 1)]
    assert list(map(ShortLists(texts), texts)) == numbered


TOPOLOGY = "method.topology"
GRAPHS = [ring(1), ring(2)]
METHODS = [StochasticGradientPush(topology=graph) for graph in GRAPHS]


def compare(*methods, **more):
    return offbeat.compare_methods(methods, tune="none", seeds=[0], **more, **SMALL)


@pytest.mark.parametrize(
    ("make", "of"),
    [
        (lambda: compare(*METHODS, AsyncSGD()), "method"),
        (lambda: compare(StochasticGradientPush(), varying={TOPOLOGY: GRAPHS}), TOPOLOGY),
        (lambda: offbeat.run_sweep(METHODS[0], over={"method": METHODS}, **SMALL), "method"),
        (lambda: offbeat.run_sweep(METHODS[0], over={"delay": [0, 1]}, **SMALL), "delay"),
        (lambda: compare(METHODS[0], varying={"delay": [0, 1]}), "delay"),
    ],
)
def test_no_table_legend_or_caption_spells_out_a_matrix(make, of, tmp_path):
    result = make()
    effect = offbeat.effect(result, of)
    texts = [str(result), result._repr_html_(), str(result.table()), str(effect)]
    for figure in (offbeat.plot(result), offbeat.plot(result, x="epoch"), offbeat.plot(effect)):
        texts += (text.get_text() for text in figure.findobj(pyplot.Text))
        pyplot.close(figure)
    paths = offbeat.export_results(result, "document", tmp_path, metrics=["loss"])
    texts += (path.read_text("utf-8") for path in paths if path.suffix == ".tex")
    assert [text for text in texts if "0.5, 0" in text] == []
    assert ("#2" in texts[0]) == (of != "delay")
    assert "0.5, 0" in str(result.to_dataframe().to_dict())
