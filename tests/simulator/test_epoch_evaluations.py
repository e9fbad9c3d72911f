"""`evaluate_every="epoch"` evaluates after each epoch, wherever it is passed."""

from pathlib import Path

import pytest

import offbeat
from offbeat import Budget, Cluster
from offbeat.cli import main
from offbeat.methods import AllReduceSGD, AsyncSGD
from offbeat.problems import Digits

SETTINGS = {"cluster": Cluster(workers=2), "budget": Budget(epochs=8), "evaluate_every": "epoch"}


def assert_follows_epochs(run, epochs=8):
    """Each evaluation is within a step of two batches of 100 from the end of its epoch."""
    size = len(Digits().data().train)
    expected = [epoch * size for epoch in range(epochs + 1)]
    assert [row.samples for row in run.metrics] == pytest.approx(expected, abs=200)


@pytest.mark.parametrize("method", [AllReduceSGD(), AsyncSGD()], ids=["synchronous", "async"])
def test_evaluations_do_not_drift(method):
    assert_follows_epochs(offbeat.simulate(method, Digits(batch_size=100), **SETTINGS))


def test_a_sweep_and_a_comparison_take_it(tmp_path):
    problem = Digits(batch_size=100)
    over = {"optimizer.lr": [0.05, 0.1]}
    offbeat.run_sweep(AsyncSGD(), problem, over=over, directory=tmp_path / "sweep", **SETTINGS)
    offbeat.compare_methods(
        [AsyncSGD()], problem, rates=[0.1], seeds=[0], directory=tmp_path / "compared", **SETTINGS
    )
    runs = [offbeat.load_run(path.parent) for path in tmp_path.rglob("run.json")]
    assert len(runs) == 3
    for run in runs:
        assert_follows_epochs(run)


def test_the_shell_and_a_config_file_take_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    start = "simulate --method AsyncSGD --workers 2 --problem.batch_size 100 --budget.epochs 8"
    assert main([*start.split(), "--evaluate_every", "epoch", "--out", "first"]) == 0
    assert "evaluate_every: epoch" in Path("first/experiment.yaml").read_text()
    assert main(["simulate", "--config", "first/experiment.yaml", "--out", "again"]) == 0
    assert_follows_epochs(offbeat.load_run("again"))


@pytest.mark.slow
def test_a_real_run_evaluates_once_in_an_epoch():
    run = offbeat.run(AllReduceSGD(), Digits(batch_size=100), **SETTINGS)
    epochs = [int(row.epoch) for row in run.metrics[:-1]]  # A busy coordinator may skip one.
    assert epochs == sorted(set(epochs))


def test_other_text_is_refused():
    with pytest.raises(ValueError, match=r"the text 'step'; pass a number of samples, or .epoch"):
        offbeat.simulate(AsyncSGD(), evaluate_every="step")  # pyright: ignore[reportArgumentType]
