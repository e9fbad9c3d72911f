"""Evaluations and analyses do not assume that the first dimension is the batch."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pad_sequence

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.problems import Split, Supervised
from offbeat.problems.means import CountedBatches, batch_dependence

TOKENS = torch.randint(7, (600, 5), generator=torch.Generator().manual_seed(0))
SETTINGS = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=640)}


class Tagger(nn.Module):
    def __init__(self, form):
        super().__init__()
        self.form, self.embed = form, nn.Embedding(7, 7)
        self.weights = nn.Parameter(torch.ones(2))

    def forward(self, tokens):
        logits = self.embed(tokens) * self.weights.sum()
        if self.form == "fixed batch":
            return logits.view(8, 5, 7).transpose(0, 1)
        return {
            "batch first": logits,
            "flat": logits.flatten(0, 1),
            "time first": logits.transpose(0, 1),
            "time first and flat": logits.transpose(0, 1).flatten(0, 1),
            "task weights": (logits, self.weights * 1),
            "random": logits + 1e-6 * torch.randn_like(logits),
        }[self.form]


def loss_of(form, outputs, tags):
    if form == "task weights":
        outputs, weights = outputs
        return loss_of("flat", outputs, tags) + 0.01 * weights.sum()
    ordered = tags.t() if form.startswith(("time", "fixed")) else tags
    return F.cross_entropy(outputs.reshape(-1, 7), ordered.flatten())


def train(form, size, is_joined=False, **options):
    test = Split(TOKENS[:size], TOKENS[:size])
    problem = Supervised(
        model_factory=partial(Tagger, form),
        train=Split(TOKENS, TOKENS),
        test=test,
        loss_function=partial(loss_of, form),
        metrics={"again": partial(loss_of, form), "at_once": lambda outputs, tags: len(tags)}
        if is_joined
        else {"again": partial(loss_of, form)},
        batch_size=8,
        validation=0,
    )
    return offbeat.simulate(AsyncSGD(), problem, evaluate_every=640, **SETTINGS, **options)


def loss_in_one_pass(run, form, tokens):
    return loss_of(form, run.model()(tokens), tokens).item()


@pytest.mark.parametrize(("plain", "size"), [(True, 40), (True, 43), (False, 600)])
@pytest.mark.parametrize(
    ("form", "is_joined"),
    [
        ("batch first", True),
        ("flat", True),
        ("random", True),
        ("time first", True),
        ("time first and flat", False),
        ("task weights", True),
    ],
)
def test_outputs_are_joined_only_if_that_gives_those_of_one_pass(form, is_joined, plain, size):
    run = train(form, size, is_joined, plain=plain)
    expected = loss_in_one_pass(run, form, TOKENS[:size])
    assert run.metrics[-1].loss == pytest.approx(expected, rel=1e-4)
    assert run.metrics[-1]["again"] == pytest.approx(expected, rel=1e-4)
    assert not is_joined or run.metrics[-1]["at_once"] == size
    assert not [note for note in run.notes if "evaluat" in note]


def test_a_time_major_model_with_a_fixed_batch_size_is_evaluated_batch_by_batch():
    run = train("fixed batch", 16, plain=True)
    halves = [loss_in_one_pass(run, "time", half) for half in TOKENS[:16].split(8)]
    assert run.metrics[-1].loss == pytest.approx(sum(halves) / 2)


@pytest.mark.parametrize("form", ["time first", "time first and flat"])
def test_an_analysis_joins_outputs_by_the_same_rule(form):
    run = train(form, 40)
    expected = loss_in_one_pass(run, form, TOKENS[:40])
    metrics = {"again": partial(loss_of, form)}
    options = {"split": "test", "batch_size": 8, "measures": ["eigenvalues"], "eigenvalues": 1}
    row = offbeat.analyze(run, metrics=metrics, **options).to_dataframe().iloc[0]
    assert (row["analyzed_loss"], row["again"]) == pytest.approx((expected, expected))


SEQUENCES = torch.randn(100, 3, 6, generator=torch.Generator().manual_seed(2))


def time_major(samples):
    return tuple(pad_sequence(list(part)) for part in zip(*samples, strict=True))


def train_on_sequences(model, loss=F.mse_loss, batch_size=32):
    data = list(zip(SEQUENCES, SEQUENCES[..., :1] / 2, strict=True))
    problem = Supervised(
        model_factory=model,
        train=data,
        test=data,
        loss_function=loss,
        batch_size=batch_size,
        validation=0,
        collate_fn=time_major,
    )
    optimizer = partial(torch.optim.SGD, lr=1e-3)
    return offbeat.simulate(AsyncSGD(), problem, optimizer=optimizer, **SETTINGS)


@pytest.mark.parametrize("batch_size", [96, 7])
def test_an_analysis_weights_time_major_batches_by_their_samples(batch_size):
    run = train_on_sequences(partial(nn.Linear, 6, 1, bias=False))
    rows = SEQUENCES.flatten(0, 1).double()
    expected = torch.linalg.eigvalsh(2 * rows.T @ rows / len(rows))[-1].item()
    results = offbeat.analyze(run, measures=["eigenvalues"], batch_size=batch_size)
    assert results.to_dataframe()["top_eigenvalue"].iloc[0] == pytest.approx(expected, rel=1e-4)


class Recurrent(nn.GRU):
    def forward(self, inputs):
        return super().forward(inputs)[0]


@pytest.mark.parametrize("reduction", ["mean", "sum"])
@pytest.mark.parametrize("batch_size", [32, SEQUENCES.shape[1]])
def test_the_check_of_the_batch_size_slices_samples_and_not_time(reduction, batch_size):
    loss = partial(F.mse_loss, reduction=reduction)
    run = train_on_sequences(partial(Recurrent, 6, 1), loss, batch_size)
    batches = CountedBatches.read(run.experiment.problem.test, batch_size)
    assert (batch_dependence(run.model(), loss, batches) is None) == (reduction == "mean")
