"""CIFAR-10 and CIFAR-100: 60,000 colour images of 32x32 pixels each, in the binary version.

Each record in a file has one label byte (CIFAR-10), or a coarse and a fine label byte (CIFAR-100),
followed by 3,072 bytes of pixels in a red, a green and a blue plane. Source: Krizhevsky, "Learning
Multiple Layers of Features from Tiny Images" (2009), and
https://www.cs.toronto.edu/~kriz/cifar.html.

Archives are verified against the SHA-256 that TensorFlow Datasets publishes (the datasets' own page
has only the MD5), and are read without being extracted to disk. A folder of extracted files also
works. These have no published checksums, so their sizes and labels are checked instead.
"""

import os
import tarfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from offbeat.models.images import ImageNetwork, image_network
from offbeat.models.standardize import Standardize
from offbeat.problems.fetch import PublishedFile, files_exist, obtain_files, search_folders
from offbeat.problems.images import ANY_NETWORK, ImageFiles, Images, check_labels, crop_and_flip
from offbeat.problems.problem import Data, DataError, Split, Summary
from offbeat.util.fields import OMIT_DEFAULT

SHAPE = (3, 32, 32)
_PIXELS = 3 * 32 * 32


@dataclass(frozen=True, kw_only=True)
class CIFARSet:
    """The published files of a CIFAR dataset.

    Args:
        name: the dataset's name, used for its cache folder and in error messages.
        archive: the published archive.
        folder: the folder that contains the files, in the archive or after extraction.
        train: the name and record count of each training file.
        test: the name and record count of the test file.
        labels: the number of classes for each label byte. The last byte is the target.
    """

    name: str
    archive: PublishedFile
    folder: str
    train: tuple[tuple[str, int], ...]
    test: tuple[str, int]
    labels: tuple[int, ...]

    @property
    def subfolders(self) -> tuple[str, ...]:
        """The subfolders of a data directory to search for the files or the archive."""
        return (".", self.folder, self.name)


CIFAR10_SET = CIFARSet(
    name="cifar-10",
    archive=PublishedFile(
        name="cifar-10-binary.tar.gz",
        urls=("https://www.cs.toronto.edu/~kriz/cifar-10-binary.tar.gz",),
        sha256="c4a38c50a1bc5f3a1c5537f2155ab9d68f9f25eb1ed8d9ddda3db29a59bca1dd",
    ),
    folder="cifar-10-batches-bin",
    train=tuple((f"data_batch_{k}.bin", 10_000) for k in range(1, 6)),
    test=("test_batch.bin", 10_000),
    labels=(10,),
)

CIFAR100_SET = CIFARSet(
    name="cifar-100",
    archive=PublishedFile(
        name="cifar-100-binary.tar.gz",
        urls=("https://www.cs.toronto.edu/~kriz/cifar-100-binary.tar.gz",),
        sha256="58a81ae192c23a4be8b1804d68e518ed807d710a4eb253b1f2a199162a40d8ec",
    ),
    folder="cifar-100-binary",
    train=(("train.bin", 50_000),),
    test=("test.bin", 10_000),
    labels=(20, 100),
)


@dataclass(frozen=True, kw_only=True)
class CIFARImages(Images):
    """Base class for CIFAR datasets. Inputs are uint8 (N, 3, 32, 32); the model normalizes them."""

    published: ClassVar[CIFARSet]
    means: ClassVar[tuple[float, ...]]
    deviations: ClassVar[tuple[float, ...]]
    shape: ClassVar[tuple[int, int, int]] = SHAPE

    network: ImageNetwork = field(default="course-lenet", metadata=ANY_NETWORK)
    augment: bool = field(default=False, metadata=OMIT_DEFAULT)
    num_classes: int | None = field(default=None, metadata=OMIT_DEFAULT)
    size: int = field(default=32, metadata=OMIT_DEFAULT)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.num_classes is not None and not 2 <= self.num_classes <= self.classes:
            raise ValueError(
                f"num_classes must be from 2 to {self.classes}, not {self.num_classes}"
            )
        if self.size not in (16, 32):
            raise ValueError(f"size must be 16 or 32, not {self.size}")

    def model(self) -> nn.Module:
        shape = (3, self.size, self.size)
        network = image_network(self.network, shape, self.num_classes or self.classes, self.width)
        return nn.Sequential(Standardize(self.means, self.deviations), network)

    def data(self) -> Data:
        data = super().data()
        return replace(data, augment=crop_and_flip) if self.augment else data

    def files(self) -> CIFARFiles:
        return CIFARFiles(
            published=self.published,
            data_dir=self.data_dir,
            limit=self.limit,
            validation=self.validation,
            batches=self.training_files,
            num_classes=self.num_classes,
            size=self.size,
        )

    @property
    def training_files(self) -> int:
        """The number of training files to read, starting with the first."""
        return len(self.published.train)

    def available(self) -> bool:
        return self.files().available()


@dataclass(frozen=True, kw_only=True)
class CIFAR10(CIFARImages):
    """Photographs of vehicles and animals in ten classes: 50,000 training and 10,000 test images.

    Inputs are uint8 (N, 3, size, size); the model's first layer normalizes each channel to
    zero mean and unit variance over the training images.

    Args:
        data_dir: directory containing cifar-10-binary.tar.gz, or the extracted files, directly or
            in cifar-10-batches-bin or in cifar-10. By default, OFFBEAT_DATA is searched, then
            ~/.cache/offbeat/cifar-10, where a missing archive is downloaded.
        network: model architecture.
        width: channels in the first layer of a ResNet (default: 16) or course-lenet (default: 64).
        batch_size: batch size per worker.
        batches: number of training files to use, from 1 to 5, with 10,000 images each.
        limit: maximum number of training images and of test images to read; None reads all.
        test_limit: maximum number of test images, to speed up evaluation.
        validation: fraction of the training data held out for validation; 0 trains on all.
        squared_loss: use half the squared distance to the one-hot label, not cross-entropy.
        augment: randomly crop (with size / 8 padding) and horizontally flip training images.
        num_classes: use only the first classes; None uses all. Applied before `limit`.
        size: image height and width: 32, or 16 to average each 2x2 block of pixels.

    Raises:
        ValueError: if a field is out of range.
    """

    published: ClassVar[CIFARSet] = CIFAR10_SET
    classes: ClassVar[int] = 10
    means: ClassVar[tuple[float, ...]] = (0.4914, 0.4822, 0.4465)
    deviations: ClassVar[tuple[float, ...]] = (0.2470, 0.2435, 0.2616)
    summary: ClassVar[Summary | None] = Summary(
        samples="50,000 + 10,000", inputs="3x32x32", classes="10", source="cs.toronto.edu/~kriz"
    )

    batches: int = 5

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 1 <= self.batches <= 5:
            raise ValueError(f"batches must be from 1 to 5, not {self.batches}")

    @property
    def training_files(self) -> int:
        return self.batches


@dataclass(frozen=True, kw_only=True)
class CIFAR100(CIFARImages):
    """Photographs in a hundred classes: 50,000 training and 10,000 test images.

    Inputs are uint8 (N, 3, size, size); the model's first layer normalizes each channel to
    zero mean and unit variance over the training images. Uses the fine labels.

    Args:
        data_dir: directory containing cifar-100-binary.tar.gz, or the extracted files, directly or
            in cifar-100-binary or in cifar-100. By default, OFFBEAT_DATA is searched, then
            ~/.cache/offbeat/cifar-100, where a missing archive is downloaded.
        network: model architecture.
        width: channels in the first layer of a ResNet (default: 16) or course-lenet (default: 64).
        batch_size: batch size per worker.
        limit: maximum number of training images and of test images to read; None reads all.
        test_limit: maximum number of test images, to speed up evaluation.
        validation: fraction of the training data held out for validation; 0 trains on all.
        squared_loss: use half the squared distance to the one-hot label, not cross-entropy.
        augment: randomly crop (with size / 8 padding) and horizontally flip training images.
        num_classes: use only the first classes; None uses all. Applied before `limit`.
        size: image height and width: 32, or 16 to average each 2x2 block of pixels.

    Raises:
        ValueError: if a field is out of range.
    """

    published: ClassVar[CIFARSet] = CIFAR100_SET
    classes: ClassVar[int] = 100
    means: ClassVar[tuple[float, ...]] = (0.5071, 0.4865, 0.4409)
    deviations: ClassVar[tuple[float, ...]] = (0.2673, 0.2564, 0.2762)
    summary: ClassVar[Summary | None] = Summary(
        samples="50,000 + 10,000", inputs="3x32x32", classes="100", source="cs.toronto.edu/~kriz"
    )


@dataclass(frozen=True, kw_only=True)
class CIFARFiles(ImageFiles):
    """Reads the files of a CIFAR dataset.

    Args:
        batches: the number of training files to read, starting with the first.
    """

    published: CIFARSet
    batches: int
    num_classes: int | None = None
    size: int = 32

    def read(self) -> tuple[Split, Split]:
        files = dict([*self._train_files, self.published.test])
        if (folder := self._extracted_folder()) is not None:
            self._require_all(folder)
            contents = ((name, (folder / name).read_bytes()) for name in files)
        else:
            archive = self._obtain_archive()
            folder = archive / self.published.folder
            contents = read_members(archive, {f"{self.published.folder}/{n}": n for n in files})
        classes = self.published.labels
        parsed = {name: parse(data, files[name], classes, folder / name) for name, data in contents}
        *batches, test = (parsed[name] for name in files)
        images = torch.cat([batch.inputs for batch in batches])
        labels = torch.cat([batch.targets for batch in batches])
        return self._apply_limits(images, labels), self._apply_limits(test.inputs, test.targets)

    def _apply_limits(self, images: Tensor, labels: Tensor) -> Split:
        """Apply `num_classes`, `limit` and `size`."""
        if self.num_classes is not None:
            selected = labels < self.num_classes
            images, labels = images[selected], labels[selected]
        images, labels = images[: self.limit], labels[: self.limit]
        if (factor := SHAPE[-1] // self.size) > 1:
            # In chunks, to avoid a float copy of the whole dataset.
            chunks = (F.avg_pool2d(chunk.float(), factor) for chunk in images.split(1024))
            images = torch.cat([chunk.round().byte() for chunk in chunks])
        return Split(images, labels)

    def to_model_format(self, split: Split) -> Split:
        return Split(split.inputs, split.targets.to(torch.int64))

    def available(self) -> bool:
        """Return whether the archive or all required files exist."""
        extracted_folder = self._extracted_folder()
        if extracted_folder is not None:
            return not self._missing_files(extracted_folder)
        return files_exist([self.published.archive], self._folders())

    @property
    def _train_files(self) -> tuple[tuple[str, int], ...]:
        return self.published.train[: self.batches]

    def _folders(self) -> list[Path]:
        published = self.published
        return search_folders(published.name, self.data_dir, published.subfolders)

    def _obtain_archive(self) -> Path:
        published = self.published
        return obtain_files(
            published.name,
            [published.archive],
            data_dir=self.data_dir,
            subfolders=published.subfolders,
        )[0]

    def _extracted_folder(self) -> Path | None:
        """Return the first folder with an extracted file, or None if the archive is found first."""
        names = [name for name, _ in (*self.published.train, self.published.test)]
        for folder in self._folders():
            if os.path.isfile(folder / self.published.archive.name):
                return None
            if any(os.path.isfile(folder / name) for name in names):
                return folder
        return None

    def _missing_files(self, folder: Path) -> list[str]:
        names = [name for name, _ in (*self._train_files, self.published.test)]
        return [name for name in names if not (folder / name).is_file()]

    def _require_all(self, folder: Path) -> None:
        """Raise DataError if a file is missing. Suggest a smaller `batches` if that could help."""
        missing_names = self._missing_files(folder)
        if not missing_names:
            return
        exists = [(folder / name).is_file() for name, _ in self._train_files]
        usable_batches = exists.index(False) if False in exists else 0
        fewer_would_help = usable_batches and missing_names[0] != self.published.test[0]
        hint = f"set batches to {usable_batches}, or " if fewer_would_help else ""
        archive = self.published.archive
        raise DataError(
            f"{self.published.name} in {folder} is missing {', '.join(missing_names)}: {hint}get "
            f"{archive.name_and_checksum} from {archive.urls[0]}"
        )


def parse(content: bytes, records: int, labels: tuple[int, ...], path: Path) -> Split:
    """Parse a CIFAR file into uint8 images (N, 3, 32, 32) and labels (N,).

    Args:
        content: the bytes of the file.
        records: the expected number of records.
        labels: the number of classes for each label byte. The last byte is the target.
        path: the file's path, for error messages.

    Raises:
        DataError: if the file has the wrong size or a label is out of range.
    """
    size = len(labels) + _PIXELS
    if len(content) != records * size:
        what = "truncated" if len(content) < records * size else "too long"
        raise DataError(
            f"{path} is {what}: {len(content)} bytes, {records * size} expected for {records:,} "
            f"records of {size} bytes"
        )
    # torch.frombuffer needs a writable buffer.
    rows: Tensor = torch.frombuffer(bytearray(content), dtype=torch.uint8).view(records, size)
    for column, classes in enumerate(labels):
        check_labels(rows[:, column], classes, path)
    return Split(rows[:, len(labels) :].reshape(-1, *SHAPE), rows[:, len(labels) - 1].clone())


def read_members(archive: Path, keys: Mapping[str, str]) -> Iterator[tuple[str, bytes]]:
    """Yield the key and contents of each file in `keys`, from one pass over a tar archive.

    Raises:
        DataError: if the archive is damaged, or one of them is not a regular file in it.
    """
    missing = dict(keys)
    try:
        with tarfile.open(archive) as tar:
            for member in (member for member in tar if member.name in missing):
                content = tar.extractfile(member) if member.isreg() else None
                if content is None:
                    raise DataError(f"{archive}: {member.name} is not a regular file")
                yield missing.pop(member.name), content.read()
    except (tarfile.TarError, OSError, EOFError) as error:
        raise DataError(f"{archive} cannot be read: {error}") from error
    if missing:
        raise DataError(f"{archive} does not contain {next(iter(missing))}")
