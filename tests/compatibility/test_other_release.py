"""Continue work whose results another release of offbeat or Optuna would not give."""

import functools
import shutil
from pathlib import Path
from unittest import mock

import optuna
import pytest
import torch
import torch.nn.functional as F

import offbeat
from offbeat.cli import main
from offbeat.methods import AllReduceSGD, AsyncSGD
from offbeat.problems import Digits, Split, Supervised, evaluation

SMALL = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=64)}
KINDS = ["comparison", "sweep", "light", "run"]


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def model():
    return torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))


def contrastive_loss(outputs, targets):
    return F.cross_entropy(outputs @ targets.T, torch.arange(len(outputs)))


def problem():
    inputs = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    split = Split(inputs, inputs.flip(1))
    return Supervised(
        model_factory=model,
        train=split,
        validation=split,
        test=split,
        loss_function=contrastive_loss,
        batch_size=8,
        metrics={"mse": F.mse_loss},
    )


def compare(methods=None, directory="out", **options):
    options = {"rates": [0.01, 0.1], "extend": 0, "tuning_seeds": [7], **options}
    methods = methods or [AllReduceSGD()]
    return offbeat.compare_methods(
        methods, problem(), directory=directory, seeds=[0], **SMALL, **options
    )


def result(kind, directory="out"):
    """Return the final loss of some work, or its error."""
    if kind == "comparison":
        [entry] = compare(directory=directory).entries
        return entry.error or entry.runs[0].metrics[-1].loss
    if kind == "run":
        run = offbeat.simulate(AllReduceSGD(), problem(), directory=directory, resume=True, **SMALL)
        return run.error or run.metrics[-1].loss
    options = {"over": {"seed": [0]}, "light": kind == "light", **SMALL}
    [row] = offbeat.run_sweep(AllReduceSGD(), problem(), directory=directory, **options)
    return row.error or row.loss


def other_evaluation():
    """Compute the loss on a whole split at once."""
    outputs = evaluation._outputs
    return mock.patch.object(
        evaluation, "_outputs", lambda model, samples, _: outputs(model, samples, len(samples))
    )


def mark_as_earlier():
    for path in (*Path("out").rglob("*.json"), *Path("out").glob("*.yaml")):
        if path.name != "experiment.yaml":
            text = path.read_text().replace(offbeat.__version__, "0.18.0")
            path.write_text(text.replace("probes", "unknown"))


def written():
    paths = (path for path in Path("out").rglob("*.json") if path.stem in ("run", "cell"))
    return {path: path.stat().st_mtime_ns for path in paths}


@pytest.mark.parametrize("kind", KINDS)
def test_work_is_kept_if_its_model_gives_its_metrics(kind):
    first = result(kind)
    mark_as_earlier()
    before = written()
    assert result(kind) == first
    assert written() == before


@pytest.mark.parametrize("kind", KINDS)
def test_work_trains_again_once_if_its_model_gives_other_metrics(kind, capsys):
    with other_evaluation():
        old = result(kind)
    mark_as_earlier()
    Path("out/notes.txt").touch()
    assert result(kind) == result(kind, "fresh") != old
    assert f"instead of {old:.5g}" in capsys.readouterr().err
    assert Path("out/notes.txt").exists()
    if kind != "light":
        assert offbeat.compare_runs("out/earlier/1").entries[0].mean()["loss"] == old
    before = written()
    result(kind)
    assert written() == before


def test_a_run_that_trains_again_keeps_its_rule(capsys):
    def train(counts):
        settings = SMALL | {"budget": offbeat.Budget(samples=64, counts=counts)}
        return offbeat.simulate(AsyncSGD(), problem(), directory="out", resume=True, **settings)

    with other_evaluation():
        train("begun")
    mark_as_earlier()
    train(None)
    assert "training it again" in capsys.readouterr().err
    assert offbeat.load_run("out").description.config["budget"]["counts"] == "begun"


def test_the_command_trains_again_if_it_says_so(capsys):
    budget = ["--budget.samples", "64"]
    with mock.patch.object(Digits, "loss", lambda _, *pair: 2 * F.cross_entropy(*pair)):
        assert main(["simulate", "--method", "SGD", "--workers", "1", "--out", "out", *budget]) == 0
    mark_as_earlier()
    assert main(["simulate", "--resume", "out", *budget]) == 0
    said = capsys.readouterr().err
    assert "training it again" in said
    assert "already ended" not in said
    new, old = (offbeat.load_run(path).metrics[0].loss for path in ("out", "out/earlier/1"))
    assert old == pytest.approx(2 * new)


class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, index):
        return torch.randn(4), torch.tensor(index % 4)


def test_a_random_evaluation_is_no_change():
    noisy = Supervised(
        model_factory=model,
        train=Noisy(),
        test=Noisy(),
        loss_function=F.cross_entropy,
        batch_size=8,
    )
    sweep = functools.partial(offbeat.run_sweep, AllReduceSGD(), noisy, directory="out", **SMALL)
    sweep(over={"seed": [0]})
    mark_as_earlier()
    before = written()
    sweep(over={"seed": [0]})
    assert written() == before


def test_an_added_method_is_not_ranked_against_another_rule():
    with other_evaluation():
        compare()
    mark_as_earlier()
    both = [AllReduceSGD(), AsyncSGD()]
    compare(both[1:])
    assert repr(compare(both).rows()) == repr(compare(both, "fresh").rows())


def test_a_model_is_checked_with_its_tuned_batch_size():
    options = {"over": {"problem.batch_size": [4, 16]}, "target": "mse<=1", "tune_for": "final"}
    compare(**options)
    mark_as_earlier()
    before = written()
    compare(**options)
    assert written() == before


@pytest.mark.parametrize("is_other_rule", [False, True])
def test_trials_without_a_model_are_checked_by_training_one(is_other_rule):
    with other_evaluation() if is_other_rule else mock.MagicMock():
        compare()
    mark_as_earlier()
    shutil.rmtree("out/AllReduceSGD")
    before = written()
    losses = [trial.loss for trial in compare().entries[0].trials]
    assert losses == [trial.loss for trial in compare(directory="fresh").entries[0].trials]
    assert (before.items() <= written().items()) != is_other_rule


@pytest.mark.parametrize("kind", KINDS)
def test_a_failed_run_trains_again_only_under_another_release(kind):
    async def faulty_step(self, node):
        gradient = await node.gradient()
        gradient.vector.mul_(torch.inf)
        await node.apply_mean(gradient)

    with mock.patch.object(AllReduceSGD, "step", faulty_step):
        assert "diverged" in result(kind)
        before = written()
        result(kind)
        assert written() == before
    mark_as_earlier()
    assert result(kind) == result(kind, "fresh")
    assert kind == "comparison" or [
        *Path("out").glob("earlier/1/run.json" if kind == "run" else "displaced/*/cell.json")
    ]


def test_a_model_that_cannot_be_evaluated_is_refused_and_nothing_moves():
    result("comparison")
    mark_as_earlier()
    before = written()
    with (
        mock.patch.object(evaluation, "_outputs", side_effect=OSError("no such file")),
        pytest.raises(ValueError, match=r"cannot check the model in .*no such file"),
    ):
        result("comparison")
    assert written() == before


def test_a_search_keeps_its_points_under_another_optuna(monkeypatch):
    def trials(methods):
        options = {"tune": "optuna", "trials": 3, "extend": None}
        entries = compare(methods, over={"optimizer.momentum": [0, 0.5]}, **options).entries
        return entries[-1].trials

    first = trials([AllReduceSGD()])
    random = functools.partial(optuna.samplers.RandomSampler, seed=5)
    monkeypatch.setattr(optuna.samplers, "TPESampler", lambda **_: random())
    assert [trial.rate for trial in trials([AsyncSGD()])] != [trial.rate for trial in first]
    assert repr(trials([AsyncSGD(), AllReduceSGD()])) == repr(first)
