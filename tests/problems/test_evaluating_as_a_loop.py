"""A run's loss is a loop's mean over batches, and its metric functions see all outputs."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import TensorDataset

import offbeat
from offbeat.methods import AllReduceSGD
from offbeat.problems import Split, Supervised, evaluate_model, metric_functions

X = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 1).long()
BATCH = 8
LINEAR = partial(nn.Linear, 4, 2)
HOLDERS = [Split, TensorDataset, lambda *tensors: list(zip(*tensors, strict=True))]


def problem_of(data, model=LINEAR, kind=Supervised, **options):
    options = {"loss_function": F.cross_entropy, "batch_size": BATCH, "validation": 0} | options
    return kind(model_factory=model, train=data, test=data, **options)


def simulate(problem, **settings):
    return offbeat.simulate(
        AllReduceSGD(),
        problem,
        cluster=offbeat.Cluster(workers=2),
        optimizer=partial(torch.optim.SGD, lr=0.1),
        budget=offbeat.Budget(epochs=2),
        evaluate_every=200,
        **settings,
    )


def evaluate(problem):
    torch.manual_seed(0)
    model = problem.model().eval()
    return model, evaluate_model(problem, model, problem.test)


@torch.no_grad()
def loop_loss(model, loss, targets=Y):
    batches = zip(X.split(BATCH), targets.split(BATCH), strict=True)
    return torch.stack([loss(model(x), y) for x, y in batches]).mean().item()


def f1(logits, targets):
    predicted = logits.argmax(-1) == 1
    hits = (predicted & (targets == 1)).sum()
    return 2 * hits / ((predicted & (targets >= 0)).sum() + (targets == 1).sum()).clamp(min=1)


def info_nce(outputs, targets):
    return F.cross_entropy(outputs @ targets.T, torch.arange(len(outputs)))


class Centered(nn.Linear):
    def forward(self, x):
        return super().forward(x - x.mean(0))


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize(
    ("model", "loss"),
    [(nn.Linear, info_nce), (nn.Linear, nn.MSELoss(reduction="sum")), (Centered, F.mse_loss)],
)
def test_the_loss_is_the_mean_over_batches_of_the_training_size(model, loss, holder):
    run = simulate(problem_of(holder(X, X.flip(1)), partial(model, 4, 4), loss_function=loss))
    expected = pytest.approx(loop_loss(run.model(), loss, X.flip(1)), rel=1e-5)
    assert (run.metrics[-1].loss, run.metrics[-1].train_loss, run.notes) == (expected, expected, [])


def test_larger_batches_end_when_the_loss_begins_to_depend_on_their_size():
    sizes = []
    weight = [0.0]

    def loss(outputs, targets):
        sizes.append(len(targets))
        return F.cross_entropy(outputs, targets) + weight[0] * outputs.max()

    def start_the_term(row):
        assert (max(sizes) == len(X)) == (row.samples == 0)
        sizes.clear()
        weight[0] = 0.1

    run = simulate(problem_of(Split(X, Y), loss_function=loss), progress=start_the_term)
    assert run.metrics[-1].loss == pytest.approx(loop_loss(run.model(), loss), rel=1e-5)


def test_evaluations_read_a_dataset_as_it_is_now():
    samples = list(zip(X, torch.zeros_like(Y), strict=True))

    def relabel(row):
        samples[100:] = zip(X[100:], torch.ones_like(Y[100:]), strict=True)

    run = simulate(problem_of(samples), progress=relabel)
    labels = (torch.arange(len(X)) >= 100).long()
    assert run.metrics[-1].loss == pytest.approx(loop_loss(run.model(), F.cross_entropy, labels))


class ReturnsItsLoss(nn.Linear):
    def forward(self, x, labels):
        logits = super().forward(x)
        return {"loss": F.cross_entropy(logits, labels), "logits": logits, "states": None}


def test_a_function_sees_all_outputs_with_scalars_averaged():
    samples = [{"x": x, "labels": y} for x, y in zip(X[:77], Y, strict=False)]
    metrics = {"f1": lambda o, y: f1(o["logits"], y), "perplexity": lambda o, _: o["loss"].exp()}
    model = partial(ReturnsItsLoss, 4, 2)
    model, found = evaluate(problem_of(samples, model, loss_function=None, metrics=metrics))
    outputs = model(X[:77], Y[:77])
    for name, metric in metrics.items():
        assert found[name] == pytest.approx(metric(outputs, Y[:77]).item())


def test_tracking_the_validation_set_calls_no_other_metric():
    def needs_all_samples(outputs, targets):
        return outputs.view(len(X), 2).max()

    problem = problem_of(Split(X, Y), validation=0.1, metrics={"top": needs_all_samples})
    assert simulate(problem, track=["validation"]).metrics[-1]["validation_loss"] > 0


class Fixed(nn.Linear):
    def forward(self, x):
        return super().forward(x.view(BATCH, 4))


class Reusing(nn.Linear):
    def forward(self, x):
        buffers = vars(self).setdefault("outputs", {})
        return buffers.setdefault(len(x), torch.empty(len(x), 2)).copy_(super().forward(x))


@pytest.mark.parametrize("layer", [nn.Linear, Centered, Fixed, Reusing])
def test_f1_is_that_of_the_whole_split(layer):
    metrics = {"f1": f1, "needs_a_batch": lambda outputs, _: outputs.view(BATCH, 2).mean()}
    problem = problem_of(TensorDataset(X, Y), partial(layer, 4, 2), metrics=metrics)
    model, _ = evaluate(problem_of(TensorDataset(X, Y), partial(layer, 4, 2)))
    found = evaluate_model(problem, model, problem.test, BATCH)
    logits = torch.cat([model(x).detach().clone() for x in X.split(BATCH)])
    assert found["f1"] == pytest.approx(f1(logits, Y).item())
    assert found["needs_a_batch"] == pytest.approx(logits.mean().item(), abs=1e-6)


def test_samples_of_different_shapes_are_joined_by_their_outputs():
    class Pooling(nn.Linear):
        def forward(self, x):
            return super().forward(x).mean(1)

    samples = [(x.expand(1 + k % 3, 4), y) for k, (x, y) in enumerate(zip(X, Y, strict=True))]
    problem = problem_of(samples, partial(Pooling, 4, 2), batch_size=1, metrics={"f1": f1})
    model, found = evaluate(problem)
    assert found["f1"] == pytest.approx(f1(model(X[:, None]), Y).item())


def test_a_metric_of_the_users_evaluate_is_that_of_the_whole_split():
    class Scoring(Supervised):
        def evaluate(self, outputs, targets):
            return super().evaluate(outputs, targets) | {"f1": f1(outputs, targets).item()}

    model, found = evaluate(problem_of(Split(X, Y), partial(Centered, 4, 2), kind=Scoring))
    logits = torch.cat([model(x) for x in X.split(BATCH)])
    assert found["f1"] == pytest.approx(f1(logits, Y).item())


def padded(samples):
    inputs, tags = zip(*samples, strict=True)
    return pad_sequence(inputs, True), pad_sequence(tags, True, padding_value=-100)


def tagging(**metrics):
    lengths = [2, 3, 1, 2] * 8 + [9, 7, 4, 14] * 4
    sentences = list(zip(X.split(lengths), Y.split(lengths), strict=True))

    def loss(logits, tags):
        return F.cross_entropy(logits.mT, tags)

    return problem_of(sentences, loss_function=loss, collate_fn=padded, metrics=metrics)


def test_a_mean_over_padded_batches_is_weighted_by_tokens():
    model, found = evaluate(tagging(hits=lambda o, y: (o.argmax(-1) == y)[y >= 0].float().mean()))
    assert found["hits"] == pytest.approx((model(X).argmax(1) == Y).float().mean().item())


def test_a_metric_that_must_be_averaged_and_is_no_mean_is_refused(monkeypatch):
    with pytest.raises(ValueError, match=r"'f1' must be averaged.* at once, .* torchmetrics"):
        evaluate(tagging(f1=f1))
    monkeypatch.setattr(metric_functions, "MAX_JOINED_BYTES", 1000)
    centered = partial(Centered, 4, 2)
    problem = problem_of(Split(X, Y), centered, metrics={"top": lambda o, _: o.max()})
    with pytest.raises(ValueError, match=r"'top' must be averaged.* exceed 256 MB"):
        evaluate(problem)


def test_outputs_that_are_too_large_to_collect_are_averaged(monkeypatch):
    monkeypatch.setattr(metric_functions, "MAX_JOINED_BYTES", 1000)
    problem = problem_of(Split(X, Y), metrics={"mean": lambda outputs, _: outputs.mean()})
    model = problem.model()
    found = evaluate_model(problem, model, problem.test, 7)
    assert found["mean"] == pytest.approx(model(X).mean().item(), abs=1e-6)


def strict_error(outputs, targets):
    if not outputs.isfinite().all():
        raise ValueError("Input contains NaN.")
    return (outputs - targets).abs().mean()


class StrictError(list):
    def update(self, outputs, targets):
        self.append((outputs, targets))

    def compute(self):
        return strict_error(*map(torch.cat, zip(*self, strict=True)))


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("metric", [strict_error, StrictError()])
def test_a_metric_that_rejects_a_diverged_model_does_not_hide_the_divergence(
    holder, metric, tmp_path
):
    data = holder(X * 1e15, X[:, :2])
    problem = problem_of(data, loss_function=F.mse_loss, metrics={"error": metric})
    settings = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(epochs=1)}
    run = offbeat.simulate(
        AllReduceSGD(), problem, evaluate_every=16, directory=tmp_path, **settings
    )
    assert run.error.startswith("diverged")
    errors = offbeat.load_run(tmp_path).to_dataframe()["error"]
    assert list(errors.isna().iloc[[0, -1]]) == [False, True]


def test_a_metric_that_fails_on_a_finite_loss_raises():
    with pytest.raises(ZeroDivisionError):
        evaluate(problem_of(Split(X, Y), metrics={"broken": lambda outputs, targets: 1 / 0}))
