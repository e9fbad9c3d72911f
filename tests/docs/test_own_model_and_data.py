"""The claims of the guide "Use your own model and data" hold for its snippets."""

import os
import re
from dataclasses import replace
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from sklearn.metrics import f1_score, roc_auc_score
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, Subset, WeightedRandomSampler
from torchmetrics.classification import MulticlassAUROC, MulticlassF1Score

import offbeat
from offbeat.methods import AllReduceSGD, LocalSGD
from offbeat.training.experiment_setup import ExperimentSetup
from tests.docs.pages import ROOT, python_blocks
from tests.support.torchvision_data import generate_downloads

pytestmark = pytest.mark.slow

PAGE = (ROOT / "docs/how-to/own-model-and-data.md").read_text(encoding="utf-8")
BLOCKS = python_blocks(PAGE)
STEPS = 32


def run_blocks():
    """Run the page's data and its two scripts."""
    names = {"__name__": "docs"}
    torch.manual_seed(0)
    for block in BLOCKS[:3]:
        exec(block, names)
    return names


@pytest.fixture(scope="module")
def page():
    return run_blocks()


def simulate(page, method=None, problem=None, **settings):
    one_worker = {"cluster": offbeat.Cluster(workers=1), "schedule": None}
    settings = page["settings"] | one_worker | settings
    return offbeat.simulate(method or AllReduceSGD(), problem or page["problem"], **settings)


def outputs_of(run, model, inputs):
    model.load_state_dict(run.state_dict)
    return model(inputs).detach()


def test_the_script_equals_its_offbeat_form_on_the_same_batches(page):
    run = simulate(page, schedule=page["settings"]["schedule"])
    batches = map(ExperimentSetup(run.experiment).batches[0].indices, range(4 * STEPS))
    loader = lambda train, **_: (train[next(batches)] for _ in range(STEPS))  # noqa: E731
    names = page | {"DataLoader": loader}
    torch.manual_seed(0)
    exec(BLOCKS[1], names)
    torch.testing.assert_close(run.vector, parameters_to_vector(names["model"].parameters()))


def test_the_best_model_is_kept_and_a_run_without_improvement_stops():
    page = run_blocks()
    page["settings"] |= {"budget": offbeat.Budget(epochs=20), "schedule": None}
    page["cluster"] = offbeat.Cluster(workers=1)
    exec(next(block for block in BLOCKS if "keep_best" in block), page)
    run, (inputs, targets) = page["run"], page["validation"].tensors
    best = min(run.metrics, key=lambda row: row["validation_loss"])
    loss = F.cross_entropy(page["model"](inputs), targets).item()
    assert loss == pytest.approx(best["validation_loss"], 1e-5)
    assert run.stop == "early"
    assert best.epoch + 1 <= run.metrics[-1].epoch < best.epoch + 2


def test_the_best_model_is_restored_when_the_script_runs_again(tmp_path):
    models = []
    for _ in range(2):
        page = run_blocks()
        page["settings"] |= {"budget": offbeat.Budget(epochs=20), "schedule": None}
        page["settings"] |= {"directory": tmp_path, "resume": True}
        page["cluster"] = offbeat.Cluster(workers=1)
        exec(next(block for block in BLOCKS if "keep_best" in block), page)
        models.append(parameters_to_vector(page["model"].parameters()))
    assert torch.equal(*models)
    assert not torch.equal(models[1], page["run"].vector)


def test_a_tracked_vector_becomes_a_model_with_its_batch_norm_statistics(page):
    def make_model():
        return nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))

    kept = {}

    def keep(state):
        kept.update(model=state.model(state.parameters), vector=state.parameters)

    run = simulate(page, problem=replace(page["problem"], model_factory=make_model), track=[keep])
    by_hand = make_model()
    nn.utils.vector_to_parameters(kept["vector"], by_hand.parameters())
    offbeat.reestimate_statistics(by_hand, DataLoader(page["train"], batch_size=128))
    inputs, targets = page["test"].tensors
    for model, tolerance in ((kept["model"], 1e-5), (by_hand.eval(), 0.1)):
        loss = F.cross_entropy(model(inputs), targets).item()
        assert loss == pytest.approx(run.metrics[-1].loss, rel=tolerance)


def test_the_loss_receives_the_index_of_each_sample(page):
    x, y = page["x"], page["y"]
    weights = torch.rand(len(x))
    samples = [(x[i], (y[i], i)) for i in range(len(x))]

    def weighted_loss(logits, targets):
        labels, index = targets
        return (weights[index] * F.cross_entropy(logits, labels, reduction="none")).mean()

    def accuracy(logits, targets):
        return (logits.argmax(1) == targets[0]).float().mean()

    indexed = offbeat.problems.Supervised(
        model_factory=page["make_model"],
        train=samples[:640],
        test=samples[640:],
        loss_function=weighted_loss,
        batch_size=16,
        metrics={"accuracy": accuracy},
    )
    run, labels = simulate(page, problem=indexed), y[640:]
    logits = outputs_of(run, page["model"], page["x"][640:])
    loss = weighted_loss(logits, (labels, torch.arange(640, 768)))
    expected = loss.item(), (logits.argmax(1) == labels).float().mean().item()
    assert (run.metrics[-1].loss, run.metrics[-1].accuracy) == pytest.approx(expected, rel=1e-5)


def test_f1_and_auc_are_those_of_the_whole_split(page):
    metrics = {"f1": MulticlassF1Score(3), "auc": MulticlassAUROC(3)}
    run = simulate(page, problem=replace(page["problem"], metrics=metrics))
    inputs, labels = page["test"].tensors
    scores = outputs_of(run, page["model"], inputs).softmax(1).numpy()
    f1 = f1_score(labels.numpy(), scores.argmax(1), average="macro")
    auc = roc_auc_score(labels.numpy(), scores, multi_class="ovr")
    assert (run.metrics[-1]["f1"], run.metrics[-1]["auc"]) == pytest.approx((f1, auc), rel=1e-4)


def test_a_sampler_resamples_once_through_a_subset(page):
    sampler = WeightedRandomSampler((page["y"][:512] == 0).double(), 64)
    problem = replace(page["problem"], train=Subset(page["train"], list(sampler)))
    logits = outputs_of(simulate(page, problem=problem), page["model"], page["x"])
    assert logits.argmax(1).eq(0).all()


@pytest.mark.skipif("OFFBEAT_DATA" not in os.environ, reason="OFFBEAT_DATA is not set")
def test_a_model_trains_on_the_built_in_data(page):
    names = dict(page)
    text = (ROOT / "docs/reference/problems.md").read_text(encoding="utf-8")
    (block,) = (b for b in re.findall(r"```py\n(.*?)```", text, re.DOTALL) if "fashion" in b)
    exec(block, names)
    run = simulate(page, problem=names["fashion"], budget=offbeat.Budget(samples=6400))
    assert run.metrics[-1].accuracy > 0.6


@pytest.mark.parametrize("name", ["cifar", "augmented"])
def test_the_torchvision_examples_train(name, page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    generate_downloads(monkeypatch)
    names = dict(page)
    for block in BLOCKS:
        if "cifar10" in block:
            exec(block, names)
    optimizer = partial(torch.optim.SGD, lr=0.003, momentum=0.9)
    run = simulate(page, problem=names[name], optimizer=optimizer)
    assert run.metrics[0].accuracy < 0.3
    assert run.metrics[-1].accuracy > 0.8


def test_partial_batches_are_dropped_and_evaluations_drift(page):
    problem = replace(page["problem"], train=Subset(page["train"], range(200)), batch_size=64)
    run = simulate(page, problem=problem, budget=offbeat.Budget(epochs=10), evaluate_every=200)
    assert run.metrics[-1].steps == 31
    assert [row.samples for row in run.metrics[:4]] == [0, 256, 512, 768]


def test_with_plain_every_gradient_reads_the_current_value(page):
    weight = 1.0

    def switch_off(row):
        nonlocal weight
        weight = float(not row.samples)

    problem = replace(page["problem"], loss_function=lambda o, t: weight * F.cross_entropy(o, t))
    settings = {"cluster": offbeat.Cluster(workers=4), "optimizer": torch.optim.SGD}
    run = simulate(page, LocalSGD(), problem, **settings, progress=switch_off, plain=True)
    distances = [row["distance_from_start"] for row in run.metrics]
    assert distances[-1] == pytest.approx(distances[5], rel=1e-3)
    assert distances[-1] > 0
