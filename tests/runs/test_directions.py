"""`run.reached` follows a metric's `higher_is_better`, as torchmetrics declares it."""

import pytest
import torch
import torch.nn.functional as F

import offbeat
from offbeat.methods import SGD
from offbeat.problems import Split, Supervised


class Error:
    """The squared error, times a sign."""

    def __init__(self, sign, higher_is_better):
        self.sign, self.higher_is_better = torch.tensor(sign), higher_is_better

    def update(self, outputs, targets):
        self.value = F.mse_loss(outputs, targets)

    def compute(self):
        return self.sign * self.value


def test_reached_follows_the_declared_direction(tmp_path):
    split = Split(torch.ones(4, 1), torch.full((4, 1), 5.0))
    problem = Supervised(
        model_factory=lambda: torch.nn.Linear(1, 1),
        train=split,
        test=split,
        loss_function=F.mse_loss,
        batch_size=2,
        validation=0,
        metrics={
            "MulticlassF1Score": Error(-1, True),
            "classes": Error([-1, -1], True),
            "score": Error(1, False),
            "undeclared_mse": Error(1, None),
            "closeness": Error(-1, None),
            "undeclared_score": Error(-1, None),
        },
    )
    settings = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=8)}
    run = offbeat.simulate(SGD(), problem, evaluate_every=2, **settings)
    run.save(tmp_path / "first")
    offbeat.load_run(tmp_path / "first").save(tmp_path / "second")
    row = run.metrics[2]
    for each in (run, offbeat.load_run(tmp_path / "second")):
        known = {name: value for name, value in row.extra.items() if name != "closeness"}
        assert [each.reached(value, name) for name, value in known.items()] == [row] * 6
        with pytest.raises(ValueError, match='pass "max closeness" or "min closeness"'):
            each.reached(row["closeness"], "closeness")
        assert each.reached(row["closeness"], "max closeness") == row
        assert each.reached(row["closeness"], "min closeness") == run.metrics[0]
