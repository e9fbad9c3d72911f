"""Classification and regression on a table.

`CSV` gets its data from `_fit`, through the cache `_load`. `_fit` reads the table, splits its rows,
infers the column types (`column_types`) and encodes them (`columns`). Branches on `_version` keep
the rules of each data version; see `user_data`.
"""

import copy
import math
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from numbers import Integral
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, get_args

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from offbeat.problems.classification import accuracy
from offbeat.problems.data_versions import DataVersion
from offbeat.problems.holdout import check_fraction
from offbeat.problems.partition import group_numbers
from offbeat.problems.problem import Accumulator, Data, DataError, Problem, Split, Summary
from offbeat.problems.tasks.column_types import Categories, Column, infer, type_by_majority
from offbeat.problems.tasks.columns import (
    Features,
    Target,
    Task,
    is_identifier,
    is_unique,
    note_free_text,
)
from offbeat.problems.tasks.common import ANY_CLASSES, note, store_paths_as_text
from offbeat.problems.tasks.table_sources import (
    FrameName,
    Source,
    is_header_data,
    open_table,
    wrap_dataframe,
)
from offbeat.problems.tasks.user_data import TEST_FRACTION, UserData
from offbeat.textio.tables import Decimal, Table
from offbeat.textio.text import check_encoding
from offbeat.util.arguments import require_at_least
from offbeat.util.fields import DERIVED, OMIT_DEFAULT, Default
from offbeat.util.file_cache import file_cache

Columns = tuple[str | int, ...] | str
_MAX_LISTED = 50
"""The most columns of one type that are listed by name."""


@dataclass(frozen=True, kw_only=True)
class CSV(UserData, Problem):
    """Predicts one column of a table from the others with a multilayer perceptron.

    Numbers, amounts, dates and times are standardized, and clipped far outside their training
    range; missing values get the median and an indicator. Text is one-hot encoded.
    All statistics come from the training split. Regression minimizes
    the squared error of the standardized target, and reports `r2`, and `rmse` and `mae` in the
    target's units. Columns are given by name or zero-based position; separate several by commas.

    Numbers may have units, as in $1,200, 12% or 5 kg. Dates and times also give the sine and cosine
    of their position in the year, week and day. Empty cells, NA, null and ? are missing values.

    Files may be compressed as .gz, .bz2 or .xz. Empty rows, titles above the header and an unnamed
    index column are skipped. Column names match regardless of case, spaces and underscores. In a
    comma-separated file, "1,234" means 1234.

    If training diverges with the default learning rate, `simulate` lowers it with a notice.
    Other commands do not.

    Args:
        path: a delimited file, which may be compressed, a .parquet file or a pandas DataFrame.
        target: the column to predict. Default: the last. Rows where it is missing are skipped.
        task: auto selects classification for text and for up to 20 distinct, repeated integers.
        test: a test table with the same columns. By default, 20% of the rows are held out.
        features: the input columns. Default: all but IDs, empty columns and text without repeats.
        ignore: columns to exclude from the inputs.
        categorical: other columns to one-hot encode, such as postal codes.
        max_categories: maximum inputs per categorical column; the rarest values share one.
        hidden: number of units per hidden layer.
        layers: number of hidden layers; 0 gives linear or logistic regression.
        batch_size: batch size per worker. The default is lowered if there are too few rows.
        validation: fraction of the training data held out for validation.
        header: whether the first row contains column names. Detected by default.
        delimiter: the column separator. Detected by default.
        decimal: the decimal separator. Detected by default.
        dayfirst: whether 01/02/2024 is in February. Detected by default.
        missing: further values that mean a missing cell, such as unknown or -999. With "", only
            empty cells of text columns are missing, so a class can be called NA.
        group: the column that partition ByGroup splits by. It is an input only if in `features`.
        encoding: the encoding of tables that are not in UTF-8, such as cp1252 or utf-16.

    Raises:
        ValueError: if a field is out of range.
    """

    summary: ClassVar[Summary | None] = Summary(
        samples="any table", inputs="columns", classes=ANY_CLASSES, source="--problem.path"
    )
    imports: ClassVar[tuple[str, ...]] = ("sklearn.impute", "sklearn.preprocessing")

    path: Source
    target: str | int = -1
    task: Task = "auto"
    test: Source | None = None
    features: Columns = ()
    ignore: Columns = ()
    categorical: Columns = ()
    max_categories: int = 100
    hidden: int = 64
    layers: int = 1
    batch_size: int = Default(16)
    validation: float = 0.1
    header: bool | None = None
    delimiter: str | None = None
    decimal: Decimal | None = None
    dayfirst: bool | None = field(default=None, metadata=OMIT_DEFAULT)
    missing: tuple[str | float, ...] | str = field(default=(), metadata=OMIT_DEFAULT)
    group: str | int | None = field(default=None, metadata=OMIT_DEFAULT)
    encoding: str | None = field(default=None, metadata=OMIT_DEFAULT | DERIVED)
    _version: DataVersion = field(default=3, repr=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        store_paths_as_text(self)
        vars(self).update(path=wrap_dataframe(self.path), test=wrap_dataframe(self.test))
        for name, types, expected in (
            ("path", str, "a file name or a pandas DataFrame"),
            ("test", str | None, "a file name or a pandas DataFrame"),
            ("target", str | Integral, "the name or position of one column"),
        ):
            if not isinstance(value := getattr(self, name), types):
                raise ValueError(f"{name} must be {expected}, not {type(value).__name__}")
        check_encoding(self.encoding)
        check_fraction(self.validation)
        require_at_least(0, layers=self.layers)
        require_at_least(1, hidden=self.hidden)
        require_at_least(2, max_categories=self.max_categories)
        if self.task not in get_args(Task):
            raise ValueError(
                f"task must be one of {', '.join(get_args(Task))}, not {self.task!r:.200}"
            )
        for name in ("features", "ignore", "categorical", "missing"):
            value = getattr(self, name)
            if name == "missing" and isinstance(value, str) and not value:
                continue  # Unlike (), it turns the usual markers off.
            columns = filter(None, value.split(",")) if isinstance(value, str) else value
            object.__setattr__(self, name, tuple(columns))

    @property
    def classes(self) -> list[Any]:
        """The class labels, in the order of the model's outputs; empty for regression."""
        return list(_load_unambiguous(self).target.classes)

    def model(self) -> nn.Module:
        inputs, _ = next(self.data().train.batches(1))
        sizes = [inputs.shape[1], *[self.hidden] * self.layers]
        hidden = [layer for pair in pairwise(sizes) for layer in (nn.Linear(*pair), nn.ReLU())]
        return nn.Sequential(*hidden, nn.Linear(sizes[-1], len(self.classes) or 1))

    def data(self) -> Data:
        return _load_unambiguous(self).data

    def available(self) -> bool:
        return all(Path(path).expanduser().is_file() for path in _files(self))

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return (F.mse_loss if targets.is_floating_point() else F.cross_entropy)(outputs, targets)

    def evaluate(self, outputs: Tensor, targets: Tensor) -> dict[str, float]:
        means = super().evaluate(outputs, targets)
        if not targets.is_floating_point():
            return means | {"accuracy": accuracy(outputs, targets)}
        return means | {"mae": F.l1_loss(outputs, targets).item() * _load.latest(self).scale}

    def accumulators(self) -> Mapping[str, Accumulator]:
        return {} if _load.latest(self).target.classes else {"r2": _R2()}

    def derived_metrics(self, means: Mapping[str, float]) -> dict[str, float]:
        fitted = _load.latest(self)
        return {} if fitted.target.classes else {"rmse": math.sqrt(means["loss"]) * fitted.scale}

    @torch.no_grad()
    def predict(self, model: nn.Module, path: Source | Path) -> list[Any]:
        """Return the class label, or the value in the target's units, for each row of a table."""
        fitted = _load.latest(self)
        source = os.fspath(path) if isinstance(path, Path) else wrap_dataframe(path)
        inputs = fitted.features.encode(_read(self, source, fitted.has_header))
        outputs = model(inputs.to(next(model.parameters()).device)).cpu()
        if classes := fitted.target.classes:
            return [classes[label] for label in outputs.argmax(1).tolist()]
        return in_target_units(self, outputs.flatten()).tolist()


def in_target_units(problem: CSV, values: Tensor) -> Tensor:
    """Undo the standardization of a regression's outputs or targets, in float64 on the CPU."""
    fitted = _load.latest(problem)
    return values.cpu().double() * fitted.scale + fitted.mean


class _R2:
    """The coefficient of determination; NaN if all targets are equal."""

    def __init__(self) -> None:
        self._targets: list[Tensor] = []
        self._residual = 0.0

    def update(self, outputs: Tensor, targets: Tensor) -> None:
        self._targets.append(targets)
        self._residual += F.mse_loss(outputs, targets, reduction="sum").item()

    def compute(self) -> float:
        targets = torch.cat(self._targets)
        total = targets.var(correction=0).item() * len(targets)
        return 1 - self._residual / total if total else math.nan


class _Fitted(NamedTuple):
    """The encoded data and its encoders. `mean` and `scale` standardize a regression target."""

    data: Data
    features: Features
    target: Target
    mean: float
    scale: float
    has_header: bool


def _is_position(column: str | int) -> bool:
    return re.fullmatch(r"-?\d+", str(column).strip()) is not None


def _read(problem: CSV, source: str, has_header: bool = True) -> Table:
    """Read a table. For test and prediction tables, `has_header` is that of the training table."""
    # A target that is given by name implies a header.
    header = True if problem.header is None and not _is_position(problem.target) else problem.header
    options = problem.delimiter, problem.decimal, problem._version > 1, problem.encoding
    table = open_table(source, header, *options)
    # If the header was only guessed, reread without one when there is evidence against the guess.
    is_guessed = header is None and table.has_header and problem._version > 2
    if is_guessed and (not has_header or is_header_data(table)):
        table = open_table(source, False, *options)
    if problem._version > 2 and problem.decimal is None:
        table.on_mixed_decimals = partial(note, once=True)
    if not len(table):
        raise DataError(f"{table.source} has no data rows")
    if problem.missing == "":
        table.missing_labels = frozenset()
    elif problem.missing:
        table.mark_missing([str(value).removesuffix(".0") for value in problem.missing])
    return table


def _column_name(table: Table, column: str | int) -> str:
    """Return a column's name as the table spells it. 2020 is tried as a name, then a position."""
    by_position = _is_position(column) and str(column) not in table.names
    return table.names[table.position(int(column) if by_position else str(column))]


def _column_type(problem: CSV, table: Table, name: str, *, is_categorical: bool) -> Column:
    if is_categorical or problem._version == 1:
        return type_by_majority(table, name)
    return infer(table, name, problem.dayfirst, times=problem._version > 2)


def _declared_categorical(problem: CSV, table: Table) -> set[str]:
    """Return the columns that the user, or a DataFrame's dtypes, declare to be categorical."""
    return {_column_name(table, column) for column in problem.categorical} | table.codes


def _make_target(problem: CSV, table: Table) -> Target:
    """Return the target. Declaring it categorical selects classification if `task` is auto."""
    name = _column_name(table, problem.target)
    is_labels = name in _declared_categorical(problem, table)
    task = "classification" if is_labels and problem._version > 1 else "auto"
    task = task if problem.task == "auto" else problem.task
    column = _column_type(problem, table, name, is_categorical=task == "classification")
    return Target(table, column, task)


def _select_inputs(problem: CSV, table: Table, target: str) -> tuple[list[Column], list[str]]:
    """Return the input columns, and the names of those that are left out as uninformative."""
    # "" is the name of an unnamed column, such as the index that pandas writes.
    excluded = {"", target, *(_column_name(table, column) for column in problem.ignore)}
    chosen = [_column_name(table, column) for column in problem.features]
    if problem.group is not None and not chosen:
        excluded.add(_column_name(table, problem.group))
    categorical = _declared_categorical(problem, table)
    table.load_text(categorical)
    columns: list[Column] = []
    unused: list[str] = []
    for name in (name for name in chosen or table.names if name not in excluded):
        if not chosen and is_identifier(table, name, problem._version):
            unused.append(name)
            continue
        column = _column_type(problem, table, name, is_categorical=name in categorical)
        if not chosen and isinstance(column, Categories) and is_unique(table, name):
            unused.append(name)
        else:
            columns.append(Categories(name) if name in categorical else column)
    if not columns:
        ignored = f" ({unused[0]!r} is empty, an ID or free text)" if unused else ""
        raise DataError(
            f"{table.source} has no input columns besides the target {target!r}{ignored}; "
            "check delimiter, features and ignore"
        )
    return columns, unused


def _describe_columns(
    table: Table, rows: int, target: Target, columns: list[Column], unused: list[str]
) -> str:
    """Return the notice that tells the user how each column was interpreted."""
    task = f"{len(target.classes):,} classes" if target.classes else "regression"
    lines = [f"{table.source}: predicting {target.name!r} ({task}) from {rows:,} rows"]
    groups: dict[str, list[str]] = {}
    for column in columns:
        groups.setdefault(column.kind, []).append(str(column))
    for kind, names in (groups | {"ignored (empty, ID or unique text)": unused}).items():
        more = f" and {len(names) - _MAX_LISTED:,} more" if len(names) > _MAX_LISTED else ""
        lines += [f"  {kind}: {', '.join(names[:_MAX_LISTED])}{more}"] if names else []
    return "\n".join(lines)


def _labeled_rows(table: Table, target: Target) -> Split:
    """Return row numbers as inputs, with their targets."""
    rows = Split(*target.encode(table))
    if skipped := len(table) - len(rows):
        text = (
            f"{table.source}: skipping {skipped:,} of {len(table):,} rows without {target.name!r}"
        )
        if target.classes and isinstance(target.classes[0], str):
            labels = filter(None, table.cells(target.name).values)
            if marker := next((t for t in labels if t.lower() in table.missing_labels), None):
                text += f"; if {marker!r} is a class, set problem.missing to ''"
        note(text)
    return rows


def _group_numbers(problem: CSV, table: Table, rows: Tensor) -> Tensor | None:
    """Return the group number of each training row, or None without a `group` column."""
    if problem.group is None:
        return None
    ids = table.text(name := _column_name(table, problem.group))
    if empty := [row for row in rows.tolist() if not ids[row]]:
        raise table.error(empty[0], f"group column {name!r} is empty; every row needs a group")
    distinct = {ids[row] for row in rows.tolist()}
    note(f"{table.source}: {name!r} has {len(distinct):,} training groups for partition ByGroup")
    # Point out IDs that differ only in case. `folded` keeps one spelling of each.
    folded = {id.casefold(): id for id in sorted(distinct)}
    if alike := sorted(distinct - {*folded.values()}):
        note(f"{table.source}: {alike[0]!r} and {folded[alike[0].casefold()]!r} are two groups")
    are_integers = all(id.removesuffix(".0").isdecimal() for id in distinct)
    width = max(map(len, ids)) if are_integers else 0  # Padding sorts 2 before 10.
    return group_numbers([id.rjust(width) for id in ids], len(table))[rows]


def _files(problem: CSV) -> list[str]:
    paths = (problem.path, problem.test)
    return [path for path in paths if path and not isinstance(path, FrameName)]


@file_cache(_files)
def _load(problem: CSV) -> _Fitted:
    """Return the fitted data, using a cache key without the settings that do not affect it."""
    key = copy.copy(problem)
    vars(key).update(hidden=0, layers=0, batch_size=0)
    return _load_shared(key)


def _load_unambiguous(problem: CSV) -> _Fitted:
    """Like `_load`, but raise DataError if two classes may be spellings of one."""
    fitted = _load(problem)
    if fitted.target.spellings and problem.task == "auto" and not problem._is_saved:
        one, other = fitted.target.spellings[:2]
        raise DataError(
            f"column {fitted.target.name!r} has the classes {one[:40]!r} and {other[:40]!r}; spell "
            "them alike, or to keep them apart, set task to classification"
        )
    return fitted


@file_cache(_files)
def _load_shared(problem: CSV) -> _Fitted:
    """Load the data once for all problems that differ only in their model or batch size."""
    import sklearn

    try:
        with sklearn.config_context(assume_finite=True, skip_parameter_validation=True):
            return _fit(problem)
    except MemoryError:
        raise DataError(f"table {problem.path} does not fit in memory; use fewer rows") from None


def _fit(problem: CSV) -> _Fitted:
    # Until they are encoded, the splits hold row numbers as their `inputs`.
    table = _read(problem, problem.path)
    target = _make_target(problem, table)
    train = labeled = _labeled_rows(table, target)
    if len(train) < 3:
        raise DataError(f"{table.source} has {len(train)} labeled rows; at least 3 are required")
    test_table = None if problem.test is None else _read(problem, problem.test, table.has_header)
    if test_table is None:
        train, test = problem._hold_out(train, TEST_FRACTION)
    else:
        test = _labeled_rows(test_table, target)
    train, validation = problem._hold_out(train, problem.validation)

    columns, unused = _select_inputs(problem, table, target.name)
    features = Features(columns, problem.max_categories, clip=problem._version > 2)
    if test_table is None:
        inputs = features.fit_encode(table, [train.inputs, validation.inputs, test.inputs])
    else:
        inputs = features.fit_encode(table, [train.inputs, validation.inputs])
        inputs.append(features.encode(test_table)[test.inputs])
    mean, scale = 0.0, 1.0
    if not target.classes:
        mean, scale = train.targets.mean().item(), train.targets.std(correction=0).item() or 1.0

    def split(encoded: Tensor, rows: Split) -> Split:
        if target.classes:
            return Split(encoded, rows.targets)
        return Split(encoded, ((rows.targets[:, None] - mean) / scale).float())

    note(_describe_columns(table, len(labeled), target, columns, unused))
    declared = _declared_categorical(problem, table)
    for column in columns:
        if isinstance(column, Categories) and column.name not in declared:
            note_free_text(table, column.name, labeled.inputs.numpy())
    data = Data(split(inputs[0], train), split(inputs[1], validation), split(inputs[2], test))
    data = replace(data, indices=train.inputs, groups=_group_numbers(problem, table, train.inputs))
    return _Fitted(data, features, target, mean, scale, table.has_header)
