"""Encode the columns of a table as model inputs and targets."""

import re
from collections.abc import Collection, Sequence
from typing import Any, Literal
from unicodedata import normalize

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.problems.problem import DataError
from offbeat.problems.tasks.common import note
from offbeat.util.tables import MISSING, Table

Task = Literal["auto", "classification", "regression"]
MAX_INFERRED_CLASSES = 20
"""An integer target with more distinct values is taken to be a regression target."""
_MISSING_TEXT = MISSING - {"-", "none"}
_AMOUNT = re.compile(r"-?[$€£¥] ?-?\d[\d.,]*|-?\d[\d.,]* ?[^\d.,]{1,4}")
_IDENTIFIER = re.compile(r"(?i:index|(.*[ _.-])?id)|.*[a-z]I[dD]")


def categories(table: Table, name: str) -> list[str]:
    """Return a column's cells, with "" for missing values and 1.0 written as 1."""
    cells = table.text(name)
    plain = {
        cell: "" if cell.lower() in _MISSING_TEXT else re.sub(r"^(-?\d+)[.,]0$", r"\1", cell)
        for cell in set(cells)
    }
    return [plain[cell] for cell in cells]


def is_uninformative(table: Table, name: str) -> bool:
    """Return whether a column is empty, has no repeated text, or is a numeric ID."""
    if table.is_numeric(name) and not _IDENTIFIER.fullmatch(name):
        return False
    cells = [cell for cell in categories(table, name) if cell]
    return len(set(cells)) == len(cells)


def _note_doubtful_categories(table: Table, name: str) -> None:
    """Point out categories that look like numbers with units, or spellings of one value."""
    values, where = sorted(set(categories(table, name)) - {""}), f"{table.source}, column {name!r}"
    if values and all(map(_AMOUNT.fullmatch, values)):
        note(f"{where}: {values[0]!r} is read as a category; remove the units to get numbers")
    seen: dict[str, str] = {}
    for value in values:
        other = seen.setdefault(normalize("NFKC", value).casefold().rstrip("."), value)
        if other != value:
            note(f"{where}: {other[:40]!r} and {value[:40]!r} are read as different categories")
            return


class Features:
    """Imputation, scaling and one-hot encoding, fitted to the training `rows` only."""

    def __init__(
        self,
        table: Table,
        rows: Tensor,
        names: Sequence[str],
        categorical: Collection[str],
        max_categories: int,
    ) -> None:
        from sklearn.impute import SimpleImputer
        from sklearn.preprocessing import OneHotEncoder, StandardScaler

        self.numeric = [n for n in names if n not in categorical and table.is_numeric(n)]
        self.categorical = [n for n in names if n not in self.numeric]
        for name in self.categorical:
            _note_doubtful_categories(table, name)
        self._scaler: Any = StandardScaler()
        self._imputer: Any = SimpleImputer(
            strategy="median", add_indicator=True, keep_empty_features=True
        )
        self._one_hot: Any = OneHotEncoder(
            max_categories=max_categories, handle_unknown="infrequent_if_exist"
        )
        if self.numeric:
            filled = self._imputer.fit_transform(self._numbers(table)[rows.numpy()])
            self._scaler.fit(filled[:, : len(self.numeric)])
        if self.categorical:
            self._one_hot.fit(self._categories(table)[rows.numpy()])

    def encode(self, table: Table) -> Tensor:
        """Return float32 (rows, inputs): numbers, missing-value indicators, then categories."""
        parts: list[Any] = []
        if count := len(self.numeric):
            filled = self._imputer.transform(self._numbers(table))
            parts += [self._scaler.transform(filled[:, :count]), filled[:, count:]]
        if self.categorical:
            parts.append(self._one_hot.transform(self._categories(table)).astype(bool).toarray())
        return torch.from_numpy(np.concatenate(parts, axis=1, dtype=np.float32)).contiguous()

    def _numbers(self, table: Table) -> NDArray[np.float64]:
        return np.stack([table.numbers(name, missing=True) for name in self.numeric], 1)

    def _categories(self, table: Table) -> NDArray[np.object_]:
        return np.array([categories(table, name) for name in self.categorical], dtype=object).T


class Target:
    """The column to predict. `classes` is sorted, and empty for regression."""

    def __init__(self, table: Table, name: str, task: Task) -> None:
        self.name = name
        self._numeric = task == "regression" or table.is_numeric(name)
        if task == "classification" and self._numeric:
            try:
                table.numbers(name, missing=True)
            except DataError:  # Labels such as 1, 2 and "3+".
                self._numeric = False
        values = self._values(table)
        distinct, where = sorted(set(values.values())), f"column {name!r} of {table.source}"
        if len(distinct) < 2:
            raise DataError(f"{where} has fewer than two distinct values; choose another target")
        repeated = 2 * len(distinct) <= len(values)
        if task == "auto" and not self._numeric and not repeated:
            raise DataError(
                f"{where} has {len(distinct):,} different texts in {len(values):,} rows, such as "
                f"{distinct[0][:40]!r}; write plain numbers, choose another target, or set task "
                "to classification"
            )
        if task == "auto" and self._numeric:
            few = repeated and len(distinct) <= MAX_INFERRED_CLASSES
            task = "classification" if few and all(v % 1 == 0 for v in distinct) else "regression"
        self.classes = [] if task == "regression" else distinct
        if not self._numeric:
            _note_doubtful_categories(table, name)

    def encode(self, table: Table) -> tuple[Tensor, Tensor]:
        """Return the rows that have a target, and their class indices or float64 values."""
        if not (values := self._values(table)):
            raise DataError(f"column {self.name!r} of {table.source} is empty")
        rows = torch.tensor(list(values))
        if not self.classes:
            return rows, torch.tensor(list(values.values()), dtype=torch.float64)
        labels = {value: label for label, value in enumerate(self.classes)}
        for row, value in values.items():
            if value not in labels:
                raise table.error(row, f"class {value!r} does not occur in the training file")
        return rows, torch.tensor([labels[value] for value in values.values()])

    def _values(self, table: Table) -> dict[int, Any]:
        if not self._numeric:
            return {row: cell for row, cell in enumerate(categories(table, self.name)) if cell}
        numbers = table.numbers(self.name, missing=True)
        rows = np.flatnonzero(~np.isnan(numbers))
        return dict(zip(rows.tolist(), numbers[rows].tolist(), strict=True))
