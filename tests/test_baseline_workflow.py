"""Tuning a baseline: validation curves, early stopping, the trained model and hints."""

from dataclasses import replace
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from matplotlib import pyplot
from torch import nn
from torch.utils.data import TensorDataset

import offbeat
from offbeat import Budget, Cluster
from offbeat.cli import main
from offbeat.methods import AllReduceSGD, AsyncSGD, LocalSGD
from offbeat.problems import Supervised
from offbeat.schedule import Cosine

pytestmark = pytest.mark.usefixtures("no_figure_layout")

X = torch.randn(192, 4, generator=torch.Generator().manual_seed(0))
TRAIN, VALIDATION, TEST = map(TensorDataset, X.split(64), X[:, :2].argmax(1).split(64))


def network():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 2))


PROBLEM = Supervised(
    model_factory=network,
    train=TRAIN,
    validation=VALIDATION,
    test=TEST,
    loss_function=F.cross_entropy,
    batch_size=8,
)
SETTINGS = {"cluster": Cluster(workers=2), "budget": Budget(epochs=4), "evaluate_every": 64}


@pytest.fixture(autouse=True)
def close_figures():
    yield
    pyplot.close("all")


@pytest.fixture(scope="module")
def runs():
    simulate = partial(offbeat.simulate, AllReduceSGD(), PROBLEM, schedule=Cosine(), **SETTINGS)
    return simulate(track=["validation", "lr"]), simulate()


def test_the_model_has_the_last_validation_and_test_metrics(runs):
    tracked, plain = runs
    assert torch.equal(tracked.vector, plain.vector)
    model, last = tracked.model(), tracked.metrics[-1]
    assert not model.training
    for split, prefix in ((VALIDATION, "validation_"), (TEST, "")):
        logits, targets = model(split.tensors[0]), split.tensors[1]
        assert F.cross_entropy(logits, targets).item() == pytest.approx(last[f"{prefix}loss"])
        assert (logits.argmax(1) == targets).float().mean() == last[f"{prefix}accuracy"]


def test_the_model_is_a_new_one_even_if_the_factory_returns_the_users_own():
    own = network()
    before = own[0].weight.clone()
    run = offbeat.simulate(AsyncSGD(), replace(PROBLEM, model_factory=lambda: own), **SETTINGS)
    assert torch.equal(run.model()[0].weight, run.parameters["0.weight"])
    assert own.training
    assert torch.equal(own[0].weight, before)


def test_tracking_validation_needs_that_split():
    with pytest.raises(ValueError, match="cannot track validation"):
        offbeat.simulate(AsyncSGD(), replace(PROBLEM, validation=0), track="validation", **SETTINGS)


def test_curves_are_drawn_if_tracked_and_otherwise_say_what_to_pass(runs):
    tracked, plain = runs
    for x in ("epoch", None):
        (line,) = offbeat.plot(tracked, "lr", x=x).axes[0].lines
        assert list(line.get_ydata()[::2]) == pytest.approx([0.1, 0.05, 0])
    (axes,) = offbeat.plot(tracked, ["train_loss", "validation_loss"]).axes
    assert (axes.get_ylabel(), len(axes.lines)) == ("loss", 2)
    for name, entry in [("lr", "lr"), ("learning_rate", "lr"), ("validation_loss", "validation")]:
        with pytest.raises(ValueError, match=rf'track=\["{entry}"\]'):
            offbeat.plot(plain, name, x="epoch")
    assert offbeat.plot(plain, "lr").axes[0].get_ylabel() == "learning rate"


def test_own_validation_columns_and_named_seeds_are_drawn_apart(runs):
    def percent(model):
        return {"validation_accuracy": 90.0}

    plain = runs[1]
    settings = SETTINGS | {"schedule": Cosine(), "seed": 1}
    own = offbeat.simulate(AllReduceSGD(), PROBLEM, track=[percent], **settings)
    assert len(offbeat.plot(own, ["accuracy", "validation_accuracy"]).axes) == 2
    assert len(offbeat.plot([plain, own], "loss").axes[0].lines) == 1
    with pytest.raises(ValueError, match="got 2; to draw runs apart, pass a dict"):
        offbeat.plot([plain, own], "loss", labels=["a", "b"])
    lines = offbeat.plot({"a": plain, "b": own}, "loss").axes[0].lines
    assert [line.get_label() for line in lines] == ["a", "b"]


def test_a_timeline_has_a_panel_for_each_series(runs):
    figure = offbeat.plot(dict(zip("ab", runs, strict=True)), kind="timeline", size=(5, 2))
    assert [axes.get_title() for axes in figure.axes] == ["a", "b"]
    assert list(figure.get_size_inches()) == [5, 2]
    with pytest.raises(ValueError, match="takes only where, title, labels, size and legend"):
        offbeat.plot(runs[0], "loss", kind="timeline")


def stop_at(epoch, seen):
    def stop(row):
        seen.append(row)
        if row.epoch >= epoch:
            raise StopIteration

    return stop


@pytest.mark.parametrize(
    ("method", "epoch", "stop"),
    [
        (AllReduceSGD(), 0, "early"),
        (AsyncSGD(), 2, "early"),
        (LocalSGD(local_steps=3), 2, "early"),
        (AllReduceSGD(), 4, "samples"),
    ],
    ids=repr,
)
def test_stop_iteration_ends_a_simulation_as_finished(method, epoch, stop, tmp_path):
    seen, saving = [], {"directory": tmp_path, "resume": True, "checkpoint": 100}
    simulate = partial(offbeat.simulate, method, PROBLEM, **SETTINGS, **saving)
    run = simulate(progress=stop_at(epoch, seen))
    assert (run.stop, run.error, run.metrics, seen[-1].epoch) == (stop, None, seen, epoch)
    loss = F.cross_entropy(run.model()(TEST.tensors[0]), TEST.tensors[1])
    assert loss.item() == pytest.approx(seen[-1].loss)
    assert simulate().metrics == seen  # It is loaded, not resumed.


@pytest.mark.slow
def test_stop_iteration_ends_a_real_run(tmp_path):
    settings = SETTINGS | {"budget": Budget(epochs=1e6), "track": ["validation", "lr"]}
    settings["cluster"] = Cluster(workers=2, slow={0: 4.0})
    run = offbeat.run(AsyncSGD(), PROBLEM, progress=stop_at(2, []), directory=tmp_path, **settings)
    assert (run.stop, run.error, offbeat.load_run(tmp_path).stop) == ("early", None, "early")
    assert any("cluster.slow had no effect" in note for note in run.notes)
    loss = F.cross_entropy(run.model()(VALIDATION.tensors[0]), VALIDATION.tensors[1])
    assert loss.item() == pytest.approx(run.metrics[-1]["validation_loss"])


@pytest.mark.parametrize(
    "full", ["optimizer.momentum", "budget.samples", "problem.batch_size", "method.local_steps"]
)
def test_an_unknown_setting_suggests_its_full_name(full, capsys, tmp_path):
    name, hint = full.partition(".")[2], f"did you mean {full}"
    compare = partial(offbeat.compare_methods, [AsyncSGD(), LocalSGD()], seeds=[0])
    for call in (
        lambda: offbeat.run_sweep(LocalSGD(), over={name: [1]}),
        lambda: offbeat.run_sweep(LocalSGD(), over={"seed": [0]}, **{name: 1}),
        lambda: compare(varying={name: [1]}),
        lambda: compare(over={name: [1]}),
    ):
        with pytest.raises((ValueError, TypeError), match=hint):
            call()
    assert main(["sweep", "--method=LocalSGD", f"--over={name}=1", f"--out={tmp_path}"]) == 2
    assert hint in capsys.readouterr().err


def test_a_number_as_compute_shows_the_distribution_to_pass(capsys):
    with pytest.raises(ValueError, match=r"compute is 0\.05.*Lognormal\(seconds=0\.05\)"):
        offbeat.simulate(AsyncSGD(), cluster=Cluster(workers=2, compute=0.05))
    assert main(["simulate", "--method=SGD", "--cluster.compute=50ms"]) == 2
    assert "--cluster.compute.seconds 50ms" in capsys.readouterr().err
