"""The same runs give the same answer in memory, from a directory and through `compare_runs`."""

import random
from dataclasses import dataclass, replace
from functools import partial

import pytest
import torch
from matplotlib import pyplot
from matplotlib.text import Text
from pandas.testing import assert_frame_equal

import offbeat
from offbeat import Budget, Cluster, compare_runs, effect
from offbeat.methods import (
    SGD,
    AllReduceSGD,
    AsyncSGD,
    CompressedAllReduceSGD,
    DelayCompensatedSGD,
    LocalSGD,
)
from offbeat.methods.capabilities import UNSEEN_DELAY
from offbeat.problems import Digits, LeastSquares
from offbeat.report.html import write_report
from offbeat.results.reading.sweep_files import load_sweep
from offbeat.schedule import Cosine, TorchSchedule
from tests.support.sweeps import made_up_sweep

PROBLEM = LeastSquares(dimension=2, batch_size=4)
SETTINGS = {
    "cluster": Cluster(workers=2),
    "budget": Budget(samples=32),
    "evaluate_every": 32,
    "plain": True,
}


@dataclass(frozen=True, kw_only=True)
class Broken(AsyncSGD):
    async def serve(self, node):
        raise RuntimeError("a bug")


METHODS = [LocalSGD(local_steps=9), DelayCompensatedSGD(), AllReduceSGD(), AsyncSGD(), Broken()]
VALUES = {
    "delay": [2, 0, 1],
    "clip_norm": [None, 0.1],
    "cluster.workers": [4, 1, 2],
    "evaluate_every": [32, 16],
    "optimizer": [partial(torch.optim.SGD, lr=rate) for rate in (0.1, 1e30)] + [torch.optim.Adam],
    "problem.batch_size": [4, 2],
    "schedule": [Cosine(warmup_epochs=0.01), Cosine()],
}


def sweep(method, over, problem=PROBLEM, **options):
    return offbeat.run_sweep(method, problem, over, **SETTINGS | options)


def compare(methods, **options):
    return offbeat.compare_methods(
        methods, PROBLEM, tuning_seeds=[7], **SETTINGS | {"seeds": [0]} | options
    )


def text(result):
    return " ".join(str(result).split())


def routes(result, directory):
    return [result, directory, compare_runs(result), compare_runs(directory, target="loss")]


@pytest.mark.parametrize("seed", range(6))
def test_every_route_gives_the_same_effect(seed, tmp_path):
    rng = random.Random(seed)
    name, methods = rng.choice(list(VALUES)), rng.sample(METHODS, 2)
    values, seeds = {name: rng.sample(VALUES[name], 2)}, rng.sample(range(4), rng.choice([1, 3]))
    if is_sweep := seed % 2:
        result = sweep(AsyncSGD(), values | {"method": methods, "seed": seeds}, directory=tmp_path)
    else:
        tuning = {"tune": rng.choice(["none", "grid"]), "rates": [0.01, 0.1], "extend": 0}
        result = compare(methods, varying=values, seeds=seeds, directory=tmp_path, **tuning)
    sources = routes(result, tmp_path)
    for of in (name, "method"):
        first, *others = (effect(source, of) for source in sources)
        for other in others:
            assert_frame_equal(other.to_dataframe(), first.to_dataframe(), rtol=1e-12, atol=1e-15)
        # A compared sweep has the caption of a comparison.
        assert text(others[0]) == text(first)
        assert text(others[1]) == text(others[2])
        assert is_sweep or text(others[1]) == text(first)


def test_a_reference_that_left_no_run_stays_the_reference(tmp_path):
    def broken(parameters):
        raise RuntimeError("a bug")

    over = {"optimizer": [partial(broken), torch.optim.Adam, torch.optim.SGD]}
    for source in routes(sweep(AsyncSGD(), over, directory=tmp_path), tmp_path):
        notes = effect(source, "optimizer").to_dataframe()["note"]
        assert list(notes) == ["failed", *["no reference, barely trained"] * 2]


def test_rows_with_equal_settings_stay_apart(tmp_path):
    varying = {"cluster": [Cluster(workers=4), Cluster(workers=2)]}
    result = compare(
        [AsyncSGD()], varying=varying, one_machine=True, tune="none", directory=tmp_path
    )
    assert len({text(effect(source, "method")) for source in routes(result, tmp_path)}) == 1


def test_every_route_keeps_the_warnings_and_names_the_fixed_settings(tmp_path):
    method, values = DelayCompensatedSGD(), {"clip_norm": [2, 1]}
    fixed = {"delay": 2, "optimizer": partial(torch.optim.SGD, lr=0.1, momentum=0.5)}
    rows = sweep(method, values, directory=tmp_path / "sweep", **fixed)
    setup = ["Delay: 2 steps.", "SGD(momentum=0.5)", "per worker: 4.", "Schedule: Constant."]
    assert all(part in text(rows) for part in setup)
    for source in routes(rows, tmp_path / "sweep"):
        caption = text(effect(source, "clip_norm"))
        assert all(part in caption for part in (*setup, "default strength", UNSEEN_DELAY))
    timed = {"target": "loss=0", "tune_for": "time", "rates": [0.1]}
    result = compare([method], varying=values, directory=tmp_path / "timed", **timed)
    for source in routes(result, tmp_path / "timed"):
        assert text(effect(source, "clip_norm")).count("no stable learning rate") == 2


def test_every_route_marks_the_rows_of_a_sweep_that_barely_trained(tmp_path):
    over = {"optimizer.lr": [0.05, 1e-4], "seed": [0, 1]}
    options = {"problem": LeastSquares(dimension=2, batch_size=1), "directory": tmp_path}
    rows = sweep(AllReduceSGD(), over, **options)
    analysis = offbeat.analyze(rows, measures=["eigenvalues"])
    assert analysis.table()["runs that fell short"] == ["-", "barely trained"]
    for source in [*routes(rows, tmp_path), analysis]:
        found = effect(source, "optimizer.lr", on="loss")
        assert list(found.to_dataframe()["note"]) == ["", "barely trained"]
    light = sweep(AllReduceSGD(), over, options["problem"], light=True)
    for each in (rows, light, load_sweep(tmp_path), sweep(AllReduceSGD(), over, **options)):
        assert "The model barely trained with lr 0.0001." in text(each)


def test_a_nested_setting_pairs_with_its_default_also_in_loose_runs():
    name = "method.compressor.fraction"
    rows = sweep(CompressedAllReduceSGD(), {name: [0.01, 1.0]})
    for source in (rows, compare_runs(rows), compare_runs(list(rows.runs), varying=[name])):
        assert effect(source, name).to_dataframe()["estimate"][1] == rows[1].loss - rows[0].loss


def test_a_setting_passed_to_compare_runs_can_be_part_of_a_swept_one(tmp_path):
    rows = sweep(AsyncSGD(), {"cluster": [Cluster(workers=n) for n in (2, 1)]}, directory=tmp_path)
    compared = compare_runs(tmp_path, varying=["cluster"])
    for of in ("cluster", "cluster.workers"):
        assert effect(compared, of).to_dataframe()["estimate"][1] == rows[1].loss - rows[0].loss


def test_the_labels_of_a_saved_sweep_name_methods(tmp_path):
    sweep(LocalSGD(), {"method.local_steps": [2, 1]}, directory=tmp_path)
    frame = effect(compare_runs(tmp_path), "method").to_dataframe()
    assert list(frame["method"]) == ["LocalSGD(local_steps=2)", "LocalSGD(local_steps=1)"]
    both = compare_runs([tmp_path, sweep(AllReduceSGD(), {"seed": [0]})])
    assert effect(both, "method").to_dataframe()["method"][0] == "AllReduceSGD"


def test_entries_that_the_user_reorders_and_renames_stay_so():
    compared = compare_runs(sweep(AsyncSGD(), {"method": [AsyncSGD(), LocalSGD()]}))
    first, second = compared.entries
    changed = replace(compared, entries=[replace(second, label="mine"), first])
    for source in (changed, compare_runs(changed)):
        assert list(effect(source, "method").to_dataframe()["method"]) == ["mine", "AsyncSGD"]
        assert source.summary.baseline.label == "mine"


def test_a_tuned_baseline_joins_an_untuned_sweep_with_the_values_that_it_used():
    baseline = compare([AsyncSGD()], rates=[0.01], over={"optimizer.momentum": [0.1, 0.2, 0.3]})
    rows = offbeat.run_sweep(baseline.tuned_experiment(), over={"delay": [2]})
    both = compare_runs([baseline, rows])
    assert [row[1:3] for row in both.table().rows] == [["0.3*", "0"], ["0.3", "2"]]
    assert not baseline.entries[0].at_edge
    result = effect(both, "delay")
    assert list(result.to_dataframe()["delay"]) == [0, 2]
    assert "momentum at the edge" in text(result)
    assert "Each row is tuned" not in text(result)
    del vars(baseline.entries[0])["_record"]  # As in a pickle of an earlier release.
    expected = text(result).replace(" Tuning: grid.", "")
    assert text(effect(compare_runs([baseline, rows]), "delay")) == expected
    loose = compare_runs([*baseline.entries[0].runs, *rows.runs], varying=["delay"])
    assert [entry.varying for entry in loose.entries] == [{"delay": "0"}, {"delay": "2"}]


def test_tuning_max_lr_is_tuning_the_learning_rate(tmp_path):
    factory = partial(
        torch.optim.lr_scheduler.OneCycleLR, max_lr=1, total_steps=4, cycle_momentum=False
    )
    over = {"schedule.factory.max_lr": [0.001, 0.002, 0.004]}
    options = {"schedule": TorchSchedule(factory, "step"), "directory": tmp_path}
    answer = compare([AllReduceSGD()], over=over, **options).answer
    for table in tmp_path.glob("*.csv"):  # As a spreadsheet with decimal commas saves it.
        table.write_text(table.read_text().replace(",", ";").replace(";0.", ";0,"))
    assert answer == compare_runs(tmp_path).answer
    assert "not tuned" not in answer
    assert "max lr is at the edge" in answer


def test_seconds_are_refused_across_batch_sizes_and_explained_across_problem_settings():
    small, large = sweep(AsyncSGD(), {"problem.batch_size": [2, 4]}).runs
    with pytest.raises(ValueError, match=r"across problem\.batch_size"):
        effect(compare_runs({"small": small, "large": large}), "method", "seconds")
    rows = sweep(AsyncSGD(), {"problem.dimension": [2, 3]})
    for shown in (rows.table("seconds"), compare_runs(rows)):
        assert "take equally long" in text(shown)
    assert "take equally long" in text(effect(rows, "problem.dimension", "seconds"))
    assert "take equally long" not in text(effect(rows, "problem.dimension"))


@pytest.mark.parametrize(
    ("over", "metric"),
    [({"optimizer.lr": [0.2, 0.6]}, "seconds"), ({"problem.batch_size": [128, 32]}, "epoch")],
)
def test_the_time_to_stop_ranks_a_sweep_that_stops_at_an_accuracy(over, metric):
    options = {"cluster": Cluster(workers=1), "budget": Budget(epochs=9, accuracy=0.3)}
    rows = sweep(SGD(), over, Digits(), **options)
    overshot = replace(rows[0], accuracy=0.9)  # This is the slower one.
    rows = rows._showing(replace(rows._display, rows=[overshot, rows[1]]))
    assert rows[1].get(metric) < rows[0].get(metric)
    assert (rows.best(), rows.best(by="accuracy")) == (rows[1:], rows[:1])
    assert metric in rows.table().head[-1]
    for source in (rows, compare_runs(rows)):
        assert "so they end near it" in text(effect(source, *over))


def test_best_needs_the_direction_of_an_unknown_metric():
    rows = made_up_sweep({"delay": [0, 1]}, lambda k: {"loss": 1, "extra": {"margin": k}})
    assert (rows.best(by="min margin"), rows.best(by="max margin")) == (rows[:1], rows[1:])
    with pytest.raises(ValueError, match='pass by="max margin"'):
        rows.best(by="margin")


def test_an_answer_takes_its_difference_and_its_interval_from_the_shared_seeds():
    runs = list(sweep(AsyncSGD(), {"seed": range(4)}).runs)

    def ending_at(run, loss):
        return replace(
            run, metrics=[replace(run.metrics[0], loss=9), replace(run.metrics[-1], loss=loss)]
        )

    for losses, expected in [
        ([5, 6, 7], "b ends 2.0 higher on the 3 shared seeds (90% interval: 0.3 to 3.7)"),
        ([3.5] * 3, "b ends 0.50 lower on the 3 shared seeds (90% interval: 0.50 to 0.50)"),
    ]:
        rows = {"a": [*map(ending_at, runs, [4, 4, 4, 0])], "b": [*map(ending_at, runs, losses)]}
        comparison = compare_runs(rows["a"])
        entries = [replace(comparison.entries[0], label=name, runs=rows[name]) for name in rows]
        assert expected in replace(comparison, entries=entries).answer


def test_the_keys_of_a_dict_name_runs_and_their_directories_alike(tmp_path):
    runs = sweep(AsyncSGD(), {"delay": [0, 1]}, directory=tmp_path).runs
    for sources in (runs, runs.folders):
        assert list(compare_runs(dict(zip("ab", sources, strict=True))).runs) == ["a", "b"]


@pytest.fixture(scope="module")
def two_comparisons(tmp_path_factory):
    """Two comparisons and their directories. The first has a failed row."""
    folders = [tmp_path_factory.mktemp(name) for name in "ab"]
    methods = [
        {"DDP": AllReduceSGD(), "faulty": Broken(), "mine": AsyncSGD()},
        {"yours": LocalSGD(local_steps=2)},
    ]
    options = {"rates": [0.001, 0.01], "extend": 0}
    results = [compare(m, directory=f, **options) for m, f in zip(methods, folders, strict=True)]
    assert [entry.at_edge for entry in results[0].entries if entry.runs] == [True, True]
    return results, folders


def read_comparison(source, folder):
    return text(compare_runs(source))


def read_figure(source, folder):
    figures = [offbeat.plot(source), offbeat.plot(source, kind="tuning")]
    found = " ".join(each.get_text() for figure in figures for each in figure.findobj(Text))
    for figure in figures:
        pyplot.close(figure)
    return found


def read_effect(source, folder):
    return text(effect(source, "method"))


def read_export(source, folder):
    offbeat.export_results(source, "latex", folder / "out")
    return (folder / "out" / "results.tex").read_text("utf-8")


def read_report(source, folder):
    page = write_report(source, folder / "report.html").read_text("utf-8")
    return page.partition("<main")[2].partition("--config")[0]  # Only a saved run has a path.


def read_analysis(source, folder):
    analysis = offbeat.analyze(source, measures=["eigenvalues"], problem=PROBLEM, samples=8)
    return text(effect(analysis, "method", "top_eigenvalue"))


@pytest.mark.parametrize(
    ("read", "facts"),
    [
        (read_comparison, ["faulty", "0.01*"]),
        (read_figure, []),
        (read_effect, ["faulty", "edge of the grid"]),
        (read_export, ["faulty", "edge of the"]),
        (read_report, ["faulty", "0.01*"]),
        (read_analysis, ["edge of the grid"]),
    ],
)
def test_every_reader_keeps_names_marks_and_failures(read, facts, two_comparisons, tmp_path):
    (a, b), (folder_a, folder_b) = two_comparisons
    alone = read(a, tmp_path)
    for source in (folder_a, [a], [folder_a]):
        assert read(source, tmp_path) == alone
    joined = read([a, b], tmp_path)
    for source in ([folder_a, folder_b], [a, folder_b], [folder_a, b]):
        assert read(source, tmp_path) == joined
    for fact in ("DDP", "mine", *facts):
        assert fact in alone
        assert fact in joined
    assert "yours" in joined


def test_a_key_for_a_whole_comparison_keeps_the_names_of_its_rows(two_comparisons):
    for first, second in two_comparisons:
        named = {"one": first, "two": second}
        assert list(compare_runs(named).runs)[:2] == ["one, DDP", "one, mine"]
        assert "one, mine" in read_figure(named, None)


def test_a_list_keeps_the_failures_of_a_sweep(tmp_path):
    def broken(parameters):
        raise RuntimeError("a bug")

    over = {"optimizer": [partial(broken), torch.optim.Adam, torch.optim.SGD]}
    rows = sweep(AsyncSGD(), over, directory=tmp_path / "sweep")
    other = sweep(AllReduceSGD(), {"seed": [0]})
    table = read_export([rows, other], tmp_path)
    assert read_export([tmp_path / "sweep", other], tmp_path) == table
    assert "a bug" in table


def test_effect_joins_a_list_that_differs_in_its_setting():
    runs = list(sweep(AsyncSGD(), {"delay": [0, 2], "seed": [0, 1]}).runs)
    expected = effect(compare_runs(runs, varying=["delay"]), "delay")
    assert text(effect(runs, "delay")) == text(expected)
    with pytest.raises(ValueError, match="not comparable: delay is 0"):
        effect(runs, "method")
