"""torchvision's datasets with random images, for slow tests."""

import numpy as np
import torch
from torchvision import datasets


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


class OneByOne(torch.utils.data.Dataset):
    """The same samples, which offbeat can only read one by one."""

    def __init__(self, dataset):
        self.dataset = dataset
        self.targets = getattr(dataset, "targets", None)

    def __len__(self):
        return len(self.dataset)

    def __getitem__(self, index):
        return self.dataset[index]
