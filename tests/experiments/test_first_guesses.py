"""A wrong first guess gets an error that shows the right call."""

import io
import re

import networkx as nx
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import offbeat
from offbeat.cli import main
from offbeat.methods import DPSGD, SGD
from offbeat.problems import Digits, Supervised
from offbeat.topology import SelfWeight, WeightedGraph


@pytest.mark.parametrize(
    ("call", "advice"),
    [
        (
            lambda: offbeat.simulate(SGD(), workers=4, epochs=2),
            "pass cluster=offbeat.Cluster(workers=4), budget=offbeat.Budget(epochs=2)",
        ),
        (lambda: offbeat.run(SGD(), lr=0.3), "partial(torch.optim.SGD, lr=0.3)"),
        (
            lambda: offbeat.run_sweep(SGD(), Digits(), {"delay": [0]}, seeds=[0, 1]),
            'pass over={..., "seed": [0, 1]}',
        ),
        (lambda: offbeat.Cluster(slow=[0]), "slow={0: 4.0}"),
        (lambda: DPSGD(topology=torch.eye(2)), "WeightedGraph(weights=matrix)"),
        (lambda: DPSGD(topology=[(0, 1)]), "Graph(edges=pairs)"),
        (lambda: DPSGD(topology=nx.path_graph(2)), "Graph.from_networkx(graph)"),
        (lambda: SelfWeight(topology=[[1]]), "WeightedGraph(weights=matrix)"),
        (lambda: WeightedGraph(weights=io.StringIO("1 0")), "np.loadtxt"),
    ],
)
def test_the_error_shows_the_right_call(call, advice):
    with pytest.raises((TypeError, ValueError), match=re.escape(advice)):
        call()


def test_the_config_of_a_problem_built_in_python_says_to_use_python(tmp_path, capsys):
    data = TensorDataset(torch.ones(20, 2), torch.ones(20, 2))
    problem = Supervised(
        model_factory=lambda: nn.Linear(2, 2),
        train=data,
        test=data,
        loss_function=nn.MSELoss(),
        batch_size=8,
    )
    small = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=8)}
    run = offbeat.simulate(SGD(), problem, directory=tmp_path, **small)
    assert main(["simulate", "--config", str(tmp_path / "experiment.yaml")]) == 2
    assert "built in Python" in capsys.readouterr().err
    page = offbeat.write_report(run, tmp_path / "report.html").read_text()
    assert ("exist only in Python" in page, "--config" in page) == (True, False)


@pytest.mark.parametrize(
    ("topology", "advice"),
    [("[[1,0],[0,1]]", "(weights=MATRIX)"), ("WeightedGraph(weights=w.txt)", "must be a matrix")],
)
def test_the_command_shows_how_to_pass_a_matrix(topology, advice, capsys):
    assert main(["topologies", topology]) == 2
    assert advice in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "end"),
    [("SGP", "StochasticGradientPush"), ("DCASGD", "DelayCompensatedSGD"), ("Other", "'Other'")],
)
def test_the_name_from_a_paper_leads_to_the_class(name, end):
    with pytest.raises(AttributeError, match=f" {end}$"):
        getattr(offbeat.methods, name)


@pytest.mark.parametrize("name", ["hogwild", "planning", "testing"])
def test_a_documented_subpackage_needs_no_import(name, monkeypatch):
    monkeypatch.delitem(vars(offbeat), name, raising=False)
    assert getattr(offbeat, name).__name__ == f"offbeat.{name}"
