"""Let the manual's torchvision examples run unchanged, without a download.

torchvision's own classes read the files, but `download=True` writes a few generated images in the
published format. Each class of images has its own pattern, so a model can learn them.
"""

import pickle
from pathlib import Path

import numpy as np
import pytest
from torchvision import datasets

from tests.support.published import idx

TRAIN, TEST = 640, 160
"""The numbers of images."""


def generate_downloads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Generate CIFAR-10, CIFAR-100, MNIST and Fashion-MNIST, and fail on any other download."""
    monkeypatch.setattr(datasets.CIFAR10, "download", write_cifar)
    monkeypatch.setattr(datasets.MNIST, "download", write_mnist)
    monkeypatch.setattr(datasets.cifar, "check_integrity", lambda path, md5: Path(path).exists())
    for name in ("_get_redirect_url", "_urlretrieve"):  # Every `download_url` calls these.
        monkeypatch.setattr(datasets.utils, name, refuse)
    monkeypatch.setattr("torch.hub.download_url_to_file", refuse)  # Pretrained weights.


def refuse(url: str, *args: object, **options: object) -> None:
    pytest.fail(f"an example downloads {url}; generate its files in {__name__}")


def labeled_images(count: int, shape: tuple[int, ...], seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Return uint8 images and labels. Each pattern is two wide stripes, which survive a crop."""
    labels = np.arange(count) % 10
    patterns = np.random.default_rng(0).integers(0, 192, (10, shape[0], 2, 1))
    patterns = patterns.repeat(shape[1] // 2, axis=2)
    noise = np.random.default_rng(seed).integers(0, 64, (count, *shape))
    return (patterns[labels] + noise).astype(np.uint8), labels


def write_cifar(dataset: datasets.CIFAR10) -> None:
    folder = Path(dataset.root, dataset.base_folder)
    folder.mkdir(parents=True, exist_ok=True)
    counts = {name: TRAIN // len(dataset.train_list) for name, _ in dataset.train_list}
    counts |= {name: TEST for name, _ in dataset.test_list}
    for seed, (name, count) in enumerate(counts.items(), start=1):
        images, labels = labeled_images(count, (3, 32, 32), seed)
        batch = {"data": images.reshape(count, -1), "labels": labels.tolist()}
        (folder / name).write_bytes(pickle.dumps(batch))
    names = {dataset.meta["key"]: [str(label) for label in range(10)]}
    (folder / dataset.meta["filename"]).write_bytes(pickle.dumps(names))


def write_mnist(dataset: datasets.MNIST) -> None:
    folder = Path(dataset.raw_folder)
    folder.mkdir(parents=True, exist_ok=True)
    for seed, (name, count) in enumerate([("train", TRAIN), ("t10k", TEST)], start=1):
        images, labels = labeled_images(count, (1, 28, 28), seed)
        (folder / f"{name}-images-idx3-ubyte").write_bytes(idx(images[:, 0]))
        (folder / f"{name}-labels-idx1-ubyte").write_bytes(idx(labels))
