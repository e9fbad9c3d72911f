"""Streamed metrics equal those computed on the whole split."""

import math
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.methods import DiLoCo
from offbeat.problems import Split, Supervised, evaluate_model, evaluation

pytestmark = pytest.mark.slow

IDS = (torch.arange(75)[:, None] + 3 * torch.arange(12)) % 64
PADDED = IDS.masked_fill(torch.arange(12) > 1 + torch.arange(75)[:, None] // 5, -100)


class Largest:
    value = -math.inf

    def update(self, outputs, targets):
        self.value = max(self.value, outputs.max().item())

    def compute(self):
        return self.value


class LanguageModeling(Supervised):
    def derived_metrics(self, means):
        return {"perplexity": math.exp(means["loss"])}

    def model_metrics(self, model, samples):
        return {"sentences": len(samples)}


def test_evaluation_in_bounded_chunks_matches_the_whole_split(monkeypatch):
    sizes = []

    def loss(outputs, targets):
        sizes.append(outputs.nbytes)
        return F.cross_entropy(outputs.mT, targets)

    split = Split(IDS, PADDED)
    problem = LanguageModeling(
        model_factory=partial(nn.Embedding, 64, 64),
        train=split,
        test=split,
        loss_function=loss,
        batch_size=2,
        metrics={"largest": Largest()},
    )
    model = problem.model()
    whole = F.cross_entropy(model(IDS).mT, PADDED).item()
    assert evaluate_model(problem, model, split)["loss"] == pytest.approx(whole)
    sizes.clear()
    monkeypatch.setattr(evaluation, "MAX_OUTPUT_BYTES", 30_000)
    expected = {"loss": whole, "perplexity": math.exp(whole), "sentences": 75}
    expected["largest"] = model(IDS).max().item()
    assert evaluate_model(problem, model, split) == pytest.approx(expected, rel=1e-5)
    assert max(sizes) <= 30_000


def next_token(outputs, ids):
    return F.cross_entropy(outputs.logits[:, :-1].mT, ids[:, 1:])


@pytest.mark.parametrize(
    ("data", "loss"),
    [
        (Split(IDS, PADDED), next_token),
        (Split({"input_ids": IDS, "labels": PADDED}, PADDED), lambda out, _: out.loss),
        ([{"input_ids": x, "labels": y} for x, y in zip(IDS, PADDED, strict=True)], None),
    ],
    ids=["tokens", "dict split", "dataset"],
)
def test_a_hugging_face_model_with_tied_weights_trains(data, loss, recwarn, capfd):
    transformers = pytest.importorskip("transformers")
    config = transformers.LlamaConfig(
        vocab_size=64,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        tie_word_embeddings=True,
    )
    factory = partial(transformers.LlamaForCausalLM, config)
    run = offbeat.simulate(
        DiLoCo(local_steps=4),
        Supervised(model_factory=factory, train=data, test=data, loss_function=loss, batch_size=8),
        cluster=offbeat.Cluster(workers=4),
        budget=offbeat.Budget(samples=640),
        optimizer=partial(torch.optim.AdamW, lr=1e-2),
        evaluate_every=640,
    )
    assert not recwarn.list
    assert "performance drop" not in capfd.readouterr().err
    model = factory()
    model.load_state_dict(run.state_dict)
    expected = model(IDS, labels=PADDED).loss.item()
    assert expected < 2 < 4 < run.metrics[0].loss
    assert run.metrics[-1].loss == pytest.approx(expected, abs=1e-4)
