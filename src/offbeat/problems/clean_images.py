"""Read the images that are held out of `train` without its random transforms."""

from __future__ import annotations

import copy
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch.utils.data import Dataset

from offbeat.problems.batch import are_identical, leaves
from offbeat.problems.datasets import DatasetSplit, is_lazy_dataset, private_copy
from offbeat.problems.samples import Samples
from offbeat.problems.seeding import GlobalRandomState
from offbeat.problems.wrappers import Unwrapped, is_torchvision, layer_of, unwrap
from offbeat.util.random_state import comparable_random_state

CHECKED_SAMPLES = 8
"""The number of samples that are read twice, in case a transform has its own generator."""
_TRANSFORMS = ("transform", "transforms")
"""Datasets for detection and segmentation apply the second to both the image and its target."""


class _Transforms(NamedTuple):
    """The attributes of a torchvision dataset that hold transforms, and those of its wrappers."""

    attributes: dict[str, Any]
    of_wrappers: tuple[Any, ...]


class _Transformed(Dataset[Any]):
    def __init__(self, dataset: Any, transform: Any) -> None:
        self.dataset = dataset
        self.transform = transform

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, index: int) -> tuple[Any, Any]:
        image, label = self.dataset[index]
        return self.transform(image), label


def with_test_transform(train: Samples, test: Samples) -> Samples | None:
    """Return a shallow copy of `train` with the transform of `test`, or None if that cannot help.

    Both must be torchvision datasets of one class, or subsets or wrappers of such, and `train` must
    be random.
    """
    if not (is_lazy_dataset(train) and is_lazy_dataset(test)):
        return None
    train_images = unwrap(train.dataset)
    test_images = unwrap(test.dataset)
    is_one_class = type(train_images.dataset) is type(test_images.dataset)
    if not (is_one_class and is_torchvision(train_images.dataset)):
        return None
    own = _transforms_of(train_images)
    wanted = _transforms_of(test_images)
    with suppress(Exception):  # The user's code may raise anything, which a run then reports.
        is_same = repr(own) == repr(wanted) and _is_random(train, wanted)
        if not is_same and _is_random(train, own):
            return _with_transforms(train, wanted)
    return None


def _transforms_of(images: Unwrapped) -> _Transforms:
    attributes = {name: each for name, each in vars(images.dataset).items() if name in _TRANSFORMS}
    return _Transforms(attributes, images.transforms)


def _with_transforms(split: DatasetSplit, transforms: _Transforms) -> DatasetSplit:
    dataset = _copy_with(split.dataset, transforms.attributes)
    for transform in transforms.of_wrappers:
        dataset = _Transformed(dataset, transform)
    return split._with(dataset=dataset)


def _copy_with(dataset: Any, attributes: dict[str, Any]) -> Any:
    """Copy a torchvision dataset with these attributes, and its wrappers without transforms."""
    from torchvision.transforms import Compose

    changed = private_copy(dataset)
    if changed is dataset:
        raise TypeError(f"{type(dataset).__name__} cannot be copied")
    layer = layer_of(dataset)
    if layer is None:
        vars(changed).update(attributes)
    else:
        vars(changed).update(dict.fromkeys(layer.transforms, Compose([])))
        vars(changed)[layer.inner] = _copy_with(getattr(dataset, layer.inner), attributes)
    return changed


def _is_random(split: DatasetSplit, transforms: _Transforms) -> bool:
    """Return whether reading with these transforms draws a number, or gives varying samples."""
    # Copy the transforms, so that the check does not advance a generator of theirs.
    few = _with_transforms(split, copy.deepcopy(transforms)).sample(CHECKED_SAMPLES)
    indices = torch.arange(len(few))
    with GlobalRandomState(0).active():
        state = comparable_random_state()
        first = leaves(few._read(indices))
        if comparable_random_state() != state:
            return True
        pairs = zip(first, leaves(few._read(indices)), strict=True)
    return not all(are_identical(*pair) for pair in pairs if torch.is_tensor(pair[0]))
