"""Recognize torchvision's own datasets and transforms, of its versions 1 and 2."""

from __future__ import annotations

import sys
from typing import Any

import numpy as np
from torch import Tensor, nn

from offbeat.problems.wrappers import Unwrapped
from offbeat.util.torch_private import has_global_module_hooks, has_module_hooks

CONVERSIONS = ("ToTensor", "PILToTensor", "ToImage", "ToPureTensor", "ToDtype", "ConvertImageDtype")
POINTWISE = (*CONVERSIONS, "Normalize")
"""The transforms that change each value on its own."""
MOVING = ("Pad", "RandomCrop", "CenterCrop", "RandomHorizontalFlip", "RandomVerticalFlip")
RESAMPLING = ("Resize", "RandomResizedCrop", "RandomRotation")
_PILLOW_FILTERS = {0: "nearest", 2: "bilinear", 3: "bicubic"}
_PACKAGES = ("torchvision.transforms", "torchvision.transforms.v2")
_MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))


class NotStock(Exception):
    """Its message says why a dataset is read sample by sample."""


def steps_of(inner: Unwrapped) -> list[Any]:
    """Return a dataset's transforms in order, or raise `NotStock` if it runs any other code."""
    dataset = inner.dataset
    if not _reads_like_torchvision(dataset):
        raise NotStock("it does not read its samples as torchvision's CIFAR10 or MNIST does")
    if dataset.target_transform is not None:
        raise NotStock("it has a target_transform")
    steps: list[Any] = []
    pending = list(reversed(inner.transforms))
    if dataset.transform is not None:
        pending.append(dataset.transform)
    while pending:
        step = pending.pop()
        name = name_of(step)
        if name not in ("Compose", *POINTWISE, *MOVING, *RESAMPLING):
            raise NotStock(f"it has the transform {getattr(step, '__name__', type(step).__name__)}")
        if _has_added_code(step):
            raise NotStock(f"its transform {name} has a hook")
        if name == "Compose":
            pending += reversed(step.transforms)
        else:
            steps.append(step)
    return steps


def _reads_like_torchvision(dataset: object) -> bool:
    kind = type(dataset)
    method = getattr(kind, "__getitem__", None)
    # `functools.wraps` copies a function's names, but not those of its code and its globals.
    name = getattr(getattr(method, "__code__", None), "co_qualname", None)
    module = getattr(method, "__globals__", {}).get("__name__", "")
    return (
        name in ("CIFAR10.__getitem__", "MNIST.__getitem__")
        and module.startswith("torchvision.datasets.")
        and {"data", "targets", "transform", "target_transform"} <= vars(dataset).keys()
        and not hasattr(dataset, "__getitems__")
        and not any(hasattr(kind, attribute) for attribute in ("data", "targets", "transform"))
    )


def _has_added_code(step: object) -> bool:
    if not isinstance(step, nn.Module):
        return False
    return has_module_hooks(step) or has_global_module_hooks() or "forward" in vars(step)


def name_of(step: object) -> str | None:
    """Return the name of a transform's class, if that is exactly one of torchvision's."""
    name = type(step).__name__
    for package in _PACKAGES:
        if getattr(sys.modules.get(package), name, None) is type(step):
            return name
    return None


def is_version_2(step: object) -> bool:
    return ".v2." in type(step).__module__


def interpolation_of(step: Any) -> str:
    """Return the name of a transform's interpolation, which may be an enum, a name or a number."""
    value: Any = getattr(step.interpolation, "value", step.interpolation)
    return _PILLOW_FILTERS.get(value) or str(value)


def settings_of(step: object) -> object:
    """Return what determines a transform's result, unaffected by later changes in place."""
    attributes = vars(step)
    names = attributes.keys() - _MODULE_ATTRIBUTES
    return type(step), {name: _frozen(attributes[name]) for name in names}


def _frozen(value: Any) -> object:
    if isinstance(value, list | tuple):
        return [_frozen(item) for item in value]
    if isinstance(value, dict):
        return {key: _frozen(item) for key, item in value.items()}
    return value.tolist() if isinstance(value, Tensor | np.ndarray) else value
