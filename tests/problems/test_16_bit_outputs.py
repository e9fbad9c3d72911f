"""The outputs of an autocast in `forward` reach the loss in float32, also in training."""

from contextlib import contextmanager
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.analysis import Settings, analyze
from offbeat.experiments.identity.input_record import record_inputs
from offbeat.methods import AllReduceSGD
from offbeat.migrations.runs import RUN
from offbeat.problems import Split, Supervised, evaluate_model
from offbeat.problems.widening import WIDENS
from offbeat.simulator import probe
from offbeat.util.callers import set_context_var

X = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
WEIGHTS = torch.tensor([1.0, 2.0, 1.0]).bfloat16()


class Mixed(nn.Linear):
    def forward(self, x):
        with torch.autocast("cpu", dtype=torch.bfloat16):
            return super().forward(x)


def evaluate(model, loss, targets=Y):
    data = Split(X, targets)
    metrics = {"bits": lambda outputs, targets: 8 * outputs.itemsize}
    parts = {"train": data, "test": data, "batch_size": 16, "metrics": metrics}
    problem = Supervised(model_factory=lambda: model, loss_function=loss, **parts)
    return evaluate_model(problem, model, data)


def test_the_loss_is_not_rounded_to_16_bits():
    model = Mixed(8, 3)
    expected = F.cross_entropy(model(X).float(), Y).item()
    assert evaluate(model, F.cross_entropy)["loss"] == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize(
    ("dtype", "loss", "targets"),
    [
        (torch.bfloat16, F.cross_entropy, Y),
        (torch.float32, nn.CrossEntropyLoss(WEIGHTS), Y),
        (torch.float32, partial(F.cross_entropy, weight=WEIGHTS), Y),
        (torch.float32, F.mse_loss, X[:, :3].bfloat16()),
    ],
)
def test_a_model_a_loss_or_targets_in_16_bits_keep_them(dtype, loss, targets):
    assert evaluate(Mixed(8, 3).to(dtype), loss, targets)["bits"] == 16


class Widened(Mixed):
    def forward(self, x):
        return super().forward(x).float()


class Half(nn.Linear):
    """Has 8,192 targets for each sample, so the sum over a batch overflows in float16."""

    def forward(self, x):
        with torch.autocast("cpu", dtype=torch.float16):
            return super().forward(x).expand(8192, -1, -1)


def repeated(outputs, targets):
    return F.cross_entropy(outputs.flatten(0, 1), targets.repeat(8192))


def settings_of(kind, loss=F.cross_entropy, epochs=1, **options):
    data = Split(X, Y)
    parts = {"train": data, "test": data, "batch_size": 8} | options
    return {
        "method": AllReduceSGD(),
        "problem": Supervised(model_factory=partial(kind, 8, 3), loss_function=loss, **parts),
        "cluster": offbeat.Cluster(workers=2),
        "budget": offbeat.Budget(epochs=epochs),
        "evaluate_every": "epoch",
    }


@pytest.mark.parametrize(
    ("options", "settings"),
    [
        ({}, {"track": ["gradient_norm"]}),
        ({"micro_batch_size": 4}, {}),
        ({}, {"full_batch": True}),
        ({}, {"evaluator": "pool"}),
    ],
)
def test_training_with_class_weights_is_as_if_the_model_returned_float32(options, settings):
    loss = nn.CrossEntropyLoss(WEIGHTS.float())
    found, expected = (
        offbeat.simulate(**settings_of(kind, loss, **options), **settings)
        for kind in (Mixed, Widened)
    )
    assert found.vector.equal(expected.vector)
    assert found.metrics[-1].get("gradient_norm") == pytest.approx(
        expected.metrics[-1].get("gradient_norm"), nan_ok=True
    )


@pytest.mark.slow
def test_a_real_run_an_analysis_and_a_record_take_class_weights():
    loss = nn.CrossEntropyLoss(WEIGHTS.float())
    run = offbeat.run(**settings_of(Mixed, loss))
    expected = offbeat.simulate(**settings_of(Widened, loss))
    torch.testing.assert_close(run.vector, expected.vector)
    settings = Settings(measures=("noise",), samples=32)
    found = analyze(run, settings)
    assert not found.notes
    assert found.loss == pytest.approx(analyze(expected, settings).loss)
    assert record_inputs([run.experiment])["parts"][0]["fingerprint"]


def test_a_float16_batch_with_65536_targets_trains():
    run = offbeat.simulate(**settings_of(Half, repeated))
    assert run.metrics[-1].loss < 0.95 * run.metrics[0].loss


def test_a_loss_with_16_bit_weights_trains_in_16_bits():
    run = offbeat.simulate(**settings_of(Mixed, nn.CrossEntropyLoss(WEIGHTS)))
    assert run.metrics[-1].loss < run.metrics[0].loss


@contextmanager
def release_0_21():
    with pytest.MonkeyPatch.context() as patch, set_context_var(WIDENS, False):
        patch.setattr(probe, "__version__", "0.21.0")
        patch.setitem(vars(RUN), "version", 3)
        yield


@pytest.mark.slow
def test_an_earlier_checkpoint_resumes_although_its_first_steps_overflowed(tmp_path, capsys):
    saving = {"directory": tmp_path, "checkpoint": 60, "resume": True}
    with release_0_21():
        offbeat.simulate(**settings_of(Half, repeated), **saving)
    run = offbeat.simulate(**settings_of(Half, repeated, epochs=2), **saving)
    assert "continuing to the larger budget" in capsys.readouterr().err
    assert run.metrics[-1].loss < run.metrics[0].loss
