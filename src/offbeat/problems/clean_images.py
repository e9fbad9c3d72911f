"""Read the images that are held out of `train` without its random transforms."""

from __future__ import annotations

import copy
import sys
from contextlib import suppress
from typing import Any

import torch

from offbeat.problems.batch import are_identical, leaves
from offbeat.problems.datasets import (
    DatasetSplit,
    _inside_subsets,
    is_lazy_dataset,
    private_copy,
)
from offbeat.problems.samples import Samples
from offbeat.problems.seeding import GlobalRandomState
from offbeat.util.random_state import comparable_random_state

CHECKED_SAMPLES = 8
"""The number of samples that are read twice, in case a transform has its own generator."""
_TRANSFORMS = ("transform", "transforms")
"""Datasets for detection and segmentation apply the second to both the image and its target."""


def with_test_transform(train: Samples, test: Samples) -> Samples | None:
    """Return a shallow copy of `train` with the transform of `test`, or None if that cannot help.

    Both must be torchvision datasets of one class, or subsets of such, and `train` must be random.
    """
    if not (is_lazy_dataset(train) and is_lazy_dataset(test)):
        return None
    train_images = _inside_subsets(train.dataset)
    test_images = _inside_subsets(test.dataset)
    vision = sys.modules.get("torchvision.datasets.vision")  # Importing it would take seconds.
    is_torchvision = vision is not None and isinstance(train_images, vision.VisionDataset)
    if not is_torchvision or type(train_images) is not type(test_images):
        return None
    own = _transforms_of(train_images)
    wanted = _transforms_of(test_images)
    with suppress(Exception):  # The user's code may raise anything, which a run then reports.
        is_same = repr(own) == repr(wanted) and _is_random(train, wanted)
        if not is_same and _is_random(train, own):
            return _with_transforms(train, wanted)
    return None


def _transforms_of(images: Any) -> dict[str, Any]:
    return {name: value for name, value in vars(images).items() if name in _TRANSFORMS}


def _with_transforms(split: DatasetSplit, transforms: dict[str, Any]) -> DatasetSplit:
    changed = private_copy(split)
    images = _inside_subsets(changed.dataset)
    if images is _inside_subsets(split.dataset):
        raise TypeError(f"{type(images).__name__} cannot be copied")
    vars(images).update(transforms)
    return changed


def _is_random(split: DatasetSplit, transforms: dict[str, Any]) -> bool:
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
