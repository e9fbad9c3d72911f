"""MNIST and Fashion-MNIST: 70,000 images of 28x28 pixels each, in IDX files."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from offbeat.models.images import image_network
from offbeat.problems.fetch import PublishedFile, files_exist, obtain_files, search_folders
from offbeat.problems.idx import read_idx
from offbeat.problems.images import ImageFiles, Images, check_labels
from offbeat.problems.problem import DataError, Split, Summary
from offbeat.util.fields import OMIT_DEFAULT

CLASSES = 10
FILE_NAMES = (
    "train-images-idx3-ubyte.gz",
    "train-labels-idx1-ubyte.gz",
    "t10k-images-idx3-ubyte.gz",
    "t10k-labels-idx1-ubyte.gz",
)


@dataclass(frozen=True, kw_only=True)
class IDXSet:
    """The published files of a dataset in MNIST's four-file format.

    Args:
        name: the dataset's name, used for its cache folder and in error messages.
        files: training images and labels, test images and labels.
        subfolders: the subfolders of a data directory to search for the files.
        mean: the mean of the training pixels, after scaling to [0, 1].
        deviation: their standard deviation, on the same scale.
    """

    name: str
    files: tuple[PublishedFile, ...]
    subfolders: tuple[str, ...]
    mean: float
    deviation: float


def _describe_files(
    mirrors: Sequence[str], checksums: Sequence[tuple[str, str]]
) -> tuple[PublishedFile, ...]:
    """Describe the four files. `checksums` has each one's SHA-256, compressed and decompressed."""
    return tuple(
        PublishedFile(
            name=name,
            urls=tuple(mirror + name for mirror in mirrors),
            sha256=packed,
            unpacked_sha256=unpacked,
        )
        for name, (packed, unpacked) in zip(FILE_NAMES, checksums, strict=True)
    )


MNIST_SET = IDXSet(
    name="mnist",
    files=_describe_files(
        (
            "https://ossci-datasets.s3.amazonaws.com/mnist/",
            "http://yann.lecun.com/exdb/mnist/",
        ),
        (
            (
                "440fcabf73cc546fa21475e81ea370265605f56be210a4024d2ca8f203523609",
                "ba891046e6505d7aadcbbe25680a0738ad16aec93bde7f9b65e87a2fc25776db",
            ),
            (
                "3552534a0a558bbed6aed32b30c495cca23d567ec52cac8be1a0730e8010255c",
                "65a50cbbf4e906d70832878ad85ccda5333a97f0f4c3dd2ef09a8a9eef7101c5",
            ),
            (
                "8d422c7b0a1c1c79245a5bcf07fe86e33eeafee792b84584aec276f5a2dbc4e6",
                "0fa7898d509279e482958e8ce81c8e77db3f2f8254e26661ceb7762c4d494ce7",
            ),
            (
                "f7ae60f92e00ec6debd23a6088c31dbd2371eca3ffa0defaefb259924204aec6",
                "ff7bcfd416de33731a308c3f266cc351222c34898ecbeaf847f06e48f7ec33f2",
            ),
        ),
    ),
    subfolders=(".", "mnist", "MNIST/raw"),
    mean=0.1307,
    deviation=0.3081,
)

FASHION_MNIST_SET = IDXSet(
    name="fashion-mnist",
    files=_describe_files(
        (
            "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com/",
            "https://raw.githubusercontent.com/zalandoresearch/fashion-mnist/master/data/fashion/",
        ),
        (
            (
                "3aede38d61863908ad78613f6a32ed271626dd12800ba2636569512369268a84",
                "c59f468a2f672dc815687fe0f83887768d799fd8a3f3276145d20f83aa44d888",
            ),
            (
                "a04f17134ac03560a47e3764e11b92fc97de4d1bfaf8ba1a3aa29af54cc90845",
                "bad3541b69d912435c50bb6ba87bec294ff4f6a2e1246121d8633921760443d9",
            ),
            (
                "346e55b948d973a97e58d2351dde16a484bd415d4595297633bb08f03db6a073",
                "5b4141f0afbad91edebe8549f8fcffe087ea10ca49f1dbef5c9a5cd8815ce37b",
            ),
            (
                "67da17c76eaffca5446c3361aaab5c3cd6d1c2608764d35dfb1850b086bf8dd5",
                "0402a96d92fd2663957122ceb108a494c5af83dab82d92729df917d7dec38c34",
            ),
        ),
    ),
    subfolders=(".", "fashion-mnist", "FashionMNIST/raw"),
    mean=0.2860,
    deviation=0.3530,
)


@dataclass(frozen=True, kw_only=True)
class IDXImages(Images):
    """Base class for image datasets in IDX files. Inputs are (N, 1, size, size) float32."""

    published: ClassVar[IDXSet]
    shape: ClassVar[tuple[int, int, int]] = (1, 28, 28)
    classes: ClassVar[int] = CLASSES

    size: int = field(default=28, metadata=OMIT_DEFAULT)
    standardize: bool = field(default=True, metadata=OMIT_DEFAULT)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.size not in (28, 32):
            raise ValueError(f"size must be 28 or 32, not {self.size}")

    def model(self) -> nn.Module:
        return image_network(self.network, (1, self.size, self.size), self.classes, self.width)

    def files(self) -> IDXFiles:
        return IDXFiles(
            published=self.published,
            data_dir=self.data_dir,
            limit=self.limit,
            validation=self.validation,
            size=self.size,
            standardize=self.standardize,
        )

    def available(self) -> bool:
        published = self.published
        folders = search_folders(published.name, self.data_dir, published.subfolders)
        return files_exist(published.files, folders)


@dataclass(frozen=True, kw_only=True)
class MNIST(IDXImages):
    """Handwritten digits in ten classes: 60,000 training and 10,000 test images.

    Inputs are (N, 1, size, size) float32, normalized to zero mean and unit variance over the
    training images. Source: LeCun, Cortes, Burges, "The MNIST database of handwritten digits".

    Args:
        data_dir: directory containing the four official files, compressed or not, directly or in
            mnist or in MNIST/raw. By default, OFFBEAT_DATA is searched, then
            ~/.cache/offbeat/mnist, where missing files are downloaded.
        network: model architecture.
        width: channels in the first layer of a ResNet (default: 16) or course-lenet (default: 64).
        batch_size: batch size per worker.
        limit: maximum number of training images and of test images to read; None reads all.
        test_limit: maximum number of test images, to speed up evaluation.
        validation: fraction of the training data held out for validation; 0 trains on all.
        squared_loss: use half the squared distance to the one-hot label, not cross-entropy.
        size: image height and width: 28, or 32 to resize by bilinear interpolation.
        standardize: if False, pixels stay in [0, 1].

    Raises:
        ValueError: if a field is out of range.
    """

    published: ClassVar[IDXSet] = MNIST_SET
    summary: ClassVar[Summary | None] = Summary(
        samples="60,000 + 10,000", inputs="1x28x28", classes="10", source="ossci-datasets, LeCun"
    )


@dataclass(frozen=True, kw_only=True)
class FashionMNIST(IDXImages):
    """Clothing items in ten classes: 60,000 training and 10,000 test images.

    Inputs are (N, 1, size, size) float32, normalized to zero mean and unit variance over the
    training images. Source: Xiao, Rasul, Vollgraf, "Fashion-MNIST: a Novel Image Dataset for
    Benchmarking Machine Learning Algorithms" (2017).

    Args:
        data_dir: directory containing the four official files, compressed or not, directly or in
            fashion-mnist or in FashionMNIST/raw. By default, OFFBEAT_DATA is searched, then
            ~/.cache/offbeat/fashion-mnist, where missing files are downloaded.
        network: model architecture.
        width: channels in the first layer of a ResNet (default: 16) or course-lenet (default: 64).
        batch_size: batch size per worker.
        limit: maximum number of training images and of test images to read; None reads all.
        test_limit: maximum number of test images, to speed up evaluation.
        validation: fraction of the training data held out for validation; 0 trains on all.
        squared_loss: use half the squared distance to the one-hot label, not cross-entropy.
        size: image height and width: 28, or 32 to resize by bilinear interpolation.
        standardize: if False, pixels stay in [0, 1].

    Raises:
        ValueError: if a field is out of range.
    """

    published: ClassVar[IDXSet] = FASHION_MNIST_SET
    summary: ClassVar[Summary | None] = Summary(
        samples="60,000 + 10,000", inputs="1x28x28", classes="10", source="zalandoresearch"
    )


@dataclass(frozen=True, kw_only=True)
class IDXFiles(ImageFiles):
    """Reads the four IDX files of a dataset."""

    published: IDXSet
    size: int = 28
    standardize: bool = True

    def read(self) -> tuple[Split, Split]:
        published = self.published
        paths = obtain_files(
            published.name,
            published.files,
            data_dir=self.data_dir,
            subfolders=published.subfolders,
        )
        parts: list[Split] = []
        for images_path, labels_path in (paths[:2], paths[2:]):
            images, labels = read_idx(images_path), read_idx(labels_path)
            if images.ndim != 3 or labels.shape != images.shape[:1]:
                raise DataError(
                    f"{images_path} of shape {tuple(images.shape)} and {labels_path} of shape "
                    f"{tuple(labels.shape)} are not matching image and label files"
                )
            check_labels(labels, CLASSES, labels_path)
            parts.append(Split(images[: self.limit], labels[: self.limit]))
        return parts[0], parts[1]

    def to_model_format(self, split: Split) -> Split:
        """Convert uint8 images (N, 28, 28) to float32 (N, 1, size, size), and labels to int64."""
        images: Tensor = split.inputs.unsqueeze(1)
        if self.size != 28:
            # Interpolating uint8 rounds in the same way as Pillow and torchvision's `Resize`.
            images = F.interpolate(images, self.size, mode="bilinear", antialias=True)
        pixels = images.to(torch.float32, memory_format=torch.contiguous_format).div_(255)
        if self.standardize:
            pixels.sub_(self.published.mean).div_(self.published.deviation)
        return Split(pixels, split.targets.to(torch.int64))
