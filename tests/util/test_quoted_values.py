"""An error shortens the value that it quotes, and keeps its remedy."""

from dataclasses import replace

import pytest
import torch

import offbeat
from offbeat.experiments.serialization import to_config
from offbeat.methods import AsyncSGD, FedAvg
from offbeat.problems import Objective
from offbeat.testing import small_experiment
from offbeat.training.checkpoint import CheckpointError, require_same
from offbeat.util.arguments import quoted

LONG = list(range(5000))
CALLS = {
    "pass a list or dict": lambda: offbeat.compare_methods(LONG),
    "map each slow worker": lambda: offbeat.Cluster(slow=LONG),
    "or a function": lambda: offbeat.simulate(AsyncSGD(), track=[LONG]),
    "pass resume=True": lambda: offbeat.simulate(AsyncSGD(), resume=LONG),
    "choose from sgd, adam": lambda: FedAvg(outer_optimizer=LONG),
}


def test_a_quoted_value_is_one_line_with_both_of_its_ends():
    assert quoted("a  b") == "'a  b'"
    assert quoted(torch.eye(2)) == "tensor([[1., 0.], [0., 1.]])"
    assert quoted(LONG) == f"{str(LONG)[:100]} ... {str(LONG)[-100:]}"


@pytest.mark.parametrize("remedy", CALLS)
def test_a_long_argument_gives_a_short_error(remedy):
    with pytest.raises(ValueError, match=remedy) as error:
        CALLS[remedy]()
    assert len(str(error.value)) < 500


def test_a_long_setting_that_changed_gives_a_short_error():
    problem = Objective(function=torch.sum, start=torch.ones(900))
    saved = small_experiment(AsyncSGD(), problem=problem)
    changed = replace(saved, problem=replace(problem, start=torch.zeros(900)))
    with pytest.raises(CheckpointError, match=r"problem\.start is .{205} in the run and .{205} in"):
        require_same(to_config(saved), changed, "run", None)
