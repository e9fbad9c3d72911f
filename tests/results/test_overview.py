"""A sweep as one result: its printed tables, its best values and its chosen axes."""

from dataclasses import replace

import pytest

import offbeat
from offbeat.report.ready_made import exhibits_of
from offbeat.sweep import pivot
from tests.support.failures import DIVERGENCE
from tests.support.sweeps import made_up_sweep

OPTIMIZERS = ["SGD(lr=0.0123, momentum=0.9)", "Adam(lr=0.0123)"]
GRID = {"delay": [0, 4], "optimizer.lr": [1, 2, 3], "optimizer": OPTIMIZERS, "seed": [0, 1]}


def sweep_of_grid():
    def fields(delay, rate, optimizer, seed):
        return {"accuracy": (delay + 10 * rate) / 100, "loss": 1, "others": {"train_loss": 2}}

    return made_up_sweep(GRID, fields)


def test_three_settings_print_one_table_per_metric_and_exports_keep_theirs():
    sweep = sweep_of_grid()
    sweep._display = replace(sweep._display, stops_at_loss=True)
    tables = [text.splitlines() for text in str(sweep).split("\n\n")]
    assert [t[0] for t in tables] == ["Final accuracy (%)", "Final loss", "Final training loss"]
    assert " ".join(tables[0][1].split()) == "delay optimizer lr 1 lr 2 lr 3"
    assert " ".join(tables[0][5].split()) == "4 Adam 14.0 ± 0.0 24.0 ± 0.0 34.0 ± 0.0"
    assert str(sweep).count("over 2 seeds") == sweep._repr_html_().count("over 2 seeds") == 1
    assert list(sweep.exhibits().tables)[:2] == ["sweep-1", "sweep-2"]
    assert sweep.table(["train_loss"]).rows[2] == ["0", "2", "SGD(momentum=0.9)", "2.00 ± 0.00"]
    assert "0.0123" not in repr(sweep.exhibits())


def test_labels_and_columns_accept_a_value_with_its_replaced_learning_rate(tmp_path):
    sweep = made_up_sweep({"optimizer": OPTIMIZERS, "optimizer.lr": [1, 2]}, lambda *_: {"loss": 1})
    (path,) = offbeat.export_results(
        sweep,
        "latex",
        tmp_path,
        labels={OPTIMIZERS[0]: "Heavy"},
        columns=["sgd_lr_0_0123_momentum_0_9"],
    )
    assert "Heavy" in path.read_text()


@pytest.mark.parametrize("factor", [0, 1])
def test_times_get_a_table_but_no_figure_if_the_method_changes_them(factor):
    over = {"method.local_steps": [1, 2], "seed": [1, 2]}
    sweep = made_up_sweep(over, lambda steps, seed: {"loss": 1, "seconds": seed + factor * steps})
    assert ("Simulated seconds" in str(sweep)) == bool(factor)
    assert list(sweep.exhibits().charts) == ["sweep"]


def test_best_selects_by_the_mean_and_never_a_failure():
    def fields(rate, delay, seed):
        return {
            "loss": [(0, 9), (4, 4), (3, 3)][rate][seed],
            "error": DIVERGENCE if delay == 2 and seed else None,
            "shortfall": "missed the target" if (rate, delay, seed) == (2, 1, 0) else "",
        }

    sweep = made_up_sweep({"optimizer.lr": range(3), "delay": range(3), "seed": [0, 1]}, fields)
    best = sweep.best("optimizer.lr")
    assert [row[:2] for row in best.table().rows] == [["0", "2*"], ["1", "1"], ["2", "\u2013"]]
    assert "No best value in 1 of 3" in best.table().note
    assert "optimistic" in str(best)
    assert (best.axis, best.chart("loss").names, len(sweep)) == ("delay", [""], 18)
    assert best.chart("loss").panels[0].series[0].marks[2].note == "failed"
    assert [row.cell for row in sweep.best()] == ["(2, 0, 0)", "(2, 0, 1)"]
    assert sweep.best().exhibits().tables["sweep-best"].rows == best.best().table().rows
    with pytest.raises(ValueError, match=r"'lr'; choose a swept setting: optimizer\.lr, delay$"):
        sweep.best("lr")
    with pytest.raises(ValueError, match="every choice has a run that failed"):
        made_up_sweep({"delay": [0, 1]}, lambda _: {"error": DIVERGENCE}).best()


def test_x_and_y_name_swept_settings():
    def chart(x, y=None):
        return next(iter(exhibits_of(sweep_of_grid(), None, None, {"x": x}, y).charts.values()))

    marks = chart("optimizer.lr").panels[0].series[1].marks
    assert {mark.x: round(mark.mean) for mark in marks} == {1: 14, 2: 24, 3: 34}
    heat = chart(None, "delay")
    assert (heat.kind, heat.x, heat.panels[0].y) == ("heatmap", "learning rate", "delay")
    assert chart("delay", "optimizer").names == ["SGD(momentum=0.9)", "Adam"]
    with pytest.raises(ValueError, match="y is 'lr'; choose a swept setting"):
        chart("delay", "lr")
    with pytest.raises(ValueError, match="both 'delay'"):
        chart("delay", "delay")


def test_tables_and_figures_average_only_the_seeds_that_finished():
    def fields(delay, seed):
        error = DIVERGENCE if seed < delay else None
        return {"accuracy": 0.2 * seed, "loss": 1, "samples": 100 * seed, "error": error}

    sweep = made_up_sweep({"delay": [0, 1, 3], "seed": [0, 1, 2]}, fields)
    table = sweep.table(["accuracy", "samples"])
    assert table.rows == [
        ["0", "20.0 ± 20.0", "100 ± 100"],
        ["1", "30.0, 1 of 3 diverged", "150, 1 of 3 diverged"],
        ["3", "diverged", "diverged"],
    ]
    assert "Means include only finished runs: 5 of 9." in table.note
    assert sweep.chart("samples").panels[0].series[0].marks[1].mean == 150
    assert pivot(sweep, metric="samples")[0].groups["1", ""].mean == 150
    assert pivot(sweep)[0].groups["1", ""].mean == pytest.approx(0.3)
