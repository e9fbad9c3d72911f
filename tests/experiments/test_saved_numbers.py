"""A tensor, array or range as a setting is saved as its numbers, if it has few."""

import math
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch
from numpy.typing import NDArray

import offbeat
from offbeat.experiments.config import load_experiment
from offbeat.experiments.config_diff import differing_settings
from offbeat.experiments.serialization import to_config
from offbeat.methods import AsyncSGD
from offbeat.problems import LeastSquares
from offbeat.schedule import Steps
from offbeat.textio import yaml12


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


@dataclass(frozen=True, kw_only=True)
class Weighted(AsyncSGD):
    tensor: torch.Tensor
    optional: torch.Tensor | None = None
    either: float | torch.Tensor = 1.0
    array: np.ndarray | None = None
    typed: NDArray[np.float64] | None = None


def load_method(method, folder):
    path = folder / "experiment.yaml"
    path.write_text(yaml12.dump({"method": to_config(method)}))
    return load_experiment(path).method


@pytest.mark.parametrize(
    "value",
    [
        torch.tensor([0.1, -math.inf]),
        torch.tensor([0.1, 0.2], dtype=torch.float64),
        torch.tensor(0.1),
        torch.tensor([1, 2]),
        torch.tensor([True, False]),
    ],
)
def test_a_field_that_is_annotated_as_a_tensor_or_array_loads_as_one(value, tmp_path):
    vector = value.reshape(-1)
    arrays = {"array": value.numpy(), "typed": vector.numpy()}
    method = load_method(Weighted(tensor=value, optional=value, either=vector, **arrays), tmp_path)
    loaded = [method.tensor, method.optional, method.either]
    torch.testing.assert_close(loaded, [value, value, vector], rtol=0, atol=0)
    for name, array in arrays.items():
        assert getattr(method, name).tolist() == array.tolist()


def test_a_tensor_that_was_too_long_to_save_is_refused_by_name(tmp_path):
    with pytest.raises(ValueError, match=r"method\.tensor must be a number or a list of numbers"):
        load_method(Weighted(tensor=torch.ones(17)), tmp_path)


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
