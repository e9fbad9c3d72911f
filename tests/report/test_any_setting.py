"""Figures, tables and effects against linked settings, and those inside swept values."""

import csv
import json
from functools import partial

import numpy as np
import pytest
import torch
from matplotlib import pyplot

import offbeat
from offbeat import Budget, Cluster
from offbeat.cli.main import main
from offbeat.methods import SGD, AllReduceSGD, LocalSGD, SlowMo
from offbeat.problems import LeastSquares
from offbeat.results.reading.sweep_files import load_sweep
from offbeat.results.sweeps.row import TIME_METRICS

SMALL = {
    "problem": LeastSquares(dimension=2, batch_size=4),
    "cluster": Cluster(workers=2),
    "budget": Budget(samples=64),
    "evaluate_every": 64,
}
SIZE, RATE, DECAY = "problem.batch_size", "optimizer.lr", "optimizer.weight_decay"
STEPS, PERIOD = "method.local_steps", "method.period"
SIZES = [2, 4, 8]


@pytest.fixture(autouse=True)
def close_figures():
    yield
    pyplot.close("all")


@pytest.fixture(scope="module")
def scaled(tmp_path_factory):
    cells = [
        (partial(optimizer, lr=rate * size), size)
        for optimizer, rate in {torch.optim.SGD: 0.01, torch.optim.Adam: 0.002}.items()
        for size in SIZES
    ]
    directory = tmp_path_factory.mktemp("scaled")
    over = {("optimizer", SIZE): cells}
    return offbeat.run_sweep(AllReduceSGD(), over=over, directory=directory, **SMALL)


@pytest.fixture(scope="module")
def searched():
    trials = [(0.01, 0.2), (0.08, 0.1), (0.02, 0.4), (0.04, 0.0)]
    return offbeat.run_sweep(AllReduceSGD(), over={(RATE, DECAY): trials}, **SMALL)


@pytest.fixture(scope="module")
def methods():
    listed = [LocalSGD(local_steps=2), LocalSGD(), AllReduceSGD()]
    return offbeat.run_sweep(SGD(), over={"method": listed}, **SMALL)


def series(figure):
    """Return the points of each series by its name, and whether any are joined."""
    containers = figure.axes[0].containers
    points = {each.get_label(): each[0].get_xydata().tolist() for each in containers}
    return points, any(each[0].get_linestyle() != "None" for each in containers)


def points(xs, rows):
    return [[x, pytest.approx(row.loss)] for x, row in zip(xs, rows, strict=True)]


@pytest.mark.parametrize("x", [SIZE, None])
@pytest.mark.parametrize(
    "source",
    [
        lambda sweep: sweep,
        lambda sweep: sweep.runs.directory,
        lambda sweep: list(sweep.runs),
        lambda sweep: offbeat.compare_runs(sweep.runs.directory),
        lambda sweep: offbeat.compare_runs({f"run {k}": r for k, r in enumerate(sweep.runs)}),
    ],
)
def test_a_scaled_rate_starts_no_line(scaled, source, x):
    lines = {"SGD": points(SIZES, scaled[:3]), "Adam": points(SIZES, scaled[3:])}
    assert series(offbeat.plot(source(scaled), "final-loss", x=x)) == (lines, True)


def test_a_setting_inside_the_optimizer_is_an_axis_and_selects_a_part(scaled):
    lines, _ = series(offbeat.plot(scaled, "loss", x=RATE))
    assert lines["Adam"] == points([0.004, 0.008, 0.016], scaled[3:])
    lines, _ = series(offbeat.plot(scaled, "loss", x=SIZE, where={RATE: [0.02, 0.08]}))
    assert lines == {"SGD": points([2, 8], scaled[0:3:2])}
    with pytest.raises(ValueError, match=f"choose a swept setting: optimizer, {SIZE}, {RATE}$"):
        offbeat.plot(scaled, x="optimizer.momentum")


@pytest.mark.parametrize("read", [lambda sweep: sweep, offbeat.compare_runs])
def test_a_heat_map_has_a_row_for_each_optimizer(scaled, read):
    axes = offbeat.plot(read(scaled), "loss", x=SIZE, y="optimizer").axes[0]
    assert [text.get_text() for text in axes.get_yticklabels()] == ["SGD", "Adam"]
    assert axes.collections[0].get_array().ravel().tolist() == [row.loss for row in scaled]


def test_tables_have_a_column_for_each_setting(scaled):
    for sweep in (scaled, load_sweep(scaled.runs.directory)):
        table = sweep.table()
        assert table.head[: table.stub] == ["optimizer", "batch size", "learning rate"]
        assert table.rows[4][:3] == ["Adam", "4", "0.008"]
        assert "Learning rate: 0.02 to 0.08 for SGD, 0.004 to 0.016 for Adam." in table.note
        assert repr(table) in str(sweep)


def test_best_selects_within_each_line(scaled):
    def loss(row):
        return row.loss

    by_optimizer = [min(scaled[:3], key=loss).cell, min(scaled[3:], key=loss).cell]
    for name in (SIZE, RATE):
        best = scaled.best(name)
        assert [row.cell for row in best] == by_optimizer
        assert len(best.runs) == len(offbeat.effect(best, "optimizer").to_dataframe()) == 2
        assert len(best.best()) == 1
    best = scaled.best("optimizer")
    assert [row.cell for row in best] == [min(scaled[k::3], key=loss).cell for k in range(3)]
    for source in (best, [best], offbeat.compare_runs(best)):
        lines, are_joined = series(offbeat.plot(source, "loss", x=SIZE))
        assert (list(lines.values()), are_joined) == ([points(SIZES, best)], True)


@pytest.mark.parametrize("read", [lambda sweep: sweep, offbeat.compare_runs])
def test_an_effect_says_what_changed_with_its_setting(scaled, read):
    effect = offbeat.effect(read(scaled), SIZE)
    frame = effect.to_dataframe()
    assert frame["optimizer"].tolist() == ["SGD"] * 3 + ["Adam"] * 3
    assert frame[RATE].tolist() == [0.02, 0.04, 0.08, 0.004, 0.008, 0.016]
    assert frame["estimate"][5] == pytest.approx(scaled[5].loss - scaled[3].loss)
    assert "Changed with the batch size: learning rate." in " ".join(str(effect).split())
    legend = [text.get_text() for text in offbeat.plot(effect).legends[0].get_texts()]
    assert "changed with the batch size: learning rate" in legend
    frame = offbeat.effect(read(scaled), "optimizer").to_dataframe()
    assert frame["estimate"][1] == pytest.approx(scaled[3].loss - scaled[0].loss)


def test_an_effect_refuses_times_across_a_linked_batch_size():
    sweep = offbeat.run_sweep(AllReduceSGD(), over={("delay", SIZE): [(0, 2), (1, 4)]}, **SMALL)
    with pytest.raises(ValueError, match=f"cannot compare seconds across {SIZE}"):
        offbeat.effect(sweep, "delay", on="seconds")


@pytest.mark.parametrize("read", [lambda sweep: sweep, offbeat.compare_runs])
def test_a_random_search_is_scattered(searched, read):
    lines, are_joined = series(offbeat.plot(read(searched), "loss", x=RATE))
    assert list(lines.values()) == [sorted([float(r.values[RATE]), r.loss] for r in searched)]
    assert not are_joined
    (dots,) = offbeat.plot(read(searched), "loss", x=RATE, y=DECAY).axes[0].collections
    drawn = np.column_stack([dots.get_offsets(), dots.get_array()]).tolist()
    assert sorted(drawn) == sorted([*map(float, r.values.values()), r.loss] for r in searched)


def test_the_best_trial_has_all_its_settings(searched):
    table = searched.best().table()
    assert table.rows[0][1] == min(searched, key=lambda row: row.loss).values[DECAY]


def test_trials_at_one_position_are_not_averaged():
    trials = [(k / 100, k % 2) for k in range(1, 11)]
    sweep = offbeat.run_sweep(AllReduceSGD(), over={(RATE, "delay"): trials}, **SMALL)
    for source in (sweep, list(sweep.runs)):
        lines, are_joined = series(offbeat.plot(source, "loss", x="delay"))
        (drawn,) = lines.values()
        assert sorted(drawn) == sorted([int(row.values["delay"]), row.loss] for row in sweep)
        assert not are_joined


@pytest.mark.parametrize("read", [lambda sweep: sweep, offbeat.compare_runs])
def test_a_setting_inside_the_method(methods, read):
    result = read(methods)
    figure = offbeat.plot(result, "loss", x=STEPS)
    assert series(figure) == ({"LocalSGD": points([2, 8], methods[:2])}, True)
    assert figure.axes[0].lines[-1].get_ydata() == [methods[2].loss] * 2
    assert result.to_dataframe()[STEPS].fillna(0).tolist() == [2, 8, 0]
    table = result.table([STEPS, "loss"])
    assert [row[table.head.index("local steps")] for row in table.rows] == ["2", "8", "\u2013"]
    assert offbeat.effect(result, STEPS).to_dataframe()[STEPS].tolist() == [2, 8]


def test_best_keeps_a_method_that_lacks_the_setting(methods):
    best = methods.best(STEPS)
    assert [row.loss for row in best] == [min(row.loss for row in methods[:2]), methods[2].loss]


def test_cells_that_were_stopped_early_keep_their_inner_settings():
    rates = [1e-5, 1e-4, 0.1, 0.2]
    over = {"optimizer": [partial(torch.optim.SGD, lr=rate) for rate in rates]}
    settings = SMALL | {"budget": Budget(samples=512)}
    sweep = offbeat.run_sweep(AllReduceSGD(), over=over, early_stopping=True, **settings)
    assert sweep[0].error.startswith("stopped early")
    assert [float(row[1]) for row in sweep.table().rows] == rates


def test_x_takes_one_setting_for_each_input(tmp_path):
    paths = [tmp_path / "local", tmp_path / "slow"]
    sweep = partial(offbeat.run_sweep, **SMALL)
    local = sweep(LocalSGD(), over={STEPS: [1, 2]}, directory=paths[0])
    slow = sweep(SlowMo(inner=SGD()), over={PERIOD: [2, 4]}, directory=paths[1])
    figure = offbeat.plot({"Local": local, "Slow": slow}, "loss", x=[STEPS, PERIOD])
    assert series(figure) == ({"Local": points([1, 2], local), "Slow": points([2, 4], slow)}, True)
    assert figure.axes[0].get_xlabel() == "local steps or period"
    joined = offbeat.compare_runs([*local.runs, *slow.runs])
    assert len(series(offbeat.plot(joined, "loss", x=[STEPS, PERIOD]))[0]) == 2
    options = ["--format", "latex", "--x", f"{STEPS},{PERIOD}", "--out", str(tmp_path)]
    assert main(["export", *map(str, paths), *options]) == 0
    assert "or period" in (tmp_path / "final-loss.tex").read_text("utf-8")
    with pytest.raises(ValueError, match=f"x has '{STEPS}', which is no setting of its runs"):
        offbeat.plot([local, slow], x=[PERIOD, STEPS])
    with pytest.raises(ValueError, match="pass a name, or a list with a setting for each input"):
        offbeat.plot([local, slow], x=[])


def test_the_shell_tabulates_a_setting_inside_the_method(tmp_path, capsys):
    command = ["sweep", "--over", "method=LocalSGD(local_steps=2),LocalSGD", "--workers", "2"]
    command += ["--budget.samples", "32", "--jobs", "1", "--out", str(tmp_path / "out"), "--rows"]
    assert main([*command, PERIOD]) == 2
    assert f"choose from method, {STEPS}" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()
    assert main([*command, STEPS]) == 0
    assert "local steps" in capsys.readouterr().out.splitlines()[1]


def test_a_sweep_has_the_time_spent_computing_and_waiting(tmp_path):
    settings = SMALL | {"cluster": Cluster(workers=2, slow={0: 3.0})}
    sweep = partial(offbeat.run_sweep, LocalSGD(), over={STEPS: [1, 2]}, **settings)
    full = sweep(directory=tmp_path / "full")
    shares = [(run.busy.mean(), run.seconds) for run in full.runs]
    expected = [[busy * seconds, (1 - busy) * seconds, 1 - busy] for busy, seconds in shares]
    sweep(directory=tmp_path / "light", light=True)
    forget_times(tmp_path / "full")
    saved = [load_sweep(tmp_path / name) for name in ("full", "light")]
    for result in (full, *saved, sweep(directory=tmp_path / "full")):
        assert result.to_dataframe()[list(TIME_METRICS)].to_numpy().tolist() == expected
    for source in (full, [full]):
        (line,) = series(offbeat.plot(source, "idle_seconds", x=STEPS))[0].values()
        assert line == [[1, expected[0][1]], [2, expected[1][1]]]


def forget_times(directory):
    """Make the files those of release 0.21.0."""
    for path in directory.glob("cells/*/cell.json"):
        stored = json.loads(path.read_bytes())
        stored["others"] = {k: v for k, v in stored["others"].items() if k not in TIME_METRICS}
        path.write_text(json.dumps(stored), "utf-8")
    rows = list(csv.reader((directory / "sweep.csv").read_text("utf-8").splitlines()))
    with (directory / "sweep.csv").open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows(row[: -len(TIME_METRICS)] for row in rows)
