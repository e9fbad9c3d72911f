"""Users' own models, losses and data either train correctly or raise a clear error."""

from __future__ import annotations

import copy
import dataclasses
import functools
import re
import threading
from collections.abc import Callable

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import offbeat
from offbeat.methods import AllReduceSGD
from offbeat.problems import Split, Supervised
from offbeat.runs.run import Run
from offbeat.training.models import Models

INPUTS = torch.randn(300, 8, generator=torch.Generator().manual_seed(0))
CLASSES = INPUTS[:, :3].argmax(1)
IMAGES = INPUTS[:, None, None, :].expand(300, 1, 8, 8).contiguous()


def problem(
    make: Callable[[], nn.Module],
    inputs: Tensor = INPUTS,
    targets: Tensor = CLASSES,
    loss: Callable[..., Tensor] = F.cross_entropy,
) -> Supervised:
    split = Split(inputs, targets)
    return Supervised(
        model_factory=make, train=split, test=split, loss_function=loss, batch_size=10
    )


def trained(of: Supervised, workers: int = 4, samples: int = 800, evaluator: str = "auto") -> Run:
    run = offbeat.simulate(
        AllReduceSGD(),
        of,
        cluster=offbeat.Cluster(workers=workers),
        budget=offbeat.Budget(samples=samples),
        evaluator=evaluator,
        evaluate_every=samples // 2,
    )
    assert run.error is None, run.error
    return run


# Partly frozen models


class Tuned(nn.Module):
    """A body that is frozen and a head that is not."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Conv2d(1, 4, 3)
        self.head = nn.Linear(4, 3)
        self.body.requires_grad_(False)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.head(self.body(inputs).relu().mean((2, 3)))


def test_frozen_parameters_stay_as_they_are():
    run = trained(problem(Tuned, IMAGES), samples=80)
    torch.manual_seed(run.experiment.seed)
    start = Tuned().state_dict()
    assert run.state_dict.keys() == start.keys()
    for name, value in start.items():
        assert torch.equal(run.state_dict[name], value) == name.startswith("body"), name


# Models that change between calls


class Failing(nn.Module):
    """Raises after a few batches."""

    def __init__(self) -> None:
        super().__init__()
        self.layer, self.calls = nn.Conv2d(1, 3, 3), 0

    def forward(self, inputs: Tensor) -> Tensor:
        self.calls += 1
        if self.calls > 3 and self.training:
            raise RuntimeError("out of order")
        return self.layer(inputs).mean((2, 3))


def test_model_error_in_the_pool_evaluator_is_raised_to_the_caller():
    with pytest.raises(RuntimeError, match="out of order"):
        trained(problem(Failing, IMAGES), evaluator="pool")


def test_model_error_in_a_real_run_includes_its_source_location():
    run = offbeat.run(
        AllReduceSGD(),
        problem(Failing, IMAGES),
        cluster=offbeat.Cluster(workers=2),
        budget=offbeat.Budget(samples=800),
    )
    assert run.error is not None
    assert re.search(r"RuntimeError: out of order \(test_own_models\.py:\d+\)", run.error)


ACTIVATION: type[nn.Module] = nn.ReLU
WIDTH = 16


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(8, WIDTH), ACTIVATION(), nn.Linear(WIDTH, 3))


@pytest.mark.slow
def test_vmap_retraces_a_model_whose_code_has_changed(monkeypatch: pytest.MonkeyPatch):
    for name, value in ((None, None), ("ACTIVATION", nn.Tanh), ("WIDTH", 12)):
        if name is not None:
            monkeypatch.setitem(globals(), name, value)
        together = trained(problem(network), evaluator="vmap")
        alone = trained(problem(network), evaluator="serial")
        torch.testing.assert_close(together.vector, alone.vector)


class Hidden(nn.Module):
    """Uses functional dropout instead of a layer."""

    def __init__(self, *, convolutional: bool) -> None:
        super().__init__()
        self.body = nn.Conv2d(1, 4, 3) if convolutional else nn.Linear(8, 4)
        self.head = nn.Linear(4, 3)

    def forward(self, inputs: Tensor) -> Tensor:
        found = self.body(inputs)
        found = found.mean((2, 3)) if found.ndim == 4 else found
        return self.head(F.dropout(found, 0.5, self.training))


@pytest.mark.parametrize("convolutional", [False, True])
def test_functional_dropout_is_reproducible(convolutional: bool):
    make = functools.partial(Hidden, convolutional=convolutional)
    runs = [trained(problem(make, IMAGES if convolutional else INPUTS)) for _ in range(2)]
    assert torch.equal(runs[0].vector, runs[1].vector)
    assert runs[0].resolved["evaluator"] == "serial"


class Branching(nn.Linear):
    """Branches on the values of its output."""

    def forward(self, inputs: Tensor) -> Tensor:
        found = super().forward(inputs)
        return found if found.sum() > 0 else 2 * found


def test_model_that_vmap_cannot_batch_falls_back_to_serial():
    make = functools.partial(Branching, 8, 3)
    run = trained(problem(make))
    assert run.resolved["evaluator"] == "serial"
    assert torch.equal(run.vector, trained(problem(make), evaluator="serial").vector)
    settings = {"cluster": offbeat.Cluster(workers=4), "budget": offbeat.Budget(samples=64)}
    failed = offbeat.simulate(AllReduceSGD(), problem(make), evaluator="vmap", **settings)
    assert str(failed.error).endswith("use --evaluator serial")


def test_modules_reused_by_the_model_factory_are_not_modified():
    """The factory may reuse a backbone, or always return the same model."""
    torch.manual_seed(0)
    backbone = nn.Sequential(nn.Linear(8, 8), nn.Dropout()).requires_grad_(False)
    kept = nn.Sequential(backbone, nn.Linear(8, 3))
    before = copy.deepcopy(kept.state_dict())
    found = [trained(problem(make)) for make in (lambda: kept, lambda: copy.deepcopy(kept))]
    assert torch.equal(found[0].vector, found[1].vector)
    assert not torch.equal(found[0].state_dict["1.weight"], before["1.weight"])
    assert all(torch.equal(kept.state_dict()[name], value) for name, value in before.items())
    assert all(layer.training for layer in kept.modules())
    assert [p.requires_grad for p in kept.parameters()] == [False, False, True, True]


def test_reused_model_that_cannot_be_copied_is_rejected():
    kept = nn.Linear(8, 3)
    kept.lock = threading.Lock()  # pyright: ignore[reportAttributeAccessIssue]
    with pytest.raises(ValueError, match="the model factory reuses modules or parameters"):
        trained(problem(lambda: kept))


def test_copies_of_a_reused_model_share_frozen_parameters():
    backbone = nn.Linear(8, 8).requires_grad_(False)
    of = problem(lambda: nn.Sequential(backbone, nn.Linear(8, 3)))
    models = Models(of, seed=0, device=torch.device("cpu"))
    one, two = models.make(), models.make()
    places = [[p.data_ptr() for p in model.parameters()] for model in (one, two)]
    assert places[0][:2] == places[1][:2] == [p.data_ptr() for p in backbone.parameters()]
    assert not set(places[0][2:]) & set(places[1][2:])


class Named(nn.Module):
    """Has a closure that refers to the module itself."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(8, 3)
        self.function = lambda inputs: self.layer(inputs)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.function(inputs)


def test_closure_over_a_module_works_only_if_the_factory_creates_new_modules():
    run = trained(problem(Named))
    assert run.metrics[-1].loss < 0.9 * run.metrics[0].loss
    kept = Named()
    with pytest.raises(ValueError, match="Supervised: the loss cannot compare the model's output"):
        trained(problem(lambda: kept, targets=INPUTS))
    with pytest.raises(ValueError, match=r"uses a parameter of shape \(3, 8\) from the original"):
        trained(problem(lambda: kept))


# Outputs and targets


def test_accuracy_is_nan_for_a_binary_classifier_with_one_output():
    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        return F.binary_cross_entropy_with_logits(outputs[:, 0], targets.float())

    run = trained(
        problem(functools.partial(nn.Linear, 8, 1), targets=CLASSES.clamp(max=1), loss=loss)
    )
    assert torch.tensor([row.accuracy for row in run.metrics]).isnan().all()


def test_loss_can_ignore_an_out_of_range_class():
    mask = (IMAGES[:, 0] > 0).long()
    mask[:, 0] = 255
    loss = functools.partial(F.cross_entropy, ignore_index=255)
    run = trained(problem(functools.partial(nn.Conv2d, 1, 2, 1), IMAGES, mask, loss))
    assert run.metrics[-1].loss < run.metrics[0].loss
    with pytest.raises(ValueError, match="targets contain class 255 but the model has 2 outputs"):
        trained(problem(functools.partial(nn.Conv2d, 1, 2, 1), IMAGES, mask))


def test_integer_regression_targets_are_not_treated_as_classes():
    counts = (5 * INPUTS[:, 0].abs()).long()

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        return F.gaussian_nll_loss(outputs[:, 0], targets.float(), 1 + outputs[:, 1].exp())

    run = trained(problem(functools.partial(nn.Linear, 8, 2), targets=counts, loss=loss))
    assert run.metrics[-1].loss < run.metrics[0].loss
    assert torch.tensor(run.metrics[-1].accuracy).isnan()


class Pair(nn.Linear):
    def forward(self, inputs: Tensor) -> tuple[Tensor, dict[str, Tensor]]:  # pyright: ignore[reportIncompatibleMethodOverride]
        return super().forward(inputs), {"inputs": inputs}


def test_a_model_may_return_several_tensors():
    def loss(outputs: tuple[Tensor, dict[str, Tensor]], targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs[0], targets) + 0 * outputs[1]["inputs"].sum()

    run = trained(problem(functools.partial(Pair, 8, 3), loss=loss))
    assert run.metrics[-1].loss < run.metrics[0].loss


def test_non_tensor_or_empty_data_is_rejected():
    with pytest.raises(ValueError, match="inputs of a split must be tensors, got list; convert"):
        Split([[1.0]], torch.ones(1))  # pyright: ignore[reportArgumentType]
    nothing = dataclasses.replace(
        problem(functools.partial(nn.Linear, 8, 3)), test=Split(INPUTS[:0], CLASSES[:0])
    )
    with pytest.raises(ValueError, match="Supervised: the test split is empty"):
        trained(nothing)


# Parameters and buffers


class Typed(nn.Linear):
    """Casts its inputs to the dtype of its own parameters."""

    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(inputs.to(next(self.parameters()).dtype))


def test_frozen_layer_can_read_its_parameters_in_the_forward_pass():
    trained(problem(lambda: nn.Sequential(Typed(8, 8).requires_grad_(False), nn.Linear(8, 3))))


class Masked(nn.Linear):
    """Creates its mask on the first minibatch."""

    def __init__(self, *, declared: bool) -> None:
        super().__init__(8, 3)
        if declared:
            self.register_buffer("mask", None)

    def forward(self, inputs: Tensor) -> Tensor:
        if getattr(self, "mask", None) is None:
            self.register_buffer("mask", torch.arange(8) < 6, persistent=False)
        return super().forward(inputs * self.mask)


@pytest.mark.parametrize("evaluator", ["serial", "vmap", "pool"])
@pytest.mark.parametrize("declared", [False, True])
def test_model_may_create_a_buffer_in_its_first_forward_pass(evaluator: str, declared: bool):
    run = trained(problem(functools.partial(Masked, declared=declared)), evaluator=evaluator)
    assert run.metrics[-1].loss < run.metrics[0].loss


class Trailing(nn.Linear):
    """Keeps a running average of its weight or of its inputs."""

    def __init__(self, what: str) -> None:
        super().__init__(8, 3)
        self.what = what
        self.register_buffer("mean", None)
        self.target = nn.Parameter(self.weight.detach().clone(), requires_grad=False)

    def forward(self, inputs: Tensor) -> Tensor:
        if self.what == "nothing":  # This keeps no history.
            self.target.data.copy_(self.weight.data)
        elif self.training and self.what == "target":
            self.target.data.lerp_(self.weight.data, 0.001)
        elif self.training and self.what == "mean":
            mean = inputs.mean(0)
            self.mean = mean if self.mean is None else 0.9 * self.mean + 0.1 * mean
        return super().forward(inputs if self.mean is None else inputs - self.mean)


@pytest.mark.parametrize("what", ["target", "mean"])
def test_buffer_or_frozen_parameter_that_changes_in_training_is_rejected(what: str):
    trained(problem(functools.partial(Trailing, "nothing")))
    with pytest.raises(ValueError, match=f"Supervised: {what} changes during training"):
        trained(problem(functools.partial(Trailing, what)))


class Unready(nn.Linear):
    """Creates its mask only in training mode."""

    mask: Tensor | None = None

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training and self.mask is None:
            self.mask = torch.arange(8) < 6
        return super().forward(inputs * self.mask)  # pyright: ignore[reportOperatorIssue]


def test_model_that_fails_in_eval_mode_before_training_is_rejected():
    with pytest.raises(ValueError, match=r"cannot take inputs of shape \(10, 8\) in eval mode"):
        trained(problem(functools.partial(Unready, 8, 3)))


def test_the_error_for_inputs_that_are_bytes_names_standardize():
    data = torch.utils.data.TensorDataset(torch.ones(20, 8).byte(), torch.zeros(20).long())
    pixels = Supervised(
        model_factory=functools.partial(nn.Linear, 8, 3),
        train=data,
        test=data,
        loss_function=F.cross_entropy,
        batch_size=4,
    )
    with pytest.raises(ValueError, match=r"begin the model with offbeat\.models\.Standardize"):
        trained(pixels)


def hardest(outputs: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(outputs, targets, reduction="none").topk(8).values.mean()


def test_loss_that_needs_a_whole_minibatch_passes_the_model_checks():
    trained(problem(functools.partial(nn.Linear, 8, 3), loss=hardest))


def test_loss_that_is_not_a_tensor_is_rejected():
    def loss(outputs: Tensor, targets: Tensor) -> float:
        return F.cross_entropy(outputs, targets).item()

    with pytest.raises(ValueError, match="Supervised: the loss is a float; it must be a tensor"):
        trained(problem(functools.partial(nn.Linear, 8, 3), loss=loss))  # pyright: ignore[reportArgumentType]


class Buffered(nn.Linear):
    def __init__(self, constant: Tensor) -> None:
        super().__init__(8, 3)
        self.register_buffer("constant", constant)


@pytest.mark.parametrize("constant", [torch.tensor(float("nan")), torch.eye(3).to_sparse()])
def test_nan_and_sparse_buffers_are_accepted(constant: Tensor):
    trained(problem(functools.partial(Buffered, constant)))


def tied_by_memory() -> nn.Module:
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
    model[1].weight.data = model[0].weight.data
    return model


def mixed() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 3).double())


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (functools.partial(nn.LazyLinear, 3), "weight is uninitialized: run a forward pass"),
        (mixed, "parameters differ in dtype: 0.weight has torch.float32, 1.weight has torch.float"),
        (tied_by_memory, "parameters 0.weight and 1.weight are distinct but share memory; assign"),
        (lambda: nn.Linear(8, 3).requires_grad_(False), "the model has no parameter that requires"),
    ],
)
def test_parameters_that_cannot_be_trained_are_named(make: Callable[[], nn.Module], said: str):
    with pytest.raises(ValueError, match=f"^Supervised: {re.escape(said)}"):
        trained(problem(make))


def test_mixed_dtypes_name_both_remedies():
    with pytest.raises(ValueError, match=r"model\.float\(\) .*autocast_adapter_dtype=False"):
        trained(problem(mixed))


class Größe(nn.Linear):
    """Has a non-ASCII name."""


def test_real_run_accepts_a_model_class_with_a_non_ascii_name():
    made = problem(functools.partial(Größe, 8, 3))
    run = offbeat.run(AllReduceSGD(), made, budget=offbeat.Budget(samples=40))
    assert run.error is None


def test_complex_weights_are_refused_with_their_real_form():
    data = Split(torch.ones(8, 2), torch.ones(8, 1))
    problem = Supervised(
        model_factory=lambda: nn.Linear(2, 1, dtype=torch.cfloat),
        train=data,
        test=data,
        loss_function=F.mse_loss,
        batch_size=2,
    )
    with pytest.raises(ValueError, match=r"weight is complex; store torch\.view_as_real"):
        offbeat.simulate(offbeat.methods.SGD(), problem, cluster=offbeat.Cluster(workers=1))
