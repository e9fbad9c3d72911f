"""The user's own wrappers are read in batches only if they do no more than select and transform."""

import random
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch.utils.data import Subset, random_split
from torchvision import transforms as T

from offbeat.problems import DataError, DatasetSplit
from tests.support.stock_images import (
    FIXED,
    ROWS,
    Partition,
    WithTransform,
    assert_same_batch,
    stock_dataset,
    usual,
)

pytestmark = pytest.mark.slow

ORDER = np.random.default_rng(0).permutation(64)
READS = []


def wrapper(read, **attributes):
    """Return a dataset with this `__getitem__`. Attributes that are descriptors go to its class."""
    members = {name: value for name, value in attributes.items() if hasattr(value, "__get__")}
    dataset = type("Own", (), {"__getitem__": read, "__len__": lambda _: 64} | members)()
    defaults = {"images": stock_dataset(usual()), "order": ORDER, "flip": T.RandomVerticalFlip()}
    vars(dataset).update(defaults | {k: v for k, v in attributes.items() if k not in members})
    return dataset


@dataclass
class Optional:
    images: object
    transform: object = None
    target_transform: object = None
    mode: str = "train"

    def __len__(self):
        return len(self.images)

    def __getitem__(self, index):
        sample = self.images[index]
        image, label = sample[0], sample[1]
        if self.transform is not None and self.mode == "train":
            image = self.transform(image)
        if self.target_transform:
            label = self.target_transform(label)
        return image, int(label)


@pytest.mark.parametrize(
    "dataset",
    [
        Partition(stock_dataset(usual()), ORDER.tolist()),
        Partition(stock_dataset(usual()), ORDER.astype(np.int8) - 64),
        Partition(stock_dataset(usual()), list(torch.tensor(ORDER).int())),
        Partition(Partition(stock_dataset(usual()), range(63, -1, -1)), torch.tensor(ORDER)),
        WithTransform(stock_dataset(usual())),
        WithTransform(random_split(stock_dataset(None, count=80), [64, 16])[0], usual()),
        Subset(WithTransform(Optional(stock_dataset(T.Pad(1)), T.Resize(9)), usual()), ORDER),
        Optional(stock_dataset(FIXED), T.RandomVerticalFlip(1), mode="test"),
        wrapper(lambda self, i: self.images[int(self.order[i].item())]),
        wrapper(lambda self, i: self.images[(self.start + i) % len(self.images)], start=9),
    ],
)
def test_a_wrapper_is_read_in_batches(dataset):
    split = DatasetSplit(dataset).to("cpu")
    assert_same_batch(split, dataset)
    assert split.obstacle_to_batching() is None


def counts(self, index):
    self.reads += 1
    return self.images[index]


def remembers_globally(self, index):
    global LATEST
    LATEST = index
    return self.images[index]


def caches(self, index):
    self.cache[0] = index
    return self.images[index]


def imports(self, index):
    import random

    return self.images[random.randrange(64)]


def hides_errors(self, index):
    try:
        index = 0 if index > 9 else index
    except:  # noqa: E722
        return self.images[index]
    return self.images[index]


def discards_a_draw(self, index):
    image, label = self.images[index]
    self.flip(image)
    return image, label


def poisons(self, index):
    image, label = self.images[index]
    return (self.flip(image) if label == 1 else image), label


def relabels(self, index):
    image, label = self.images[index]
    return image, self.order[label]


@pytest.mark.parametrize(
    "dataset",
    [
        wrapper(counts, reads=0),
        wrapper(remembers_globally),
        wrapper(caches, cache=[0]),
        wrapper(imports),
        wrapper(hides_errors),
        wrapper(discards_a_draw),
        wrapper(poisons),
        wrapper(relabels),
        wrapper(lambda self, i: READS.append(i) or self.images[i]),
        wrapper(lambda self, i: self.images[random.choice([i, 0])]),
        wrapper(lambda self, i: self.images[0 if i == 17 else i]),
        wrapper(lambda self, i: self.images[i or 1]),
        wrapper(lambda self, i: self.images[0 if f"{i}" == "17" else i]),
        wrapper(lambda self, i: self.images[0]),
        wrapper(lambda self, i: (self.images[i][0], self.images[i][1])),
        wrapper(lambda self, i: (self.images[i][0], i)),
        wrapper(lambda self, i: self.images[int(self.order[i])], order=ORDER / 2),
        wrapper(lambda self, i: self.images[self.row(i)], row=lambda self, i: i // 2),
        wrapper(lambda self, i: self.images[i + self.one], one=property(lambda self: -1)),
        Optional(stock_dataset(usual()), target_transform=lambda label: label % 2),
        WithTransform(stock_dataset(usual()), lambda image: -image),
    ],
)
def test_a_dataset_that_does_more_is_read_sample_by_sample(dataset):
    split = DatasetSplit(dataset).to("cpu")
    assert_same_batch(split, dataset)
    assert split.obstacle_to_batching() is not None


def test_looking_at_a_dataset_changes_nothing():
    for dataset in wrapper(counts, reads=0), wrapper(caches, cache=[-1]):
        assert DatasetSplit(dataset).to("cpu").gather(ROWS, seed=0) is None
        assert vars(dataset).get("reads", 0) == 0
        assert vars(dataset).get("cache", [-1]) == [-1]


def test_edits_of_a_wrapper_take_effect_at_once():
    partition = Partition(stock_dataset(None), ORDER.tolist())
    dataset = Optional(WithTransform(partition, usual()))
    split = DatasetSplit(dataset).to("cpu")
    for edit in [
        lambda: None,
        partition.rows.reverse,
        lambda: setattr(partition, "rows", ORDER // 2),
        lambda: setattr(dataset.images, "transform", FIXED),
        lambda: setattr(dataset, "transform", T.RandomVerticalFlip()),
        lambda: setattr(dataset, "mode", "test"),
    ]:
        edit()
        assert_same_batch(split, dataset)
    assert split.obstacle_to_batching() is None
    partition.rows[5] = 64
    with pytest.raises(DataError, match="sample 5 of Optional"):
        split.batch(ROWS)
