"""Errors, interrupts and a second run in one directory lose nothing that was trained."""

import math

import pytest
import torch
from matplotlib import pyplot
from torch import nn

import offbeat
from offbeat.analysis import Settings, analyze
from offbeat.core.trace import Trace
from offbeat.methods import AsyncSGD
from offbeat.problems import Split, Supervised
from offbeat.util.files import atomic_write

ROWS = torch.linspace(-1, 1, 64).reshape(32, 2)


def linear():
    return nn.Linear(2, 2)


def simulate(model=linear, train=ROWS, test=ROWS, **options):
    problem = Supervised(
        model_factory=model,
        train=Split(train, ROWS),
        validation=Split(ROWS, ROWS),
        test=Split(test, ROWS),
        loss_function=nn.MSELoss(),
        batch_size=4,
    )
    small = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=32)}
    return offbeat.simulate(AsyncSGD(), problem, evaluate_every=16, plain=True, **small, **options)


def interrupt_at(samples):
    pending = [KeyboardInterrupt]

    def progress(row):
        if row.samples >= samples and pending:
            raise pending.pop()

    return progress


@pytest.mark.slow
@pytest.mark.parametrize("kind", [KeyError, ValueError])
def test_an_error_in_forward_saves_the_trained_model_and_is_retried_on_resume(kind, tmp_path):
    class Fragile(nn.BatchNorm1d):
        def forward(self, x):
            if self.weight.max() < 0.9:
                raise kind("late")
            return super().forward(x)

    for resume in (False, True):
        with pytest.raises(kind, match="late"):
            simulate(lambda: Fragile(2), directory=tmp_path, resume=resume)
    run = offbeat.load_run(tmp_path)
    assert "test_saved_results.py:" in run.error
    assert run.parameters["weight"].max() < 0.9
    Fragile(2).load_state_dict(run.state_dict)


@pytest.mark.parametrize("samples", [16, 32], ids=["training", "final evaluation"])
def test_ctrl_c_saves_and_raises_with_the_partial_run(samples, tmp_path):
    with pytest.raises(KeyboardInterrupt) as caught:
        simulate(directory=tmp_path, progress=interrupt_at(samples))
    saved = offbeat.load_run(tmp_path)
    assert (saved.stop, saved.error, saved.metrics[-1].samples) == ("interrupted", None, samples)
    assert torch.equal(caught.value.run.vector, saved.vector)


@pytest.mark.slow
def test_only_a_whole_run_replaces_a_saved_one(tmp_path):
    simulate(directory=tmp_path)
    with pytest.raises(KeyboardInterrupt):
        simulate(directory=tmp_path, seed=1, progress=interrupt_at(16))
    assert offbeat.load_run(tmp_path).description.seed == 0
    assert offbeat.load_run(tmp_path / "partial").description.seed == 1
    simulate(directory=tmp_path, seed=2)
    assert offbeat.load_run(tmp_path).description.seed == 2


def test_a_full_disk_keeps_the_old_run_and_the_new_model(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(28, "No space left on device")

    old = simulate(directory=tmp_path)
    monkeypatch.setattr(Trace, "save", fail)
    with pytest.raises(OSError, match="No space") as caught:
        simulate(directory=tmp_path, seed=1)
    assert torch.equal(offbeat.load_run(tmp_path).vector, old.vector)
    with pytest.raises(OSError, match="No space"):
        caught.value.run.save(tmp_path / "new")
    assert (tmp_path / "new/model.safetensors").exists()


def test_two_writers_of_one_path_do_not_share_a_temporary_file(tmp_path):
    with atomic_write(tmp_path / "a") as outer, atomic_write(tmp_path / "a") as inner:
        outer.write_text("outer")
        inner.write_text("inner")
    assert [path.read_text() for path in tmp_path.iterdir()] == ["outer"]


@pytest.mark.filterwarnings("ignore:Sparse CS")
def test_sparse_buffers_are_saved_with_their_layout(tmp_path):
    run = simulate(device=torch.device("cpu"))
    run.buffers = {"coo": ROWS.relu().to_sparse(), "csr": ROWS.relu().to_sparse_csr()}
    run.save(tmp_path)
    torch.testing.assert_close(offbeat.load_run(tmp_path).buffers, run.buffers)


@pytest.mark.parametrize("split", ["train", "test"])
def test_nan_in_the_data_is_not_blamed_on_the_learning_rate(split):
    error = simulate(**{split: ROWS.index_fill(0, torch.tensor(20), math.nan)}).error
    assert "NaN or infinity" in error
    assert "learning rate" not in error


@pytest.mark.slow
def test_runs_and_analyses_in_memory_can_be_compared_and_plotted():
    runs = [simulate(seed=seed) for seed in (0, 1)]
    assert [entry.runs for entry in offbeat.compare_runs(runs).entries] == [runs]
    with pytest.raises(ValueError, match=r"delay is 0 in runs\[0\] and 1 in runs\[1\]"):
        offbeat.compare_runs([runs[0], simulate(delay=1)])
    figure = offbeat.plot(analyze(runs[0], Settings(measures=("ball",), p=1)))
    assert "1-norm" in figure.axes[0].get_xlabel()
    pyplot.close(figure)
