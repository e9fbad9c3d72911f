"""torchvision's datasets with random images, for slow tests."""

import random

import numpy as np
import torch
from torch.utils.data import default_collate
from torchvision import datasets, transforms
from torchvision.transforms import InterpolationMode, v2

from offbeat.problems.seeding import GlobalRandomState

T = transforms
FIXED = T.Compose([T.ToTensor(), T.Normalize((0.49, 0.48, 0.45), (0.25, 0.24, 0.26))])
ROWS = torch.tensor([5, 0, 63, 5, -2, 17, 30])


def usual():
    return T.Compose([T.RandomCrop(8, padding=2), T.RandomHorizontalFlip(), FIXED])


def assert_same_batch(split, dataset, rows=ROWS):
    with GlobalRandomState(3).active():
        expected = default_collate([dataset[row] for row in rows.tolist()])
        expected_state = torch.get_rng_state()
    with GlobalRandomState(3).active():
        found = split.batch(rows)
        assert torch.equal(torch.get_rng_state(), expected_state)
    torch.testing.assert_close(found, tuple(expected), rtol=0, atol=0, check_stride=True)
    return found


def stock_dataset(transform, kind=datasets.CIFAR10, count=64, size=8, classes=3):
    """Return a dataset without reading files. Its `data` is laid out as torchvision's is."""
    dataset, generator = kind.__new__(kind), np.random.default_rng(0)
    datasets.VisionDataset.__init__(dataset, "unused", transform=transform)
    dataset.train, dataset.targets = True, generator.integers(classes, size=count).tolist()
    planes = generator.integers(256, size=(count, 3, size, size), dtype=np.uint8)
    dataset.data = planes.transpose(0, 2, 3, 1)
    if issubclass(kind, datasets.MNIST):
        dataset.data, dataset.targets = torch.tensor(planes[:, 0]), torch.tensor(dataset.targets)
    return dataset


def resampled_dataset(seed):
    """Return a dataset whose random chain of transforms resizes or rotates, among other things."""
    draw = random.Random(seed)
    package = draw.choice([transforms, v2])
    kind = draw.choice([datasets.CIFAR10, datasets.MNIST])
    steps = []
    for _ in range(draw.randint(1, 2)):
        fill = draw.choice([0, 255, (1, 2, 3) if kind is datasets.CIFAR10 else 7])
        size = draw.choice([draw.randint(4, 20), (draw.randint(4, 20), draw.randint(4, 20))])
        mode = draw.choice([InterpolationMode.BILINEAR, InterpolationMode.BICUBIC])
        scale = draw.choice([(0.08, 1), (0.001, 0.1), (0.9, 1.5), (2, 3)])
        ratio = draw.choice([(3 / 4, 4 / 3), (0.2, 5), (2, 3)])
        resampling = [
            package.Resize(size, mode),
            package.RandomResizedCrop(size, scale, ratio, mode),
            package.RandomRotation(draw.choice([15, 400, (90, 90), (0, 0)]), fill=fill),
        ]
        moving = [
            package.Pad((1, 2), fill),
            package.RandomCrop(6, 2, fill=fill),
            package.RandomVerticalFlip(0.3),
            package.RandomHorizontalFlip(),
        ]
        steps += draw.sample([draw.choice(resampling), *draw.sample(moving, 2)], 3)
    # Only with these instructions does torchvision resize a tensor of bytes without floats.
    resizes_bytes = package is v2 and torch.backends.cpu.get_cpu_capability().startswith("AVX")
    rotates = any(isinstance(step, package.RandomRotation) for step in steps)
    steps.insert(0 if resizes_bytes and not rotates else len(steps), package.PILToTensor())
    steps += [package.ConvertImageDtype(torch.float32), package.Normalize([0.4], [0.3])]
    return stock_dataset(package.Compose(steps), kind, size=draw.choice([8, 13]))


class OneByOne(torch.utils.data.Dataset):
    """The same samples, which offbeat can only read one by one."""

    def __init__(self, dataset):
        self.dataset = dataset
        self.targets = getattr(dataset, "targets", None)

    def __len__(self):
        return len(self.dataset)

    def __getitem__(self, index):
        return self.dataset[index]

    def __getitems__(self, indices):
        return [self.dataset[index] for index in indices]


class Partition:
    """Selects samples, without being a `Subset`."""

    def __init__(self, source, rows):
        self.source = source
        self.rows = rows

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.source[self.rows[index]]


class WithTransform(torch.utils.data.Dataset):
    """Gives a subset a transform of its own."""

    def __init__(self, source, transform=None):
        self.source = source
        self.transform = transform

    def __len__(self):
        return len(self.source)

    def __getitem__(self, index):
        image, label = self.source[index]
        return (self.transform(image) if self.transform else image), label
