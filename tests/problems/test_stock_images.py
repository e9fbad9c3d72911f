"""A stock torchvision dataset gives, in batches, bitwise the samples that it gives one by one."""

import random
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import Subset
from torchvision import datasets, transforms
from torchvision.transforms import v2

import offbeat
from offbeat.methods import LocalSGD
from offbeat.problems import DataError, DatasetSplit, Supervised
from offbeat.util.notices import say_once
from tests.support.stock_images import (
    FIXED,
    ROWS,
    OneByOne,
    assert_same_batch,
    resampled_dataset,
    stock_dataset,
    usual,
)

pytestmark = pytest.mark.slow

T = transforms


def random_chain(draw):
    """Return up to four geometric transforms, with the conversions at random places."""
    package, size, steps = draw.choice([T, v2]), 8, []
    for _ in range(draw.randrange(5)):
        mode = draw.choice(["constant", "constant", "edge", "reflect", "symmetric"])
        padding = {"padding_mode": mode, "fill": draw.choice([0, 1, 128])}
        sides = draw.choice([1, (1, 2), (1, 0, 2, 1)])
        kind = draw.choice(["pad", "crop", "padded crop", "center", "flip"])
        size -= kind in ("crop", "center")
        steps.append(
            {
                "pad": package.Pad(sides, **padding),
                "crop": package.RandomCrop((size, size)),
                "padded crop": package.RandomCrop(size, sides, **padding),
                "center": package.CenterCrop(size),
                "flip": package.RandomHorizontalFlip(draw.choice([0.5, 0.2, 1.0])),
            }[kind]
        )
    conversions = {
        T: [[T.ToTensor()], [T.PILToTensor(), T.ConvertImageDtype(torch.float32)]],
        v2: [[v2.ToImage(), v2.ToDtype(torch.float32, scale=True)]],
    }
    pointwise = [*draw.choice(conversions[package]), package.Normalize([0.4], [0.3])]
    places = sorted(draw.randrange(len(steps) + 1) for _ in pointwise)
    for place, step in zip(reversed(places), reversed(pointwise), strict=True):
        steps.insert(place, step)
    return package.Compose(steps)


@pytest.mark.parametrize("seed", range(60))
def test_transforms_in_any_order(seed):
    draw = random.Random(seed)
    kind = draw.choice([datasets.CIFAR10, datasets.CIFAR100, datasets.FashionMNIST])
    dataset = stock_dataset(random_chain(draw), kind)
    if draw.random() < 0.3:
        dataset = Subset(dataset, np.arange(64)[::-1])
    split = DatasetSplit(dataset).to("cpu")
    batch = assert_same_batch(split, dataset)
    assert split.obstacle_to_batching() is None
    gather = split.gather(ROWS, seed=3)
    torch.testing.assert_close(gather.function(gather.choice), batch, rtol=0, atol=0)


@pytest.mark.parametrize("seed", range(60))
def test_resizing_and_rotating_in_any_order(seed):
    dataset = resampled_dataset(seed)
    split = DatasetSplit(dataset).to("cpu")
    assert_same_batch(split, dataset, torch.arange(seed % 3 * 15 + 1))
    assert split.obstacle_to_batching() is None


@pytest.mark.parametrize("conversion", [[], [v2.PILToTensor()]])
@pytest.mark.parametrize("interpolation", ["bilinear", "bicubic"])
def test_boxes_of_all_shapes_are_resized_in_the_library_s_order_of_axes(conversion, interpolation):
    crop = v2.RandomResizedCrop((5, 7), (0.01, 1), (0.1, 10), T.InterpolationMode(interpolation))
    dataset = stock_dataset(v2.Compose([*conversion, crop, v2.PILToTensor()]), size=12)
    split = DatasetSplit(dataset).to("cpu")
    assert_same_batch(split, dataset, torch.arange(64).repeat(8))
    assert split.obstacle_to_batching() is None


class Poisoned(datasets.CIFAR10):
    def __getitem__(self, index):
        image, label = super().__getitem__(index)
        return -image if index == 17 else image, label


class RandomHorizontalFlip(T.RandomHorizontalFlip):
    def forward(self, image):
        return image


def edited(**attributes):
    dataset = stock_dataset(usual())
    vars(dataset).update(attributes)
    return dataset


def transformed(*steps):
    return stock_dataset(T.Compose(steps))


def hooked():
    flip = T.RandomHorizontalFlip()
    flip.register_forward_hook(lambda *arguments: arguments[2].rotate(90))
    return stock_dataset(T.Compose([flip, FIXED]))


@pytest.mark.parametrize(
    ("dataset", "reason"),
    [
        (stock_dataset(usual(), Poisoned), "does not read its samples as"),
        (OneByOne(stock_dataset(usual())), "does not read its samples as"),
        (edited(transform=T.Compose([RandomHorizontalFlip(), FIXED])), "RandomHorizontalFlip"),
        (edited(transform=T.Compose([FIXED, lambda image: -image])), "<lambda>"),
        (transformed(T.ColorJitter(0.1), FIXED), "ColorJitter"),
        (transformed(FIXED, T.RandomRotation(9)), "RandomRotation comes after the conversion"),
        (transformed(T.RandomRotation(9, center=(1, 1)), FIXED), "a center"),
        (transformed(T.RandomRotation(9, T.InterpolationMode.BILINEAR), FIXED), "interpolation"),
        (transformed(FIXED, v2.Resize(9)), "Resize comes after the conversion"),
        (transformed(T.PILToTensor(), T.Resize(9)), "Resize comes after the conversion"),
        (transformed(v2.PILToTensor(), v2.Resize(5, antialias=False)), "after the conversion"),
        (transformed(T.Resize(9, T.InterpolationMode.LANCZOS), FIXED), "neither bilinear"),
        (transformed(T.Resize(100), FIXED), "such large images"),
        (edited(transform=T.Compose([T.CenterCrop(10), FIXED])), "more than the image"),
        (edited(target_transform=lambda label: label % 2), "target_transform"),
        (edited(targets=[0.5] * 64), "targets are not"),
        (hooked(), "has a hook"),
    ],
)
def test_anything_else_is_read_sample_by_sample(dataset, reason):
    split = DatasetSplit(dataset).to("cpu")
    assert_same_batch(split, dataset)
    assert reason in split.obstacle_to_batching()


def test_a_release_that_draws_in_another_way_is_noticed(monkeypatch):
    monkeypatch.setattr(T.RandomCrop, "get_params", staticmethod(lambda _, size: (0, 0, *size)))
    dataset = stock_dataset(usual())
    split = DatasetSplit(dataset).to("cpu")
    assert_same_batch(split, dataset)
    assert "samples differ" in split.obstacle_to_batching()


def test_edits_take_effect_at_once():
    dataset = stock_dataset(usual())
    split = DatasetSplit(dataset).to("cpu")
    for edit in [
        lambda: None,
        lambda: setattr(dataset.transform.transforms[1], "p", 0.0),
        lambda: dataset.transform.transforms.pop(0),
        lambda: dataset.targets.__setitem__(5, 7),
        lambda: setattr(dataset, "targets", np.roll(dataset.targets, 1)),
        lambda: dataset.data[:, :2].fill(255),
        lambda: setattr(dataset, "data", dataset.data[::-1].copy()),
    ]:
        edit()
        assert_same_batch(split, dataset)
    assert split.obstacle_to_batching() is None
    with pytest.raises(DataError, match="sample 64"):
        split.batch(torch.tensor([0, 64]))


def problem_of(train, test):
    def model():
        return nn.Sequential(nn.Conv2d(3, 2, 3), nn.BatchNorm2d(2), nn.Flatten(), nn.Linear(72, 3))

    fields = {"loss_function": F.cross_entropy, "batch_size": 4, "num_workers": 1}
    return Supervised(model_factory=model, train=train, test=test, **fields)


SETTINGS = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(epochs=1)}
simulate = partial(offbeat.simulate, LocalSGD(local_steps=2), evaluate_every=32, **SETTINGS)


def test_a_run_is_bitwise_that_of_reading_one_by_one_and_records_how_it_read(tmp_path):
    train, test = stock_dataset(usual()), stock_dataset(FIXED)
    run = simulate(problem_of(train, test), directory=tmp_path)
    expected = simulate(problem_of(OneByOne(train), OneByOne(test)))
    torch.testing.assert_close(run.state_dict, expected.state_dict, rtol=0, atol=0)
    assert run.metrics == expected.metrics
    assert offbeat.load_run(tmp_path).reasons["data"] == "transformed in batches"
    assert expected.reasons["data"].startswith("read sample by sample, since it does not read")
    assert run.notes == expected.notes == []


def test_random_held_out_samples_are_mentioned_once_and_the_advice_works(capsys):
    say_once.cache_clear()
    problem = problem_of(OneByOne(stock_dataset(usual())), stock_dataset(FIXED))
    compare = partial(offbeat.compare_methods, [LocalSGD()], seeds=[0], rates=[0.01, 0.1])
    compare(problem, extend=0, **SETTINGS)
    assert capsys.readouterr().err.count("the validation samples change at every read") == 1
    assert "`augment`" in simulate(problem, track=["validation"]).notes[0]
    assert not simulate(
        replace(problem, validation=stock_dataset(FIXED)), track=["validation"]
    ).notes
