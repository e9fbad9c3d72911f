"""The claims of the guide "From your training loop" hold for its snippets."""

import os
import re
from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F
from sklearn.metrics import f1_score, roc_auc_score
from torch.nn.utils import parameters_to_vector
from torch.utils.data import Subset, WeightedRandomSampler

import offbeat
from offbeat.methods import AllReduceSGD, LocalSGD
from offbeat.training.experiment_setup import ExperimentSetup
from tests.docs.pages import ROOT, python_blocks

pytestmark = pytest.mark.slow

PAGE = (ROOT / "docs/how-to/from-your-training-loop.md").read_text()
BLOCKS = python_blocks(PAGE)
STEPS = 32


def run_blocks(*markers):
    """Run the page's data, its two scripts, and the blocks that contain these texts."""
    names = {"__name__": "docs"}
    torch.manual_seed(0)
    for block in [*BLOCKS[:3], *(next(b for b in BLOCKS if text in b) for text in markers)]:
        exec(block, names)
    return names


@pytest.fixture(scope="module")
def page():
    return run_blocks()


def simulate(page, method=None, problem=None, **settings):
    settings = page["settings"] | settings
    return offbeat.simulate(method or AllReduceSGD(), problem or page["problem"], **settings)


def outputs_of(run, model, inputs):
    model.load_state_dict(run.state_dict)
    return model(inputs).detach()


def test_the_script_equals_its_offbeat_form_on_the_same_batches(page):
    run = simulate(page, schedule=page["schedule"])
    batches = map(ExperimentSetup(run.experiment).batches[0].indices, range(4 * STEPS))
    loader = lambda train, **_: (train[next(batches)] for _ in range(STEPS))  # noqa: E731
    names = page | {"DataLoader": loader}
    torch.manual_seed(0)
    exec(BLOCKS[1], names)
    torch.testing.assert_close(run.vector, parameters_to_vector(names["model"].parameters()))


def test_the_best_model_is_kept_and_a_run_without_improvement_stops():
    page = run_blocks()
    page["settings"]["budget"] = offbeat.Budget(epochs=20)
    exec(next(block for block in BLOCKS if "keep_best" in block), page)
    run, (inputs, targets) = page["run"], page["validation"].tensors
    best = min(run.metrics, key=lambda row: row["validation_loss"])
    loss = F.cross_entropy(page["model"](inputs), targets).item()
    assert loss == pytest.approx(best["validation_loss"], 1e-5)
    assert run.stop == "early"
    assert best.epoch + 1 <= run.metrics[-1].epoch < best.epoch + 2


def test_the_loss_receives_the_index_of_each_sample():
    page = run_blocks("weighted_loss")
    run, labels = page["run"], page["y"][640:]
    logits = outputs_of(run, page["model"], page["x"][640:])
    loss = page["weighted_loss"](logits, (labels, torch.arange(640, 768)))
    expected = loss.item(), (logits.argmax(1) == labels).float().mean().item()
    assert (run.metrics[-1].loss, run.metrics[-1].accuracy) == pytest.approx(expected, rel=1e-5)


def test_f1_and_auc_are_those_of_the_whole_split():
    page = run_blocks("torchmetrics")
    run, (inputs, labels) = page["run"], page["test"].tensors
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
    (block,) = (b for b in re.findall(r"```py\n(.*?)```", PAGE, re.DOTALL) if "fashion" in b)
    exec(block, names)
    run = simulate(page, problem=names["fashion"], budget=offbeat.Budget(samples=6400))
    assert run.metrics[-1].accuracy > 0.6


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
