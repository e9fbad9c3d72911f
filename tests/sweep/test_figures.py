"""The figures, tables and captions of sweeps with prescribed results."""

import itertools

import pytest
from matplotlib import pyplot

import offbeat
from offbeat.charts.summary import Summary, format_alike
from offbeat.experiments.description import describe
from offbeat.methods import SGD
from offbeat.sweep import Row, Rows
from offbeat.testing import small_experiment
from tests.support.failures import DIVERGENCE


@pytest.fixture(autouse=True)
def close_figures():
    yield
    pyplot.close("all")


def rows_of(over, result):
    """Return a sweep whose fields of `Row` are `result(*values)` for each combination."""
    return Rows(
        Row(cell="", values=dict(zip(over, map(str, values), strict=True)), **result(*values))
        for values in itertools.product(*over.values())
    )


def test_a_heat_map_sorts_its_axes_and_tells_diverged_cells_from_bad_ones():
    def result(optimizer, delay, rate, seed):
        diverges = optimizer == "SGD" and delay == 16 and (rate == 1 or seed == 0)
        return {"loss": 1 + delay * rate, "error": DIVERGENCE if diverges else None}

    over = {
        "optimizer": ["SGD", "Adam"],
        "delay": [16, 4],
        "optimizer.lr": [1, 0.5],
        "seed": [0, 1],
    }
    rows = rows_of(over, result)
    sgd, adam, bar = offbeat.plot(rows, kind="heatmap").axes
    assert (sgd.get_title(), sgd.get_xlabel(), sgd.get_ylabel()) == (
        "SGD",
        "delay",
        "learning rate",
    )
    assert sgd.collections[0].get_array().tolist() == [[3, None], [5, None]]
    assert adam.collections[0].get_array().tolist() == [[3, 9], [5, 17]]
    assert {text.get_text() for text in sgd.texts} == {"3.00", "5.00", "div.", "1 of 2\ndiv."}
    assert (bar.get_ylabel(), bar.get_ylim()) == ("loss", (3, 17))
    (chart,) = rows.exhibits(kind="heatmap").charts.values()
    assert chart.caption.startswith("Mean over 2 seeds. In the gray cells, runs diverged")
    with pytest.raises(ValueError, match="a heat map shows one metric"):
        offbeat.plot(rows, ["loss", "loss"], kind="heatmap")
    with pytest.raises(ValueError, match=r"two swept settings .* this sweep has optimizer.lr$"):
        offbeat.plot(Rows(row for row in rows if row.values["delay"] == "4"), kind="heatmap")


def test_categories_are_joined_by_seed_with_a_panel_for_each_metric():
    over = {"cluster.slow": [{}, {0: 4}], "seed": [1, 2, 3]}
    rows = rows_of(over, lambda slow, seed: {"loss": seed + len(slow), "extra": {"f1": 0.5}})
    rows.describe(lambda row: describe(small_experiment(SGD(), workers=4)))
    loss, f1 = offbeat.plot(rows, ["loss", "f1"]).axes
    assert [line.get_ydata().tolist() for line in loss.lines[:4]] == [
        [1, 2],
        [2, 3],
        [3, 4],
        [2, 3],
    ]
    assert (loss.get_xlabel(), f1.get_ylabel()) == ("worker speeds", "f1")
    exhibits = rows.exhibits()
    assert exhibits.tables["sweep"].rows[0] == ["no slow workers", "2.00 ± 1.00"]
    caption = exhibits.charts["sweep"].caption
    assert (
        "Cluster: 4 simulated workers, 10 ms per gradient (random times), 1 Gbit/s links."
        in caption
    )
    assert caption.endswith(
        "for SGD. Points are means over 3 seeds, and each thin line is one seed."
    )


@pytest.mark.parametrize(
    ("seeds", "texts"),
    [
        ([[0.253, 0.265], [0.239, 0.261]], ["0.259 ± 0.008", "0.250 ± 0.016"]),
        ([[10.07, 10.13], [10.5, 11.5]], ["10.10 ± 0.04", "11.00 ± 0.71"]),
        ([[9.8], [10.4], [9.9]], ["9.80", "10.40", "9.90"]),
        ([[0.25], [0.3], [2e-9], [0.28], [5000]], ["0.250", "0.300", "2e-09", "0.280", "5,000.0"]),
    ],
)
def test_a_column_has_one_precision_that_shows_its_deviations(seeds, texts):
    assert format_alike(list(map(Summary, seeds)), 3) == texts
