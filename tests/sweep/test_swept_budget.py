"""A swept or varied limit replaces the default budget."""

import pytest

import offbeat
from offbeat import Budget, Cluster
from offbeat.methods import SGD
from offbeat.problems import Digits
from offbeat.schedule import Cosine

SHARED = {
    "problem": Digits(batch_size=1000, hidden=2),
    "cluster": Cluster(workers=1),
    "evaluate_every": 10**6,
}
EPOCHS = {"budget.epochs": [40]}


def samples(over, **settings):
    return offbeat.run_sweep(SGD(), over=over, **SHARED, **settings).runs[-1].metrics[-1].samples


@pytest.mark.parametrize("over", [EPOCHS, {"budget.seconds": [0.5]}])
def test_a_swept_or_varied_limit_replaces_the_default(over):
    result = offbeat.compare_methods([SGD()], varying=over, tune="none", seeds=[0], **SHARED)
    assert samples(over) == result.entries[0].runs[0].metrics[-1].samples > 40_000


def test_other_limits_stay(capsys):
    assert samples(EPOCHS, budget=Budget(samples=2000)) == 2000
    assert samples({"budget.accuracy": [0.999]}) == 30_000
    assert samples({"budget.seconds": [0.5]}, schedule=Cosine()) == 30_000
    assert samples({"budget.seconds": [0.5], "schedule": [Cosine()]}) == 30_000
    assert "30,000 samples, since it sets the schedule's length" in capsys.readouterr().err
