"""The communication volume of each method, compared with its paper."""

import pytest

from offbeat.methods import (
    SGD,
    AllReduceSGD,
    AsyncSGD,
    DiLoCo,
    LocalSGD,
    PostLocalSGD,
    PowerSGD,
    StochasticGradientPush,
    StreamingDiLoCo,
    SyncSGD,
)
from offbeat.testing.traffic import models_sent

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("method", "workers", "models"),
    [
        (SGD(), 1, 0.0),
        # 2 (n - 1) / n of the model: Patarasuk and Yuan 2009.
        (AllReduceSGD(), 2, 1.0),
        (AllReduceSGD(), 8, 1.75),
        (LocalSGD(local_steps=8), 4, 1.5 / 8),
        # After the switch to local steps.
        (PostLocalSGD(local_steps=16, switch=50), 4, 1.5 / 16),
        (DiLoCo(local_steps=16), 4, 1.5 / 16),
        # The same volume as DiLoCo, spread over time.
        (StreamingDiLoCo(local_steps=16, fragments=2), 4, 1.5 / 16),
        # A push and a pull.
        (AsyncSGD(), 4, 2.0),
        (SyncSGD(), 4, 2.0),
        (StochasticGradientPush(), 4, 1.0),
    ],
    ids=str,
)
def test_communication_volume_matches_the_papers(method, workers, models):
    # The 2% allows for headers and counters.
    assert models <= models_sent(method, workers, side=64) <= 1.02 * models


def test_power_sgd_sends_two_thin_factors_of_each_matrix():
    side, rank = 64, 4
    # Each matrix sends P and Q of shape (side, rank). A 4-worker all-reduce sends 1.5 times that.
    expected = 1.5 * 2 * rank / side
    found = models_sent(PowerSGD(rank=rank), 4, side=side)
    assert expected <= found <= 1.1 * expected
