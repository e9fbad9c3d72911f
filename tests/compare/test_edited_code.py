"""Tables and figures say so if the code was edited between their runs."""

import pytest
import torch
from matplotlib import pyplot

import offbeat
from offbeat import Budget, Cluster
from offbeat.methods import AllReduceSGD, AsyncSGD
from offbeat.problems import LeastSquares

SHARED = {
    "problem": LeastSquares(dimension=2, batch_size=4),
    "cluster": Cluster(workers=2),
    "budget": Budget(samples=32),
    "evaluate_every": 32,
    "tune": "none",
}
OPTIMIZERS = [
    lambda params, lr=0.1: torch.optim.SGD(params, lr),
    lambda params, lr=0.1: torch.optim.Adam(params, lr),
]
NOTE = "Between these runs, a lambda of the optimizer was changed."


@pytest.fixture(autouse=True)
def close_figures():
    yield
    pyplot.close("all")


def title(results):
    return offbeat.plot(results, "loss").axes[0].get_title()


def test_printed_comparisons_and_figures_report_an_edit(capsys):
    both = [
        offbeat.compare_methods([method], optimizer=optimizer, seeds=[0], **SHARED)
        for method, optimizer in zip([AllReduceSGD(), AsyncSGD()], OPTIMIZERS, strict=True)
    ]
    joined = offbeat.compare_runs(both)
    assert str(joined).count(NOTE) == 1
    assert "(code changed between runs)" in title(both)
    joined.plot()
    assert NOTE in capsys.readouterr().err


def test_functions_that_one_comparison_varied_are_no_edit(tmp_path):
    varying = {"optimizer": OPTIMIZERS}
    result = offbeat.compare_methods(
        [AsyncSGD()], varying=varying, directory=tmp_path, seeds=[0], **SHARED
    )
    for source in (result, tmp_path):
        assert NOTE not in offbeat.compare_runs(source).notes
        assert "changed" not in title(source)
