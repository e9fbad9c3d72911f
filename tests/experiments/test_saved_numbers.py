"""A tensor, array or range as a setting is saved as its numbers, if it has few."""

import math
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch

import offbeat
from offbeat.experiments.config_diff import differing_settings
from offbeat.experiments.serialization import to_config
from offbeat.methods import AsyncSGD
from offbeat.problems import LeastSquares
from offbeat.schedule import Steps


@pytest.mark.parametrize(
    "value",
    [
        torch.tensor(1 / 3000),
        torch.tensor(1e-7, dtype=torch.float64),
        torch.tensor([0.1, math.inf], requires_grad=True),
        torch.tensor([0.1, 0.2]).bfloat16(),
        torch.tensor([True, False]),
        torch.linspace(0, 1, 16),
        np.array(0.1),
        np.array([1, 2], "int8"),
        np.geomspace(1e-4, 1, 16, dtype="float32"),
        range(16),
        range(9, 2, -3),
    ],
)
def test_few_numbers_are_saved_whole_and_match_the_text_of_earlier_releases(value):
    numbers = list(value) if isinstance(value, range) else value.tolist()
    new, old = to_config({"x": [value]}), to_config({"x": [value]}, print_numbers=True)
    assert new == {"x": [numbers]}
    assert isinstance(old["x"][0], str)
    assert differing_settings(old, new) == differing_settings(new, old) == []
    other = [*numbers[:-1], 0.5] if isinstance(numbers, list) else 0.5
    assert differing_settings(old, {"x": [other]}) == ["x"]


@pytest.mark.parametrize(
    "value",
    [
        torch.ones(17),
        np.ones((2, 2)),
        range(17),
        range(10**30),
        torch.ones(2, dtype=torch.complex64),
        torch.ones(2, device="meta"),
        torch.ones(2).to_sparse(),
    ],
)
def test_other_values_stay_text(value):
    assert isinstance(to_config(value), str)
    assert to_config(value) == to_config(value, print_numbers=True)


@dataclass(frozen=True, kw_only=True)
class Ranged(AsyncSGD):
    ranks: range = range(1)


@pytest.mark.slow
def test_a_run_with_such_settings_loads(tmp_path):
    rate, betas = torch.logspace(-4, -1, 7)[1], np.array([0.8, 0.9])
    offbeat.simulate(
        Ranged(ranks=range(2)),
        LeastSquares(dimension=4, samples=64, batch_size=4),
        optimizer=partial(torch.optim.Adam, lr=rate, betas=betas),
        schedule=Steps(milestones=range(20, 64, 20)),
        cluster=offbeat.Cluster(workers=2),
        budget=offbeat.Budget(samples=64),
        directory=tmp_path,
    )
    loaded = offbeat.load_run(tmp_path).experiment
    assert loaded.optimizer.keywords == {"lr": rate.item(), "betas": (0.8, 0.9)}
    assert (loaded.schedule.milestones, loaded.method.ranks) == ((20, 40, 60), range(2))
