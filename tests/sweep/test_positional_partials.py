"""Partials that differ only in positional arguments are different values."""

from functools import partial

import pytest
import torch
from torch import nn

import offbeat
from offbeat.grid.value_names import value_names
from offbeat.methods import SGD
from offbeat.problems import Split, Supervised

DATA = Split(torch.arange(40.0).reshape(20, 2) / 40, torch.arange(20) % 2)
FACTORY = "problem.model_factory"


def mlp(width=2):
    return nn.Sequential(nn.Linear(2, width), nn.Linear(width, 2))


def train(kind, directory, *widths):
    """Return the name of each width, and the size of the model under that name."""
    problem = Supervised(
        model_factory=mlp, train=DATA, test=DATA, loss_function=nn.CrossEntropyLoss(), batch_size=4
    )
    values = {FACTORY: [partial(mlp, width) for width in widths]}
    shared = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=4)}
    if kind == "sweep":
        rows = offbeat.run_sweep(SGD(), problem, values, directory, **shared)
        named = zip((row.values[FACTORY] for row in rows), rows.runs, strict=True)
    else:
        entries = offbeat.compare_methods(
            [SGD()], problem, varying=values, tune="none", directory=directory, seeds=[0], **shared
        ).entries
        named = ((entry.varying[FACTORY], entry.runs[0]) for entry in entries)
    return {name: len(run.state_dict["0.bias"]) for name, run in named}


@pytest.mark.parametrize("kind", ["sweep", "comparison"])
def test_saved_values_keep_their_runs_as_others_come_and_go(kind, tmp_path):
    assert train(kind, tmp_path, 4) == {"mlp": 4}
    assert train(kind, tmp_path, 8, 4) == {"mlp(4)": 4, "mlp(8)": 8}
    assert train(kind, tmp_path, 8) == {"mlp": 8}
    assert len(list(tmp_path.rglob("run.json"))) == 2


def test_only_equal_names_get_their_positional_arguments():
    values = [partial(mlp, 4), partial(mlp, 256), mlp, partial(nn.Linear, 2, out_features=2)]
    assert value_names(values) == ["mlp(4)", "mlp(256)", "mlp", "Linear(out_features=2)"]
