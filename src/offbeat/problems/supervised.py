"""A problem made from your own model and data."""

import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from numbers import Real
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from offbeat.problems.batch import Batch, output_named
from offbeat.problems.classification import accuracy, first_invalid_class
from offbeat.problems.datasets import Collate, as_samples
from offbeat.problems.evaluation import as_number, device_of
from offbeat.problems.holdout import are_class_indices, check_fraction, hold_out_indices
from offbeat.problems.means import LossObserver
from offbeat.problems.partition import group_numbers
from offbeat.problems.problem import Accumulator, Data, Problem
from offbeat.problems.samples import Samples
from offbeat.util.fields import OMIT_DEFAULT

Source = Samples | Dataset[Any] | Sequence[Any]


@dataclass(frozen=True, kw_only=True)
class Supervised(Problem):
    """Trains any module on a `Dataset`, an `IterableDataset` or a `Split` of tensors.

    Batches may be tuples that end with the target, or dicts; see `call_model`. Accuracy is reported
    if the targets are class indices (N,) and the output, or its `logits`, is (N, classes).

    Args:
        model_factory: returns a new module, initialized from torch's global generator.
        train: the training data.
        test: the test data.
        loss_function: maps (outputs, targets) to the mean loss, such as `F.cross_entropy`. By
            default the model returns its own loss: as a scalar, as `loss`, or within a tuple.
        batch_size: batch size per worker.
        validation: the validation data, or the fraction of `train` to hold out for it.
        collate_fn: merges a list of samples from a dataset into a batch, as in `DataLoader`.
        num_workers: processes that prefetch training batches from a dataset. Default: none.
        augment: maps the (inputs, targets) of each training batch to new ones.
        metrics: additional metrics by name. Each is a function from (outputs, targets) to the
            batch mean, or an object with `update(outputs, targets)` and `compute()`.
        groups: a number or string for each sample of `train`, such as its user; see `ByGroup`.

    Raises:
        ValueError: if an argument is out of range or has an unsupported type.
    """

    model_factory: Callable[[], nn.Module]
    train: Source
    test: Source
    loss_function: Callable[[Any, Any], Tensor] | None = None
    batch_size: int
    validation: float | Source = 0.1
    collate_fn: Collate | None = field(default=None, metadata=OMIT_DEFAULT)
    num_workers: int | None = field(default=None, metadata=OMIT_DEFAULT)
    augment: Callable[[Any, Any], Batch] | None = field(default=None, metadata=OMIT_DEFAULT)
    metrics: Mapping[str, Any] | None = field(default=None, hash=False, metadata=OMIT_DEFAULT)
    groups: Tensor | Sequence[Any] | None = field(default=None, metadata=OMIT_DEFAULT)

    def __post_init__(self) -> None:
        super().__post_init__()
        if isinstance(self.model_factory, nn.Module):
            raise ValueError(
                "model_factory is a model; pass a function that creates one, "
                f"such as `lambda: {type(self.model_factory).__name__}(...)`"
            )
        if isinstance(self.loss_function, type):
            name = self.loss_function.__name__
            raise ValueError(f"loss_function is the class {name}; pass an instance, as in {name}()")
        # Replace each dataset with its `Samples` wrapper, although the dataclass is frozen.
        for name in ("train", "validation", "test"):
            source = getattr(self, name)
            if name == "validation" and isinstance(source, Real):
                check_fraction(float(source))
            else:
                wrapped = as_samples(name, source, self.collate_fn, self.num_workers)
                object.__setattr__(self, name, wrapped)
        if self.groups is not None:
            object.__setattr__(self, "groups", group_numbers(self.groups, len(vars(self)["train"])))
        for name, metric in (self.metrics or {}).items():
            if not (callable(metric) or _is_accumulator(metric)):
                raise ValueError(
                    f"metric {name!r} must be a function or have update() and compute(), "
                    f"got {type(metric).__name__}"
                )

    def model(self) -> nn.Module:
        return self.model_factory()

    def data(self) -> Data:
        sources: list[Any] = [self.train, self.test, self.validation]
        data = _make_splits(*sources)
        if isinstance(groups := self.groups, Tensor):  # Omit the groups of held-out samples.
            data = replace(data, groups=groups if data.indices is None else groups[data.indices])
        return data if self.augment is None else replace(data, augment=self.augment)

    def loss(self, outputs: Any, targets: Any) -> Tensor:
        if self.loss_function is not None:
            return _on_device_of(outputs, self.loss_function)(outputs, targets)
        unnamed = outputs if isinstance(outputs, tuple | list) else [outputs]
        for candidate in (output_named(outputs, "loss"), *unnamed):
            if isinstance(candidate, Tensor) and candidate.ndim == 0:
                return candidate
        raise ValueError(
            "the model returned no scalar loss; pass loss_function, or add labels to its inputs"
        )

    @torch.no_grad()
    def evaluate(self, outputs: Any, targets: Any) -> dict[str, float]:
        with LossObserver() as observer:
            try:
                means = super().evaluate(outputs, targets)
            except RuntimeError as error:
                if "does not require grad" not in str(error):
                    raise
                raise ValueError(
                    "loss_function differentiates the outputs, which have no graph in evaluation; "
                    "call torch.autograd.grad in the model's forward and return the derivative"
                ) from error
        logits = outputs if isinstance(outputs, Tensor) else output_named(outputs, "logits")
        classes = observer.mask_ignored(targets)
        if _has_classes(logits, classes):
            means["accuracy"] = accuracy(logits, classes)
        for name, metric in (self.metrics or {}).items():
            if not _is_accumulator(metric):
                means[name] = as_number(name, metric(outputs, targets))
        return means

    def accumulators(self) -> Mapping[str, Accumulator]:
        metrics = (self.metrics or {}).items()
        copies = {name: copy.deepcopy(m) for name, m in metrics if _is_accumulator(m)}
        for metric in copies.values():
            if hasattr(metric, "reset"):
                metric.reset()
        return copies


def _on_device_of(outputs: Any, function: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Return `function`, or a moved copy if it is a module with tensors on another device."""
    if not isinstance(function, nn.Module):
        return function
    tensors = [*function.buffers(), *function.parameters()]
    if not tensors:
        return function
    device = device_of(outputs) or tensors[0].device
    if tensors[0].device == device:
        return function
    return _copy_to_device(function, device, *((id(tensor), tensor._version) for tensor in tensors))


@lru_cache(maxsize=4)
def _copy_to_device(module: nn.Module, device: torch.device, *versions: object) -> nn.Module:
    """Copy `module` to `device`. `versions` invalidates the cache when its tensors change."""
    return copy.deepcopy(module).to(device)


def _is_accumulator(metric: object) -> bool:
    return hasattr(metric, "update") and hasattr(metric, "compute")


def _has_classes(logits: object, targets: object) -> bool:
    """Return whether accuracy applies: `logits` is (N, classes), and `targets` index into it."""
    if not (
        isinstance(logits, Tensor) and isinstance(targets, Tensor) and are_class_indices(targets)
    ):
        return False
    return logits.ndim == 2 and logits.shape[1] > 1 and first_invalid_class(logits, targets) is None


# The cache is small because it keeps the user's tensors alive.
@lru_cache(maxsize=2)
def _make_splits(train: Samples, test: Samples, validation: float | Samples) -> Data:
    """Return the three splits. If `validation` is a fraction, hold it out from `train`."""
    if isinstance(validation, Samples):
        return Data(train, validation, test)
    kept, held = hold_out_indices(train, validation)
    return Data(train.take(kept), train.take(held), test, indices=kept)
