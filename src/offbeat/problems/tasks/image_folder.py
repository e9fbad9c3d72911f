"""Image classification from a directory with one subdirectory per class."""

import multiprocessing
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor, nn

from offbeat.models.images import ImageNetwork, check_width, image_network
from offbeat.models.standardize import Standardize
from offbeat.problems.classification import Classification
from offbeat.problems.datasets import DatasetSplit
from offbeat.problems.holdout import check_fraction
from offbeat.problems.images import ANY_NETWORK, crop_and_flip
from offbeat.problems.problem import Data, DataError, Summary
from offbeat.problems.tasks.common import ANY_CLASSES, note, store_paths_as_text
from offbeat.problems.tasks.image_layout import (
    find_splits,
    folders,
    image_files,
    named_splits,
    skip_wrappers,
)
from offbeat.problems.tasks.user_data import TEST_FRACTION, UserData
from offbeat.system.cores import available_cores
from offbeat.util.arguments import require_at_least
from offbeat.util.fields import OMIT_DEFAULT, Default
from offbeat.util.file_cache import file_cache
from offbeat.util.notices import remind_while_waiting

_IMAGENET_MEANS, _IMAGENET_DEVIATIONS = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)


@dataclass(frozen=True, kw_only=True)
class ImageFolder(UserData, Classification):
    """Classification of image files, with one subdirectory per class.

    Images are decoded on demand, resized and center-cropped to uint8 RGB (N, 3, size, size). The
    model normalizes them with ImageNet's channel statistics. Images are rotated by their EXIF data.
    Classes are numbered in sorted order, which `classes` lists.

    Args:
        path: directory of class directories, or of train, val and test directories that contain
            them. Without test, val is the test split; without either, 20% is held out.
        size: height and width of the model's input, in pixels. LeNets require 28 or 32.
        network: model architecture.
        width: channels in the first layer of a ResNet (default: 16) or course-lenet (default: 64).
        augment: randomly crop and horizontally flip training images.
        batch_size: batch size per worker. The default is lowered if there are too few images.
        validation: fraction of the training data held out for validation, unless both val and
            test exist.
        evaluated: maximum number of validation images and of test images; None uses all.
        num_workers: number of processes that prefetch training batches.
        splits: names of the training, validation (optional) and test directories in `path`, or []
            if its directories are classes. Detected by default.

    Raises:
        ValueError: if a field is out of range.
    """

    summary: ClassVar[Summary | None] = Summary(
        samples="any images", inputs="3x32x32", classes=ANY_CLASSES, source="--problem.path"
    )
    imports: ClassVar[tuple[str, ...]] = ("PIL.ImageOps",)

    path: str
    size: int = 32
    network: ImageNetwork = field(default="resnet8-gn", metadata=ANY_NETWORK)
    width: int | None = None
    augment: bool = False
    batch_size: int = Default(32)
    validation: float = 0.1
    evaluated: int | None = 2048
    num_workers: int = 0
    splits: tuple[str, ...] | str | None = field(default=None, metadata=OMIT_DEFAULT)

    def __post_init__(self) -> None:
        super().__post_init__()
        store_paths_as_text(self)
        check_fraction(self.validation)
        check_width(self.network, self.width)
        require_at_least(1, size=self.size, evaluated=self.evaluated)
        require_at_least(0, num_workers=self.num_workers)
        if self.splits is not None:
            names = self.splits.split(",") if isinstance(self.splits, str) else self.splits
            object.__setattr__(self, "splits", tuple(filter(None, names)))
            if len(self.splits) > 3 or len(set(self.splits)) < len(self.splits):
                raise ValueError(f"splits must be up to three different names, not {self.splits}")
        if "lenet" in self.network and self.size not in (28, 32):
            raise ValueError(f"size must be 28 or 32 for {self.network}, not {self.size}")

    @property
    def classes(self) -> list[str]:
        """The class names, in the order of the model's outputs."""
        return list(self._datasets()[0].classes)

    def model(self) -> nn.Module:
        shape = (3, self.size, self.size)
        network = image_network(self.network, shape, len(self.classes), self.width)
        return nn.Sequential(Standardize(_IMAGENET_MEANS, _IMAGENET_DEVIATIONS), network)

    def data(self) -> Data:
        return _load(self)

    def available(self) -> bool:
        return Path(self.path).expanduser().is_dir()

    def input_paths(self) -> list[str]:
        return [self.path]

    def _datasets(self) -> list[_LabeledImages]:
        return _scan(self.path, self.size, self.splits, self._version)


def _decode(path: str, size: int) -> Any:
    """Return the upright PIL image. `size` is the side that it will be resized to."""
    from PIL import Image, ImageOps

    with Image.open(path) as file:
        file.draft(None, (2 * size, 2 * size))  # Decodes a large JPEG at reduced resolution.
        image = ImageOps.exif_transpose(file)
    if image.mode == "F":
        raise ValueError("floating-point pixels have no defined range")
    return image


def _decoding_errors() -> tuple[type[Exception], ...]:
    from PIL import Image

    return OSError, ValueError, SyntaxError, Image.DecompressionBombError


def read_image(path: str, size: int, inspection: _Inspection | None = None) -> Tensor:
    """Return the upright, resized center square of an image file as uint8 (3, size, size)."""
    from PIL import Image, ImageOps

    try:
        image = _decode(path, size)
        if image.mode.startswith("I"):  # `convert` would clip 16-bit pixels at 255.
            bits = inspection.bits if inspection else 16
            pixels = np.asarray(image) >> (bits - 8)
            image = Image.fromarray(pixels.clip(0, 255).astype(np.uint8))
        if image.mode.endswith("A") or "transparency" in image.info:
            white = Image.new("RGBA", image.size, "white")
            image = Image.alpha_composite(white, image.convert("RGBA"))
        image = ImageOps.fit(image.convert("RGB"), (size, size), Image.Resampling.BILINEAR)
    except _decoding_errors() as error:
        raise DataError(f"cannot read image {path}: {error}; replace or remove it") from error
    return torch.from_numpy(np.array(image)).permute(2, 0, 1)


class _LabeledImages:
    """A map-style dataset of the images below `root`, in sorted order.

    Validation and test sets are given the `classes` of the training set, so that labels agree.
    """

    def __init__(
        self, root: Path, size: int, inspection: _Inspection, classes: list[str] | None = None
    ) -> None:
        listed = {folder.name: sorted(image_files(folder)) for folder in folders(root)}
        by_class = {name: files for name, files in listed.items() if files}
        if not by_class or (classes is None and len(by_class) < 2):
            contents = f"only the class {min(by_class)!r}" if by_class else "no labeled images"
            raise DataError(
                f"{root} has {contents}; "
                "expected one directory per class, as in cat/1.jpg and dog/1.png"
            )
        self.classes = classes or list(by_class)
        labels = {name: label for label, name in enumerate(self.classes)}
        if unknown := by_class.keys() - labels:
            raise DataError(f"{root} has class {min(unknown)!r}, which has no training images")
        self.files = [file for files in by_class.values() for file in files]
        self.targets = torch.tensor([labels[name] for name in by_class for _ in by_class[name]])
        self.size, self.inspection = size, inspection

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        return read_image(self.files[index], self.size, self.inspection), self.targets[index]


class _Inspection:
    """Finds damaged files and the bit depth, by decoding every file when `bits` is first read.

    All splits share one instance. `_scan` sets `files` after it has listed them.
    """

    def __init__(self) -> None:
        self.files: list[str] = []

    @cached_property
    def bits(self) -> int:
        """The effective bit depth of the 16-bit files. Scanners and microscopes often use 10 or 12.

        Raises:
            DataError: if files cannot be decoded. The message lists all of them.
        """
        chunks = [self.files[k : k + 256] for k in range(0, len(self.files), 256)]
        with (
            remind_while_waiting(f"checking {len(self.files):,} images"),
            ThreadPoolExecutor(available_cores()) as pool,
        ):
            by_chunk = pool.map(lambda files: [*map(_peak_or_error, files)], chunks)
            results = [result for part in by_chunk for result in part]
        if errors := [error for error in results if isinstance(error, str)]:
            raise DataError(
                f"cannot read {len(errors):,} of {len(results):,} images; replace or remove them: "
                + "; ".join(errors)
            )
        peak = max(value for value in results if isinstance(value, int))
        bits = next((bits for bits in (8, 10, 12, 14) if peak < 1 << bits), 16)
        if peak and bits < 16:
            note(f"reading 16-bit images as {bits}-bit, since their largest value is {peak:,}")
        return bits


def _peak_or_error(path: str) -> int | str:
    """Return the largest value of a 16-bit image, 0 for other images, or an error message."""
    try:
        image = _decode(path, 1)
    except _decoding_errors() as error:
        return f"{path} ({str(error).removesuffix(f' {path!r}')})"
    return int(np.asarray(image).max()) if image.mode.startswith("I") else 0


@file_cache(lambda path, *_: [path])
def _scan(
    path: str, size: int, splits: tuple[str, ...] | None, version: int
) -> list[_LabeledImages]:
    """Return the training images, followed by the validation and test images that exist.

    `version` is the data version; see `user_data`.
    """
    root, inspection = Path(path).expanduser().absolute(), _Inspection()
    if splits is not None:
        train, *others = [root / name for name in splits] or [root]
    else:
        train, *others = find_splits(root) if version > 1 else named_splits(root)
    if version == 1:
        inspection.bits = 16  # Filling the cached property skips the inspection.
    train_images = _LabeledImages(skip_wrappers(train) if version > 1 else train, size, inspection)
    datasets, classes = [train_images], train_images.classes
    for folder in others:
        # If no subdirectory is a class, the classes may be inside a wrapper directory.
        if version > 1 and not {child.name for child in folders(folder)} & set(classes):
            folder = skip_wrappers(folder)
        if folders(folder):
            datasets.append(_LabeledImages(folder, size, inspection, classes))
        else:
            note(f"ignoring {folder}, which has no class directories")
    inspection.files = [file for dataset in datasets for file in dataset.files]
    # Inspect now in the main process, to report damaged files before training starts. Workers do so
    # only if they read a 16-bit image.
    if multiprocessing.parent_process() is None:
        _ = inspection.bits
    return datasets


@file_cache(ImageFolder.input_paths)
def _load(problem: ImageFolder) -> Data:
    """Return the three splits. Missing ones are held out from training: test, then validation."""
    datasets = problem._datasets()
    train, *held_out = (DatasetSplit(part, num_workers=problem.num_workers) for part in datasets)
    # `held_out` is [], [test] or [validation, test]. Complete it from right to left.
    for fraction in (TEST_FRACTION, problem.validation)[len(held_out) :]:
        train, part = problem._hold_out(train, fraction)
        held_out.insert(0, part)
    validation, test = (part.sample(problem.evaluated or len(part)) for part in held_out)
    return Data(train, validation, test, crop_and_flip if problem.augment else None)
