"""Encode the columns of a table as the inputs and targets of the `CSV` problem.

A text column is read as `Cells`: `values` has its distinct values, and `codes` has each row's index
into them. The value "" is a missing cell, so `cells.where(bool)` selects the other values.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import compress
from typing import Any, Literal
from unicodedata import normalize

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.problems.problem import DataError
from offbeat.problems.tasks.column_types import (
    IDENTIFIER_NAME,
    MAX_LABELS,
    Amounts,
    Categories,
    Column,
    Numbers,
)
from offbeat.problems.tasks.common import note
from offbeat.system.capacity import memory_capacity
from offbeat.textio.tables import Cells, Table

Task = Literal["auto", "classification", "regression"]
_OneHotPositions = tuple[int, list[NDArray[np.int32]]]
_SERIAL_NUMBER = re.compile(r"(.*[ _.-])?[Nn][or]\.?")  # Names such as "No." and "order_nr".


def is_identifier(table: Table, name: str, version: int) -> bool:
    """Return whether a column is named like an ID and has no repeated value."""
    match = IDENTIFIER_NAME.fullmatch(name) or (version > 1 and _SERIAL_NUMBER.fullmatch(name))
    return bool(match) and is_unique(table, name)


def is_unique(table: Table, name: str) -> bool:
    """Return whether a column is empty or has no repeated value."""
    if table.is_plain(name):
        values = table.numbers(name, missing=True)
        # Compare as floats only if all are present and exact. Otherwise compare the text.
        if (abs(values) < 2**53).all():
            return not (np.diff(np.sort(values)) == 0).any()
    cells = Categories(name).read(table)
    return bool((cells.counts()[cells.where(bool)] == 1).all())


def _note_spellings(table: Table, name: str, values: Sequence[str]) -> None:
    """Print a notice if two categories look like different spellings of one value."""
    seen: dict[str, str] = {}
    for value in filter(None, values[:1000]):
        other = seen.setdefault(normalize("NFKC", value).casefold().rstrip("."), value)
        if other != value:
            where = f"{table.source}, column {name!r}"
            note(f"{where}: {other[:40]!r} and {value[:40]!r} are read as different categories")
            return


def note_free_text(table: Table, name: str, rows: NDArray[Any]) -> None:
    """Print a notice if most values of a categorical column are unique."""
    cells = Categories(name).read(table)
    counts = np.bincount(cells.codes[rows], minlength=len(cells.values))[cells.where(bool)]
    num_unique = (counts == 1).sum()
    if num_unique > max(MAX_LABELS, counts.sum() / 2):
        note(
            f"{table.source}: {table.describe(name)} looks like free text or IDs: {num_unique:,} "
            f"of {counts.sum():,} values are unique. Each is a category, so the model cannot learn "
            "from its words; add it to problem.ignore, or encode it yourself"
        )


def _indices_in(cells: Cells, known: dict[Any, int]) -> NDArray[np.int64]:
    """Return each value's index in `known`, or -1."""
    return np.array([known.get(value, -1) for value in cells.values], np.int64)


def _median(values: NDArray[np.float64]) -> float:
    """Return the median several times faster than the imputer, which sorts a masked array."""
    return float(np.median(values)) if len(values) else 0.0


class Features:
    """Encodes the input columns by imputation, scaling and one-hot encoding.

    With `clip`, numbers stay within a standard deviation of the range of the training rows.
    """

    def __init__(self, columns: Sequence[Column], max_categories: int, clip: bool = False) -> None:
        from sklearn.impute import SimpleImputer
        from sklearn.preprocessing import StandardScaler

        self._numeric = [column for column in columns if isinstance(column, Numbers)]
        self._categorical = [column for column in columns if isinstance(column, Categories)]
        self._scaler: Any = StandardScaler()
        median: Any = _median
        self._imputer: Any = SimpleImputer(
            strategy=median, copy=False, add_indicator=True, keep_empty_features=True
        )
        self._one_hot: list[tuple[dict[str, int], Any]] = []
        """For each categorical column, the index of each value and the encoder of those indices."""
        self._max_categories, self._clip = max_categories, clip
        self._bounds: tuple[Any, Any] | None = None  # The (low, high) limits for `clip`.
        self._input_columns: list[str] = []
        """The name of the column that each numeric input comes from."""

    def fit_encode(self, table: Table, splits: Sequence[Tensor]) -> list[Tensor]:
        """Fit to the rows in `splits[0]`, and return the encoded inputs of every split."""
        from sklearn.preprocessing import OneHotEncoder

        numbers, cells = self._read(table)
        train, *others = (rows.numpy() for rows in splits)
        filled = numbers.take(train, 0)
        if self._numeric:
            filled = self._imputer.fit_transform(filled)
            train_numbers = filled[:, : numbers.shape[1]]  # Without the missing-value indicators.
            self._scaler.fit(train_numbers)
            if self._clip:
                margin = np.sqrt(self._scaler.var_)
                self._bounds = train_numbers.min(0) - margin, train_numbers.max(0) + margin
                self._clip_outliers(table, numbers, np.concatenate(others))
        for column, column_cells in zip(self._categorical, cells, strict=True):
            known = {value: k for k, value in enumerate(sorted(column_cells.values))}
            _note_spellings(table, column.name, list(known))
            encoder = OneHotEncoder(
                max_categories=self._max_categories, handle_unknown="infrequent_if_exist"
            )
            encoder.fit(_indices_in(column_cells, known)[column_cells.codes[train], None])
            self._one_hot.append((known, encoder))
        positions = self._hot_positions(table, cells, filled.shape[1])
        inputs = [self._assemble(filled, positions, train)]
        return inputs + [
            self._assemble(self._impute(numbers.take(rows, 0)), positions, rows) for rows in others
        ]

    def encode(self, table: Table) -> Tensor:
        """Return float32 (rows, inputs): numbers, missing-value indicators, then categories."""
        numbers, cells = self._read(table)
        self._clip_outliers(table, numbers, slice(None))
        filled = self._impute(numbers)
        positions = self._hot_positions(table, cells, filled.shape[1])
        return self._assemble(filled, positions, slice(None))

    def _read(self, table: Table) -> tuple[NDArray[np.float64], list[Cells]]:
        """Return the numeric inputs (rows, n), and the cells of each categorical column."""
        table.load_text(column.name for column in self._categorical)
        # Each part has shape (inputs, rows). The empty one allows a table without numeric columns.
        parts = [np.empty((0, len(table))), *(column.read(table).T for column in self._numeric)]
        pairs = zip(self._numeric, parts[1:], strict=True)
        self._input_columns = [column.name for column, part in pairs for _ in part]
        numbers = np.ascontiguousarray(np.concatenate(parts).T)
        return numbers, [column.read(table) for column in self._categorical]

    def _clip_outliers(self, table: Table, numbers: NDArray[np.float64], rows: Any) -> None:
        """Clip the numbers of `rows` in place, and print a notice if any change."""
        if self._bounds is None:
            return
        part, (low, high) = numbers[rows], self._bounds
        if (beyond := (part < low) | (part > high)).any():
            names = dict.fromkeys(compress(self._input_columns, beyond.any(0)))
            listed = ", ".join(map(repr, [*names][:5])) + (", ..." if len(names) > 5 else "")
            note(
                f"{table.source}: clipping {listed} in {beyond.any(1).sum():,} of {len(part):,} "
                "unseen rows, whose values are far outside the range of the training rows"
            )
            numbers[rows] = part.clip(low, high)

    def _impute(self, numbers: NDArray[np.float64]) -> NDArray[np.float64]:
        return self._imputer.transform(numbers) if self._numeric else numbers

    def _hot_positions(self, table: Table, cells: list[Cells], start: int) -> _OneHotPositions:
        """Return the total number of inputs, and an array (rows,) for each categorical column.

        The array has the index of the input that is 1 in each row, or -1 if none is. The first
        column's inputs begin at index `start`, after the numeric inputs.
        """
        positions: list[NDArray[np.int32]] = []
        for column_cells, (known, encoder) in zip(cells, self._one_hot, strict=True):
            # One sparse row per distinct value, which is empty if the value is unknown.
            block = encoder.transform(_indices_in(column_cells, known)[:, None])
            by_value = np.full(len(column_cells.values), -1, np.int32)
            by_value[np.diff(block.indptr) > 0] = start + block.indices
            positions.append(by_value[column_cells.codes])
            start += block.shape[1]
        if 4 * len(table) * start > memory_capacity():  # float32 has 4 bytes.
            raise DataError(
                f"{table.source} does not fit in memory as {len(table):,} rows of {start:,} "
                "inputs; use fewer rows, set problem.ignore or lower problem.max_categories"
            )
        return start, positions

    def _assemble(
        self, filled: NDArray[np.float64], positions: _OneHotPositions, rows: NDArray[Any] | slice
    ) -> Tensor:
        """Assemble the inputs of `rows`. `filled` has the imputed numbers of only those rows."""
        width, columns = positions
        inputs = np.zeros((len(filled), width), np.float32)
        row_starts = np.arange(0, inputs.size, width)
        for hot in (column[rows] for column in columns):
            inputs.ravel()[(row_starts + hot)[hot >= 0]] = 1
        if self._numeric:
            count = self._scaler.n_features_in_  # The indicators that follow are not scaled.
            inputs[:, :count] = self._scaler.transform(filled[:, :count], copy=False)
            inputs[:, count : filled.shape[1]] = filled[:, count:]
        return torch.from_numpy(inputs)


class Target:
    """The column to predict. `classes` is sorted, and empty for regression."""

    def __init__(self, table: Table, column: Column, task: Task) -> None:
        self.name = name = column.name
        self._column = self._target_type(table, column, task)
        is_text = isinstance(self._column, Categories)
        rows, values, _ = self._read_targets(table)
        where = f"column {name!r} of {table.source}"
        if len(values) < 2:
            raise DataError(f"{where} has fewer than two distinct values; choose another target")
        # Classes are expected to have at least two rows each on average.
        repeated = 2 * len(values) <= len(rows)
        if task == "auto" and is_text and not repeated:
            raise DataError(
                f"{where} has {len(values):,} different texts in {len(rows):,} rows, such as "
                f"{values[0][:40]!r}; write plain numbers, choose another target, or set task "
                "to classification"
            )
        if task == "auto" and not is_text:
            are_few_integers = repeated and len(values) <= MAX_LABELS and not (values % 1).any()
            task = "classification" if are_few_integers else "regression"
        self.classes: list[Any] = [] if task == "regression" else values.tolist()
        self.spellings: list[str] = []
        """Classes that differ only in letter case, and are not single letters."""
        if is_text:
            by_folded: dict[str, list[str]] = {}
            for value in self.classes:
                by_folded.setdefault(value.casefold(), []).append(value)
            groups = list(by_folded.values())
            self.spellings = next((g for g in groups if len(g) > 1 and len(g[0]) > 1), [])
            _note_spellings(table, name, [group[0] for group in groups])

    def encode(self, table: Table) -> tuple[Tensor, Tensor]:
        """Return the rows that have a target, and their class indices or float64 values."""
        rows, values, codes = self._read_targets(table)
        if not len(rows):
            raise DataError(f"column {self.name!r} of {table.source} is empty")
        if self.classes:
            labels = {value: label for label, value in enumerate(self.classes)}
            indices = [labels.get(value, -1) for value in values.tolist()]
            # Accept an unknown class only if it is a known one with a trailing period.
            for k in np.flatnonzero(np.array(indices) < 0).tolist():
                value = values.tolist()[k]
                if not (isinstance(value, str) and value.rstrip(".") in labels):
                    message = f"class {value!r:.200} does not occur in the training file"
                    raise table.error(rows[np.argmax(codes == k)], message)
                note(f"{table.source}: reading class {value!r} as {value.rstrip('.')!r}")
                indices[k] = labels[value.rstrip(".")]
            values = np.array(indices, np.int64)
        return torch.from_numpy(rows), torch.from_numpy(values[codes])

    @staticmethod
    def _target_type(table: Table, column: Column, task: Task) -> Column:
        """Return how to read the target for this task: as numbers, amounts or categories."""
        name = column.name
        if task == "regression":
            return column if isinstance(column, Amounts) else Numbers(name)
        if isinstance(column, Amounts):
            max_classes = min(MAX_LABELS, len(table) // 2)
            is_label = task == "classification" or len(table.cells(name).values) <= max_classes
            return Categories(name) if is_label else column
        if type(column) is Numbers:  # Dates and times, which are subclasses, become categories.
            if task == "auto":
                return column
            with suppress(DataError):  # Labels such as 1, 2 and "3+" are text.
                column.read(table)
                return column
        return Categories(name)

    def _read_targets(
        self, table: Table
    ) -> tuple[NDArray[np.intp], NDArray[Any], NDArray[np.intp]]:
        """Return the rows with a target, the sorted distinct targets, and indices into those."""
        if isinstance(self._column, Numbers):
            numbers = self._column.read(table)[:, 0]
            rows = np.flatnonzero(~np.isnan(numbers))
            return rows, *np.unique(numbers[rows], return_inverse=True)
        cells = self._column.read(table)
        known = {value: k for k, value in enumerate(sorted(filter(None, cells.values)))}
        codes = _indices_in(cells, known)[cells.codes]
        return np.flatnonzero(codes >= 0), np.array(list(known), dtype=object), codes[codes >= 0]
