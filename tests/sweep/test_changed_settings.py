"""A sweep's directory gains and loses settings, and its settings can change together."""

import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import Subset, TensorDataset

import offbeat
from offbeat import Budget, Cluster
from offbeat.methods import AllReduceSGD, AsyncSGD
from offbeat.problems import LeastSquares, Split, Supervised

LINK = ("cluster.workers", "optimizer.lr")
WORKERS = {"cluster.workers": [2, 4]}
INPUTS = torch.linspace(-1, 1, 40).view(20, 2)
DATA = Split(INPUTS, INPUTS[:, :1])
OTHER_DATA = Split(INPUTS, INPUTS[:, 1:] * 3)


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def sweep(over, directory="out", problem=None):
    problem = problem or LeastSquares(dimension=2, batch_size=4)
    shared = {"budget": Budget(samples=32), "evaluate_every": 32, "cluster": Cluster(workers=2)}
    return offbeat.run_sweep(AsyncSGD(), problem, over, directory, replicas=False, **shared)


def model():
    return nn.Linear(2, 1)


def supervised(loss=nn.functional.mse_loss):
    splits = dict.fromkeys(["train", "validation", "test"], DATA)
    return Supervised(model_factory=model, loss_function=loss, batch_size=4, **splits)


def models():
    return {path.stat().st_mtime_ns for path in Path("out").rglob("model.safetensors")}


def results(rows):
    return [(row.values, row.loss) for row in rows]


@pytest.mark.parametrize(
    ("over", "total"),
    [
        ({"seed": [1, 0], **WORKERS, "optimizer.lr": [0.05, 0.1]}, 8),
        ({"method": [AllReduceSGD(), AsyncSGD()], **WORKERS}, 4),
        ({"problem.batch_size": [2, 4]}, 3),
        ({LINK: [(2, 0.1), (4, 0.2)]}, 3),
    ],
)
def test_other_settings_reuse_equal_runs_and_the_first_call_repeats(over, total):
    first = sweep(WORKERS)
    before = models()
    rows = sweep(over)
    after = models()
    assert before <= after
    assert len(after) == total
    assert results(rows) == results(sweep(over, None)) == results(sweep(over))
    assert sum(map(len, offbeat.compare_runs("out").runs.values())) == len(rows)
    name = next(name for name in rows[0].values if name != "seed")
    assert str(offbeat.effect("out", name)) == str(offbeat.effect(rows, name))
    assert results(sweep(WORKERS)) == results(first)
    assert models() == after


def test_swept_data_and_lambdas_keep_their_own_runs():
    losses = [lambda x, y: (x - y).abs().mean(), lambda x, y: (x - y).square().mean()]
    sweep(
        {"problem.train": [DATA, OTHER_DATA], "problem.loss_function": losses}, "out", supervised()
    )
    before = models()
    over = {"seed": [0], "problem.train": [OTHER_DATA, DATA], "problem.loss_function": losses[::-1]}
    assert results(sweep(over, "out", supervised())) == results(sweep(over, None, supervised()))
    assert models() == before


@pytest.mark.parametrize(
    "more",
    [{"problem.train": [OTHER_DATA]}, {"problem.loss_function": [lambda x, y: (x - y).sum()]}],
)
def test_a_setting_with_data_or_lambdas_is_gained_and_lost(more):
    for directory, calls in {"gains": ({}, more), "loses": (more, {})}.items():
        for over in calls:
            over = {"seed": [0], **over}
            if directory == "loses" and len(over) == 1 and "problem.train" in more:
                # It may be an edit, since the directory has never had this problem.
                with pytest.raises(ValueError, match="code or data of its problem changed"):
                    sweep(over, directory, supervised())
            else:
                fresh = sweep(over, None, supervised())
                assert results(sweep(over, directory, supervised())) == results(fresh)


def test_data_that_is_no_longer_swept_finds_its_own_run():
    first = sweep({"problem.train": [DATA, OTHER_DATA]}, "out", supervised())
    before = models()
    for row, data in zip(first, [DATA, OTHER_DATA], strict=True):
        (found,) = sweep({"seed": [0]}, "out", replace(supervised(), train=data))
        assert found.loss == row.loss
    assert models() == before


def test_an_edit_beside_swept_data_is_refused():
    over = {"problem.train": [DATA, OTHER_DATA]}
    sweep(over, "out", supervised(lambda x, y: (x - y).abs().mean()))
    with pytest.raises(ValueError, match="code or data of its problem changed"):
        sweep(over, "out", supervised(lambda x, y: (x - y).square().mean()))


def test_closures_and_datasets_without_a_lasting_name_are_added_and_found():
    def scaled(factor):
        return lambda x, y: factor * (x - y).abs().mean()

    def first(count):
        return Subset(TensorDataset(DATA.inputs, DATA.targets), range(count))

    for name, make in {"problem.loss_function": scaled, "problem.train": first}.items():
        for numbers in ([16, 18], [20], [20, 16, 18]):
            over = {name: list(map(make, numbers))}
            losses = [[row.loss for row in sweep(over, d, supervised())] for d in (name, None)]
            assert losses[0] == losses[1]
        assert len(list(Path(name).rglob("run.json"))) == 3


def test_an_earlier_result_keeps_its_runs_when_a_later_call_takes_their_folders():
    first = sweep(WORKERS)
    sweep(WORKERS, problem=LeastSquares(dimension=3, batch_size=4))
    assert [run.metrics[-1].loss for run in first.runs] == [row.loss for row in first]
    assert len(first.to_dataframe(curves=True)) == 4
    shutil.rmtree("out/displaced")
    with pytest.raises(ValueError, match="no longer has the run of this sweep"):
        first.runs[0]


def loss_from_environment(outputs, targets):
    return nn.functional.mse_loss(outputs, targets) * float(os.environ["LOSS_SCALE"])


@pytest.mark.parametrize("more", [{"optimizer.lr": [0.05, 0.1]}, {"method": [AsyncSGD()]}])
def test_a_gained_setting_is_checked_against_the_saved_probe(more, monkeypatch):
    monkeypatch.setenv("LOSS_SCALE", "1")
    sweep(WORKERS, "out", supervised(loss_from_environment))
    monkeypatch.setenv("LOSS_SCALE", "2")
    # The checksums run the model too, and would find this change first.
    monkeypatch.setattr("offbeat.experiments.identity.input_record.fingerprint", lambda _: [])
    with pytest.raises(ValueError, match="a file, library or variable changed"):
        sweep(WORKERS | more, "out", supervised(loss_from_environment))


def test_linked_settings_are_one_axis():
    pairs = [(1, 0.125), (2, 0.125), (4, 0.25)]
    rows = sweep({LINK: pairs, "seed": [0, 1]})
    ran = [(run.description.workers, run.description.learning_rate) for run in rows.runs]
    assert ran[::2] == ran[1::2] == pairs
    frame = rows.to_dataframe()
    assert list(zip(*(frame[name] for name in LINK), strict=True)) == ran
    assert len(rows.table().rows) == 3
    assert len(rows.best("cluster.workers")) == 2
    for source in (rows, "out"):
        effect = offbeat.effect(source, "cluster.workers")
        assert len(effect.to_dataframe()) == 3
        assert "(1, 0.125), (2, 0.125), (4, 0.25)" in " ".join(str(effect).split())
        assert "workers" in offbeat.plot(source).axes[0].get_xlabel()


@pytest.mark.parametrize(
    ("over", "message"),
    [
        ({LINK: [(2, 0.1), (2, 0.2)]}, "cluster.workers lists 2 twice"),
        ({LINK: [(2, 0.1), (4,)]}, "pass a list of tuples"),
        ({LINK: (2, 0.1)}, "pass a list of tuples"),
        ({LINK: []}, "has no values"),
        ({LINK: [(2, 0.1)], **WORKERS}, "has cluster.workers twice"),
        ({("delay", "seed"): [(0, 0)]}, "seed cannot be linked"),
        ({("delay", 1): [(0, 0)]}, "name settings"),
    ],
)
def test_an_invalid_link_is_refused(over, message):
    with pytest.raises(ValueError, match=message):
        sweep(over)
    assert not Path("out").exists()
