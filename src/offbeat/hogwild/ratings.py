"""Read ratings in the MovieLens formats.

Each row is `user item rating timestamp`. The separator is a tab in u.data, a double colon in
ratings.dat, and a comma in ratings.csv, which also has a header.

Source: Harper, Konstan, "The MovieLens Datasets: History and Context", ACM TiiS 2015
(https://grouplens.org/datasets/movielens/).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from ..textio.tables import Table, read_table
from ..textio.text import DataError


@dataclass(frozen=True, kw_only=True, eq=False)
class Ratings:
    """Known entries of a matrix.

    Args:
        row: zero-based row of each entry; (N,) int64.
        column: zero-based column of each entry; (N,) int64.
        values: value of each entry; (N,).
        rows: number of rows.
        columns: number of columns.
    """

    row: NDArray[np.int64]
    column: NDArray[np.int64]
    values: NDArray[np.float64]
    rows: int
    columns: int

    def take(self, chosen: NDArray[np.int64]) -> Ratings:
        """Return the entries at the indices `chosen`, in a matrix of the same size."""
        return replace(
            self, row=self.row[chosen], column=self.column[chosen], values=self.values[chosen]
        )


def read_ratings(path: Path, least: float, most: float) -> Ratings:
    """Read a ratings file. Users become rows and items become columns, sorted by ID.

    Args:
        path: the file to read.
        least: the lowest valid rating.
        most: the highest valid rating.

    Raises:
        DataError: if a line cannot be parsed, a rating is out of range, or a user rates an item
            twice. The message names the line.
    """
    table = read_table(path, "ratings file", comments=True)
    if not len(table):
        raise DataError(f"{path} has no ratings")
    user, item, rating = _columns(table)
    row, column, values = _indices(table, user), _indices(table, item), table.numbers(rating)
    out_of_range = (values < least) | (values > most)
    if out_of_range.any():
        k = int(out_of_range.argmax())
        reason = f"rating {values[k]:g} is outside the range {least:g} to {most:g}"
        raise table.error(k, f"{reason}; for another scale, set the problem's least and most")
    rows, columns = int(row.max()) + 1, int(column.max()) + 1
    entries = row * columns + column
    first_occurrences = np.unique(entries, return_index=True)[1]
    if len(first_occurrences) < len(entries):  # Report the first repeated pair of user and item.
        k = int(np.setdiff1d(np.arange(len(entries)), first_occurrences)[0])
        first_line = table.line(int(np.argmax(entries == entries[k])))
        user_id, item_id = table.text(user)[k], table.text(item)[k]
        raise table.error(k, f"user {user_id} already rated item {item_id} on line {first_line}")
    return Ratings(row=row, column=column, values=values, rows=rows, columns=columns)


def _columns(table: Table) -> list[int]:
    """Return the positions of user, item and rating: by name, or else the first three."""
    if len(table.names) < 3:
        raise table.error(
            0,
            f"found fewer than three columns, starting with {table.text(0)[0][:40]!r}; separate "
            "user, item and rating with a comma, semicolon, tab, space, '|' or '::'",
        )
    by_name = [
        table.find("userId", "user"),
        table.find("movieId", "itemId", "productId", "movie", "item", "product"),
        table.find("rating", "score", "stars"),
    ]
    if None not in by_name:
        return [k for k in by_name if k is not None]
    # Use the first three columns other than an index, unless a recognized name contradicts that.
    index_names = ("", "#", "index")
    by_position = [k for k, name in enumerate(table.names) if name.lower() not in index_names][:3]
    pairs = zip(by_name, by_position, strict=True)
    if len(by_position) < 3 or any(named not in (None, usual) for named, usual in pairs):
        raise table.error(0, "expected columns user, item and rating, by name or in this order")
    return by_position


def _indices(table: Table, column: int) -> NDArray[np.int64]:
    """Number the distinct IDs of a column, which are integers or text, in sorted order."""
    if table.is_numeric(column):
        ids = table.numbers(column)
        invalid = (ids % 1 != 0) | (abs(ids) >= 2**53)  # Larger floats can merge two IDs.
    else:
        ids = np.array(table.text(column))
        invalid = ids == ""
    if invalid.any():
        k = int(invalid.argmax())
        raise table.error(k, f"{table.text(column)[k]!r:.200} is not a valid user or item ID")
    return np.unique(ids, return_inverse=True)[1]
