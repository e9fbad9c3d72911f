"""Cells that differ only in a `Split` have equal settings, but never share a run."""

from dataclasses import replace

import pytest
import torch

import offbeat
from offbeat.methods import SGD
from offbeat.problems import Split, Supervised


def test_swept_splits_never_take_each_others_runs(tmp_path):
    # The printed inputs are equal, and longer than a folder's name.
    zeros, nines = (Split(torch.zeros(40, 4), torch.full((40, 1), y)) for y in (0.0, 9.0))
    problem = Supervised(
        model_factory=lambda: torch.nn.Linear(4, 1),
        train=zeros,
        test=zeros,
        loss_function=torch.nn.functional.mse_loss,
        batch_size=4,
    )
    settings = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=16)}

    def losses(*splits):
        over = {"problem.train": splits}
        rows = offbeat.run_sweep(SGD(), problem, over, directory=tmp_path, **settings)
        return [row.loss for row in rows]

    low, high = losses(zeros, nines)
    assert low < high
    with pytest.raises(ValueError, match="it has another Split"):
        losses(nines, zeros)
    assert losses(zeros, nines) == [low, high]

    fives = Split(torch.zeros(40, 4), torch.full((40, 1), 5.0))
    *saved, middle = losses(zeros, nines, fives)
    assert saved == [low, high]
    assert low < middle < high
    assert losses(zeros, nines, fives) == [low, high, middle]

    # A new Split does not hide a change to the data of the saved cells.
    problem = replace(problem, test=nines)
    with pytest.raises(ValueError, match="data of its problem changed"):
        losses(zeros, nines, fives, Split(torch.ones(40, 4), torch.ones(40, 1)))
