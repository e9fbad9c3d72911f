import pytest
import torch

from offbeat.problems import SparseRegression, evaluate_model


def fit(problem):
    model, data = problem.model(), problem.data()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(500):
        optimizer.zero_grad()
        problem.loss(model(data.train.inputs), data.train.targets).backward()
        optimizer.step()
    assert evaluate_model(problem, model, data.train)["loss"] < 1e-4
    return evaluate_model(problem, model, data.test)


def test_linear_network_finds_the_minimum_norm_fit_and_diagonal_a_sparser_one():
    linear, diagonal = (fit(SparseRegression(network=name)) for name in ("linear", "diagonal"))
    assert linear["distance_to_minimum_norm"] < 1e-4
    # The minimum-norm fit is an orthogonal projection of the truth, and of every other fit.
    assert linear["l2_norm"] ** 2 + linear["distance_to_truth"] ** 2 == pytest.approx(1, abs=1e-4)
    assert linear["l2_norm"] ** 2 + diagonal["distance_to_minimum_norm"] ** 2 == pytest.approx(
        diagonal["l2_norm"] ** 2, abs=0.01
    )
    assert diagonal["l1_norm"] < linear["l1_norm"]
    assert diagonal["loss"] < linear["loss"]
    assert diagonal["loss"] == pytest.approx(diagonal["distance_to_truth"] ** 2 / 2, rel=0.15)


@pytest.mark.parametrize(
    ("name", "value"),
    [("nonzero", 101), ("samples", 0), ("init_scale", 0.0), ("seed", -1), ("network", "deep")],
)
def test_invalid_settings_are_rejected(name, value):
    with pytest.raises(ValueError, match=name):
        SparseRegression(**{name: value})
