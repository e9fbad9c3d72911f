"""The collisions of PyTorch models, checked against closed forms and the `Hogwild` method."""

import functools
import math
import tracemalloc

import numpy as np
import pytest
import torch
from matplotlib import pyplot
from torch import nn

import offbeat
from offbeat import Budget, Cluster
from offbeat.core.suspensions import Gradient
from offbeat.hogwild import Settings, count_collisions, simulate
from offbeat.hogwild.write_counter import WriteCounter
from offbeat.methods import Hogwild
from offbeat.problems import Split, Supervised
from offbeat.tensors.parameters import Layout

ROWS, BATCH, UPDATES = 200, 8, 300
BUDGET = Budget(samples=BATCH * UPDATES)


def embedding_problem(*, sparse: bool = False) -> Supervised:
    generator = torch.Generator().manual_seed(0)
    indices = torch.randint(ROWS, (4000,), generator=generator)
    targets = torch.randn(4000, 1, generator=generator)
    return Supervised(
        model_factory=lambda: nn.Sequential(nn.Embedding(ROWS, 3, sparse=sparse), nn.Linear(3, 1)),
        train=Split(indices, targets),
        test=Split(indices[:50], targets[:50]),
        loss_function=nn.functional.mse_loss,
        batch_size=BATCH,
    )


@pytest.mark.parametrize("sparse", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_an_embedding_with_uniform_indices_matches_the_closed_form(sparse):
    problem = embedding_problem(sparse=sparse)
    table, _, bias, total = count_collisions(problem, 8, lr=0.02, budget=BUDGET, seed=3).rows
    optimizer = functools.partial(torch.optim.SGD, lr=0.02)
    plain = offbeat.simulate(
        Hogwild(), problem, cluster=Cluster(workers=8), optimizer=optimizer, budget=BUDGET, seed=3
    )
    assert total["test_loss"] == plain.metrics[-1].loss
    assert total["staleness"] == plain.staleness.mean()
    # A batch misses a row with this probability, and so does each update since the read.
    missed = (1 - 1 / ROWS) ** BATCH
    assert table["touched"] == pytest.approx(1 - missed, rel=0.02)
    assert table["collided"] == pytest.approx(np.mean(1 - missed**plain.staleness), rel=0.1)
    assert (bias["touched"], bias["collided"]) == (1, np.mean(plain.staleness > 0))


def test_a_write_collides_only_with_a_write_since_the_read():
    counter = WriteCounter(Layout(("a", "b", "unused"), ((2,), (1,), (1,))))
    for version, values in [(0, [1, 0, 1, -0.0]), (0, [1, 1, 0, 0]), (1, [0, 1, 1, 0])]:
        counter.count(Gradient(torch.tensor(values), (version,), 0.0))
    a, b, unused = map(counter.rates, range(3))
    assert a == {"size": 2, "touched": 4 / 6, "collided": 2 / 4}
    assert b == {"size": 1, "touched": 2 / 3, "collided": 0}
    assert unused["touched"] == 0
    assert math.isnan(unused["collided"])
    np.testing.assert_array_equal(counter.recent()["a"], [[0, np.nan], [1, 0], [np.nan, 1]])


@pytest.mark.parametrize("sizes", [[100_000, 1, 0, 700], [3] * 1000])
def test_the_record_of_updates_is_small_for_any_model(sizes):
    layout = Layout(tuple(map(str, range(len(sizes)))), tuple((size,) for size in sizes))
    gradient = Gradient(torch.ones(layout.size), (0,), 0.0)
    tracemalloc.start()
    counter = WriteCounter(layout)
    for _ in range(210):
        counter.count(gradient)
    held = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert held < 4 * layout.size + 1e6
    updates, bins = np.hstack(list(counter.recent().values())).shape
    assert updates == 200
    assert 256 < bins <= 512


@pytest.mark.slow
def test_the_result_has_a_row_per_tensor_and_a_panel_per_run_that_can_collide():
    result = count_collisions(embedding_problem(), [4, 1], budget=Budget(samples=30 * BATCH))
    frame = result.to_dataframe()
    assert list(frame.workers) == [1] * 4 + [4] * 4
    assert list(frame.collided > 0) == [False] * 4 + [True] * 4
    figure = offbeat.plot(result)
    pyplot.close(figure)
    panel, _colorbar = figure.axes
    assert [text.get_text() for text in panel.get_yticklabels()] == list(frame.tensor[:3])
    drawn = panel.images[0].get_array().filled(np.nan)
    np.testing.assert_array_equal(drawn.T, 100 * result.recent[4]["0.weight"])


def test_invalid_calls_say_what_to_do():
    with pytest.raises(ValueError, match="workers is empty; pass at least one"):
        count_collisions(embedding_problem(), [])
    with pytest.raises(ValueError, match=r"use offbeat\.hogwild\.count_collisions"):
        simulate(embedding_problem(), Settings())
