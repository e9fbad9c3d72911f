"""State in a global or a closure gets a note. A grid refuses it if it changes the gradient."""

from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.methods import SGD
from offbeat.problems import Split, Supervised

X = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
DATA = Split(X, X[:, :2].argmax(1))
SMALL = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=16)}
LINEAR = partial(nn.Linear, 4, 2)


def problem_of(loss=F.cross_entropy, factory=LINEAR):
    return Supervised(
        model_factory=factory, train=DATA, test=DATA, loss_function=loss, batch_size=4
    )


class WarmUp(nn.Module):
    def __init__(self):
        super().__init__()
        self.steps = 0

    def forward(self, outputs, targets):
        self.steps += 1
        return F.cross_entropy(outputs, targets) * (1 + self.steps / 1e5)


def wrapped():
    criterion = WarmUp()
    return problem_of(lambda outputs, targets: criterion(outputs, targets))


def attribute():
    return problem_of(WarmUp())


def meter():
    def loss(outputs, targets):
        values.append(F.cross_entropy(outputs, targets).item())
        return F.cross_entropy(outputs, targets)

    values = []
    return problem_of(loss)


def new_entry():
    def loss(outputs, targets):
        counts["steps"] = counts.get("steps", 0) + 1
        return F.cross_entropy(outputs, targets) * (1 + counts["steps"] / 1e5)

    counts = {}
    return problem_of(loss)


def mean_teacher():
    class Student(nn.Linear):
        def forward(self, inputs):
            for average, parameter in zip(teacher.parameters(), self.parameters(), strict=True):
                average.data.lerp_(parameter.detach(), 0.01)
            return super().forward(inputs) + teacher(inputs)

    teacher = nn.Sequential(LINEAR()).requires_grad_(False)
    return problem_of(factory=partial(Student, 4, 2))


def generator():
    rng = np.random.default_rng(0)
    return problem_of(lambda *pair: F.cross_entropy(*pair) * rng.uniform())


def unseeded_generator():
    return problem_of(lambda *pair: F.cross_entropy(*pair) * np.random.default_rng().uniform())


@pytest.mark.parametrize(
    ("make", "name"),
    [
        (wrapped, "criterion.steps"),
        (meter, "values"),
        (new_entry, "counts.steps"),
        (attribute, None),
        (generator, None),
    ],
)
def test_a_note_names_the_variables_that_change(make, name):
    notes = [note for note in offbeat.simulate(SGD(), make(), **SMALL).notes if "share" in note]
    assert [f"changes {name} in" in note for note in notes] == ([True] if name else [])


def sweep(problem, directory):
    return offbeat.run_sweep(SGD(), problem, {"seed": [0]}, directory, **SMALL).runs


def compare(problem, directory):
    options = {"tune": "none", "seeds": [0], "directory": directory}
    return offbeat.compare_methods([SGD()], problem, **options, **SMALL).runs["SGD"]


@pytest.mark.parametrize("grid", [sweep, compare])
@pytest.mark.parametrize(
    ("make", "name"), [(wrapped, "criterion.steps"), (mean_teacher, "a global variable")]
)
def test_a_grid_refuses_state_that_changes_the_gradient(grid, make, name, tmp_path):
    for directory in None, tmp_path, tmp_path:
        with pytest.raises(ValueError, match=f"depends on {name}.*depend on those before it"):
            grid(make(), directory)


@pytest.mark.parametrize("make", [attribute, meter, generator, unseeded_generator])
def test_a_grid_allows_other_state(make, tmp_path):
    for _ in range(2):
        assert [run.error for run in sweep(make(), tmp_path)] == [None]
