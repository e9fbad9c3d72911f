"""Epoch budgets, full-batch gradients and the columns of metrics.csv."""

import dataclasses
import math

import pytest
import torch
import torch.nn.functional as F
from torch.nn.utils import parameters_to_vector

import offbeat
from offbeat import Budget, Cluster
from offbeat.experiments.metrics import higher_is_better
from offbeat.methods import AllReduceSGD
from offbeat.problems import Digits, LeastSquares
from offbeat.schedule import Constant, Cosine, Polynomial, Steps


def simulate(problem, budget, workers=1, **settings):
    cluster = Cluster(workers=workers)
    return offbeat.simulate(AllReduceSGD(), problem, cluster=cluster, budget=budget, **settings)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("in_epochs", "in_samples"),
    [
        (Cosine(warmup_epochs=0.5), Cosine(total=400, warmup=100)),
        (Polynomial(epochs=3), Polynomial(total=600)),
        (Steps(), Steps(milestones=(200, 300))),
        (Steps(epochs=(0.5,)), Steps(milestones=(100,))),
        (Constant(warmup_epochs=1), Constant(warmup=200)),
    ],
)
def test_epochs_are_multiples_of_the_training_set(in_epochs, in_samples):
    run = simulate(LeastSquares(), Budget(epochs=2), schedule=in_epochs)
    assert run.metrics == simulate(LeastSquares(), Budget(samples=400), schedule=in_samples).metrics
    assert run.metrics != simulate(LeastSquares(), Budget(samples=400)).metrics
    assert run.metrics[-1].epoch == 2


def test_invalid_budget_and_schedule_lengths_are_rejected():
    with pytest.raises(ValueError, match="a budget in seconds gives no length"):
        simulate(LeastSquares(), Budget(seconds=1), schedule=Cosine())
    with pytest.raises(ValueError, match=r"budget.epochs 0.01 is less than one minibatch"):
        simulate(LeastSquares(), Budget(epochs=0.01))
    with pytest.raises(ValueError, match="either total or epochs"):
        Cosine(total=10, epochs=1)


def test_constructing_an_experiment_needs_neither_data_nor_device(monkeypatch):
    experiment = simulate(LeastSquares(), Budget(epochs=1)).experiment
    monkeypatch.setattr(LeastSquares, "data", lambda _: pytest.fail("data was loaded"))
    assert dataclasses.replace(experiment, full_batch=True, device="cuda:99").device == "cuda:99"


@pytest.mark.parametrize(("runner", "workers"), [(offbeat.simulate, 1), (offbeat.run, 2)])
def test_full_batch_run_matches_plain_gradient_descent(runner, workers):
    problem = LeastSquares(samples=1102, noise=1.0, double=True)
    settings = {"cluster": Cluster(workers=workers), "budget": Budget(epochs=7)}
    run = runner(AllReduceSGD(), problem, full_batch=True, **settings)
    data, x = problem.data().train, torch.zeros(20, dtype=torch.float64)
    for _ in range(7):
        x -= 0.1 * data.inputs.T @ (data.inputs @ x - data.targets) / 1102
    torch.testing.assert_close(run.vector, x)
    assert run.metrics[-1].epoch == 7
    assert run.metrics[-1].distance_to_optimum == pytest.approx(x.dist(problem.optimum()).item())


def test_metrics_of_the_last_evaluation_match_the_final_model_and_survive_saving(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(Digits, "derived_metrics", lambda _, m: {"twice": 2 * m["loss"]})
    run = simulate(Digits(), Budget(epochs=1), evaluate_train=10_000, directory=tmp_path)
    torch.manual_seed(0)
    model, data, row = Digits().model(), Digits().data().train, run.metrics[-1]
    start = parameters_to_vector(model.parameters())
    model.load_state_dict(run.state_dict)
    logits = model(data.inputs)
    expected = {
        "train_loss": F.cross_entropy(logits, data.targets),
        "train_accuracy": (logits.argmax(1) == data.targets).double().mean(),
        "parameter_norm": run.vector.norm(),
        "distance_from_start": run.vector.dist(start),
    }
    for name, value in expected.items():
        assert row[name] == pytest.approx(value.item(), rel=1e-5), name
    assert math.isnan(row.distance_to_optimum)
    assert run.reached(4.0, "min twice") is next(row for row in run.metrics if row.loss <= 2)
    assert offbeat.load_run(tmp_path).metrics == run.metrics
    with pytest.raises(KeyError, match=r"no metric 'bleu'; choose from .* twice"):
        row["bleu"]


def test_metric_name_determines_whether_higher_is_better():
    assert all(map(higher_is_better, ["train_accuracy", "BLEU", "macro_f1", "top5", "my_score"]))
    assert not any(map(higher_is_better, ["loss", "perplexity", "top5_error", "mape"]))
