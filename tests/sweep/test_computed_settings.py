"""Sweeps and saved runs explain settings that have no effect, or that differ in their last bits."""

import math
from functools import partial

import pytest
import torch

import offbeat
from offbeat.methods import AllReduceSGD
from offbeat.problems import LeastSquares

SMALL = {
    "problem": LeastSquares(dimension=4, samples=64, batch_size=4),
    "cluster": offbeat.Cluster(workers=2),
    "budget": offbeat.Budget(samples=32),
    "evaluate_every": 32,
}


def grouped(parameters, lr=0.01, weight_decay=0.0):
    groups = [{"params": list(parameters), "weight_decay": 0.1}]
    return torch.optim.AdamW(groups, lr=lr, weight_decay=weight_decay)


def test_only_a_setting_that_changes_no_loss_has_a_note(capsys):
    over = {"optimizer.weight_decay": [0.0, 0.5], "optimizer.lr": [0.01, 0.1], "seed": [0, 1]}
    rows = offbeat.run_sweep(AllReduceSGD(), over=over, optimizer=grouped, **SMALL)
    [note] = [note for note in rows.notes if "no effect" in note]
    assert "optimizer.weight_decay had no effect" in note
    assert note in capsys.readouterr().err


def test_a_refusal_shows_the_digits_that_differ(tmp_path):
    def train(lr):
        settings = SMALL | {"optimizer": partial(torch.optim.SGD, lr=lr), "directory": tmp_path}
        return offbeat.simulate(AllReduceSGD(), resume=True, **settings)

    train(1e-5)
    with pytest.raises(ValueError, match=r"1e-05 .* 1.0000000000000003e-05.*pass the saved value"):
        train(math.nextafter(1e-5, 1))
    with pytest.raises(ValueError, match=r"1e-05 .* 1.000002e-05") as error:
        train(1.000002e-5)
    assert "saved value" not in str(error.value)
