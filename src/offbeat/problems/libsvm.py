"""Classification of sparse samples in files of LIBSVM's text format.

Each line has a label and `index:value` pairs, with increasing indices. Source: Chang, Lin,
"LIBSVM Data: Classification" (https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/binary.html).
That page publishes no checksums, so a download is kept if it parses and has its number of rows.
"""

from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import ClassVar, Literal

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from offbeat.models.linear import SparseLinear
from offbeat.problems.fetch import PublishedFile, files_exist, obtain_files, search_folders
from offbeat.problems.holdout import check_fraction, hold_out
from offbeat.problems.problem import Data, DataError, Problem, Summary
from offbeat.problems.svmlight import as_split, read_svmlight_files
from offbeat.problems.tasks.common import note
from offbeat.util.fields import Default, choices_from
from offbeat.util.file_cache import file_cache

Name = Literal["a9a", "w8a", "rcv1"]

BASE_URL = "https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/binary/"
MAX_WEIGHTS = 1 << 30
TEST_FRACTION = 0.2
"""The fraction of the training file that is held out if there is no test file."""


@dataclass(frozen=True, kw_only=True)
class LIBSVMSet:
    """A dataset of the LIBSVM collection: its training file, any test file, and feature count."""

    files: tuple[PublishedFile, ...]
    features: int


def _describe_dataset(features: int, rows_by_file: dict[str, int]) -> LIBSVMSet:
    files = [
        PublishedFile(
            name=name,
            urls=(BASE_URL + name,),
            sha256=None,
            check_download=partial(_check_download, features=features, rows=rows),
        )
        for name, rows in rows_by_file.items()
    ]
    return LIBSVMSet(files=tuple(files), features=features)


def _check_download(path: Path, *, features: int, rows: int) -> None:
    """Raise DataError if a reply is not the dataset's file, such as a login page or a cut one."""
    try:
        (samples,) = read_svmlight_files([path], features, binary=True)
    except DataError as error:
        reason = str(error).replace(str(path), path.name)  # Its folder is temporary.
        raise DataError(f"the reply is not the dataset: {reason}") from error
    if len(samples.classes) != rows:
        raise DataError(f"received {len(samples.classes):,} rows, expected {rows:,}")


DATASETS: dict[Name, LIBSVMSet] = {
    "a9a": _describe_dataset(123, {"a9a": 32_561, "a9a.t": 16_281}),
    "w8a": _describe_dataset(300, {"w8a": 49_749, "w8a.t": 14_951}),
    # rcv1's test file is not used, because its 677,399 documents take 6.6 GB once `pack` pads them.
    "rcv1": _describe_dataset(47_236, {"rcv1_train.binary.bz2": 20_242}),
}


def _names(problem: LIBSVM) -> list[str]:
    """With a file of the user's, the name is only a label."""
    return list(DATASETS) if problem.train is None else [problem.name]


@dataclass(frozen=True, kw_only=True)
class LIBSVM(Problem):
    """Sparse classification with logistic regression or a linear SVM.

    The score is weights * sample, without a bias or regularization. With two classes it is positive
    for the larger label; with more, each class has a score. The weights start at zero and their
    gradient is sparse. Inputs are those of `SparseLinear`. Targets number the labels from 0, in
    increasing order.

    Each line of a file has a label and any `index:value` pairs, and `#` starts a comment. Indices
    start at 1, unless the training or test file contains an index 0, as files from scikit-learn do.
    In memory, rows are padded to the longest, at 8 bytes per entry. If that would make them over 32
    times larger, they stay unpadded, and the simulator cannot use the `vmap` backend.

    Args:
        name: a dataset from the LIBSVM collection, used unless `train` is given.
        data_dir: directory containing the files of `name`, directly or in libsvm. By default,
            OFFBEAT_DATA is searched, then ~/.cache/offbeat/libsvm, where missing files are
            downloaded.
        train: path of a training file.
        test: path of a test file; requires `train`. Without it, and for rcv1, a fixed
            20% of each class in the training file is the test set.
        features: number of features in `train`. Default: the largest index.
        objective: the loss of a sample with label y = -1 or 1 and score s: "logistic",
            log(1 + exp(-y s)), or "hinge", max(0, 1 - y s). With more than two classes:
            cross-entropy, or the multiclass hinge loss of `torch.nn.MultiMarginLoss`.
        batch_size: batch size per worker. The default is lowered if `train` has too few rows.
        validation: fraction of the training data held out for validation.

    Raises:
        ValueError: if a field is out of range, or conflicts with another.
    """

    imports: ClassVar[tuple[str, ...]] = ("sklearn.datasets",)
    summary: ClassVar[Summary | None] = Summary(
        samples="32,561 + 16,281", inputs="123, sparse", classes="2", source="csie.ntu.edu.tw"
    )

    name: Name = field(default="a9a", metadata=choices_from(_names))
    data_dir: str | None = None
    train: str | None = None
    test: str | None = None
    features: int | None = None
    objective: Literal["logistic", "hinge"] = "logistic"
    batch_size: int = Default(32)
    validation: float = 0.1

    def __post_init__(self) -> None:
        super().__post_init__()
        check_fraction(self.validation)
        if self.train is None:  # A named dataset keeps its batch size with any number of workers.
            object.__setattr__(self, "batch_size", int(self.batch_size))
        if self.test is not None and self.train is None:
            raise ValueError(f"test {self.test} requires a train file")
        if self.train is not None and self.data_dir is not None:
            raise ValueError(
                f"data_dir {self.data_dir} applies to named datasets and conflicts with train: "
                "set only one of them"
            )
        if self.features is not None and self.features < 1:
            raise ValueError(f"features must be at least 1, not {self.features}")
        if self.features is not None and self.train is None:
            raise ValueError(
                f"{self.name} has {DATASETS[self.name].features} features: do not set features"
            )

    def model(self) -> nn.Module:
        if self.train is None:
            return SparseLinear(DATASETS[self.name].features)
        _, features, classes = _load(self._source())
        if features * classes > MAX_WEIGHTS:
            raise ValueError(
                f"{self.train} has {features:,} features and {classes:,} classes; the limit is "
                f"{MAX_WEIGHTS:,} weights"
            )
        return SparseLinear(features, classes if classes > 2 else 1)

    def data(self) -> Data:
        return _load(self._source())[0]

    def available(self) -> bool:
        return self.train is not None or files_exist(DATASETS[self.name].files, self._folders())

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        if outputs.ndim > targets.ndim:  # There is one score per class.
            multiclass = F.multi_margin_loss if self.objective == "hinge" else F.cross_entropy
            return multiclass(outputs, targets)
        if self.objective == "hinge":
            signs = 2 * targets.to(outputs.dtype) - 1
            return F.relu(1 - signs * outputs).mean()
        return F.binary_cross_entropy_with_logits(outputs, targets.to(outputs.dtype))

    def evaluate(self, outputs: Tensor, targets: Tensor) -> dict[str, float]:
        with torch.no_grad():
            loss = self.loss(outputs, targets).item()
        predicted = outputs.argmax(-1) if outputs.ndim > targets.ndim else outputs > 0
        return {"loss": loss, "accuracy": (predicted == targets).cpu().double().mean().item()}

    def _folders(self) -> list[Path]:
        return search_folders("libsvm", self.data_dir, _SUBFOLDERS)

    def _source(self) -> _Source:
        return _Source(
            name=self.name if self.train is None else None,
            data_dir=self.data_dir,
            train=self.train,
            test=self.test,
            features=self.features if self.train is not None else DATASETS[self.name].features,
            validation=self.validation,
        )


_SUBFOLDERS = (".", "libsvm")


def files_of(name: Name, data_dir: str | None) -> list[Path]:
    """Return the paths of a named dataset's training file, and of its test file if it has one.

    Raises:
        DataError: if a file is missing from `data_dir`, corrupt or cannot be downloaded.
    """
    return obtain_files("libsvm", DATASETS[name].files, data_dir=data_dir, subfolders=_SUBFOLDERS)


@dataclass(frozen=True, kw_only=True)
class _Source:
    """The settings that determine the data, used as its cache key."""

    name: Name | None
    data_dir: str | None
    train: str | None
    test: str | None
    features: int | None
    validation: float

    def paths(self) -> list[Path]:
        if self.name is not None:
            return files_of(self.name, self.data_dir)
        return [Path(path).expanduser() for path in (self.train, self.test) if path is not None]


@file_cache(lambda source: (source.train, source.test), maxsize=4)
def _load(source: _Source) -> tuple[Data, int, int]:
    """Return the data, the number of features and the number of classes."""
    rows = read_svmlight_files(source.paths(), source.features, binary=source.name is not None)
    parts = [as_split(part) for part in rows]
    has_test_file = len(parts) == 2
    whole, test = parts if has_test_file else hold_out(parts[0], TEST_FRACTION)
    train, held = hold_out(whole, source.validation)
    features = source.features or max(part.features for part in rows)
    classes = len(rows[0].labels)
    if classes > 2:  # They may be meant as whole-number regression targets.
        note(f"{source.train}: predicting {classes:,} classes; for regression, use the CSV problem")
    return Data(train=train, validation=held, test=test), features, classes
