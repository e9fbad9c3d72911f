"""Open a training table: a delimited file, a Parquet file or a DataFrame."""

import hashlib
import os
import pickle
import re
import sys
from typing import TYPE_CHECKING, Any

import numpy as np

from offbeat.problems.problem import DataError
from offbeat.problems.tasks.common import import_extra, note
from offbeat.system.capacity import memory_capacity
from offbeat.textio.tables import Decimal, FrameTable, Table, is_missing, read_table
from offbeat.textio.text import read_text

# A path or a DataFrame, but a string after construction. Command lines can give only a path.
if TYPE_CHECKING:
    type Source = str | Any
else:
    Source = str

_MEMORY_PER_FILE_BYTE = 5
"""A lower bound on the memory that parsing takes per byte of a file."""


class FrameName(str):
    """Stands in for a DataFrame where a path is expected. Equal contents give equal names.

    `CSV` stores this string in its `path` field, so that it stays hashable and can be saved in a
    config. The DataFrame itself travels along in `frame`.
    """

    frame: Any


def wrap_dataframe(source: Any) -> Any:
    """Replace a DataFrame by a `FrameName` that holds a copy of it."""
    pandas: Any = sys.modules.get("pandas")
    if pandas is None or not isinstance(source, pandas.DataFrame):
        return source
    try:
        rows = pandas.util.hash_pandas_object(source).to_numpy().tobytes()
    except TypeError as error:
        raise DataError(f"the DataFrame must have one number or text per cell: {error}") from error
    digest = hashlib.sha256(rows + pickle.dumps(list(map(str, source.columns)), 4))
    name = FrameName(f"<DataFrame {digest.hexdigest()[:12]}>")
    name.frame = source.copy()
    return name


def is_header_data(table: Table) -> bool:
    """Return whether the header row is really data, because most names also occur as values.

    If only some names do, a notice is printed.
    """
    # Remove the suffixes, such as `.1`, that were added to repeated names.
    names = {k: re.sub(r"\.\d+$", "", n) for k, n in enumerate(table.names) if not is_missing(n)}
    # Check only files without numeric columns, since a name above numbers is clearly a header.
    if isinstance(table, FrameTable) or not names or any(map(table.is_numeric, names)):
        return False
    columns = [(table.cells(k), name) for k, name in names.items()]
    # `equals_name[column, row]` is whether that cell repeats its column's name.
    equals_name = np.array([cells.where(name.__eq__)[cells.codes] for cells, name in columns])
    # Ignore copies of the whole header row, because concatenated files repeat their header.
    name_recurs = (equals_name & ~equals_name.all(0)).any(1)
    if name_recurs.mean() > 0.5:
        return True
    if equals_name.any():
        _, example = columns[equals_name.any(1).argmax()]
        note(
            f"{table.source}: reading the first row as column names, although "
            f"{example!r} is also a value; if it is data, set problem.header to false"
        )
    return False


def open_table(
    source: str,
    header: bool | None,
    delimiter: str | None,
    decimal: Decimal | None,
    extended: bool,
    encoding: str | None,
) -> Table:
    """Read a path or a `FrameName`. See `read_table` for the other arguments.

    The check that a table fits in memory sees only the compressed size of a compressed file.
    """
    if isinstance(source, FrameName):
        return FrameTable(source.frame, "the DataFrame", decimal)
    if source.startswith("<DataFrame "):  # A `FrameName` from a saved config has no frame.
        raise DataError(
            f"the table {source} was not saved with the run; pass the DataFrame to CSV again, or "
            "write it to a file and set problem.path"
        )
    path = os.path.expanduser(source)
    size = os.path.getsize(path) if os.path.isfile(path) else 0
    if _MEMORY_PER_FILE_BYTE * size > (capacity := memory_capacity()):
        raise DataError(
            f"table {source} has {size / 1e9:.3g} GB, too much to read in {capacity / 1e9:.3g} GB "
            "of memory; use a sample of its rows, or stream it with Supervised"
        )
    if not (os.path.exists(path) and path.lower().endswith((".parquet", ".pq"))):
        options: dict[str, Any] = {"header": header, "delimiter": delimiter, "decimal": decimal}
        encoding = "utf-8" if encoding is None or _is_utf8(source) else encoding
        return read_table(source, "table", extended=extended, encoding=encoding, **options)
    arrow, parquet = (import_extra(name, "parquet") for name in ("pyarrow", "pyarrow.parquet"))
    try:
        # Threads would not survive the fork of worker processes.
        frame = parquet.ParquetFile(path).read(use_threads=False).to_pandas(use_threads=False)
    except (arrow.ArrowException, OSError) as error:
        raise DataError(f"table {source} cannot be read: {error}") from error
    return FrameTable(frame, source, decimal)


def _is_utf8(path: str) -> bool:
    """One `encoding` covers several tables, and would silently garble those that are in UTF-8."""
    try:
        return "\x1b" not in read_text(path)  # ISO 2022 consists of ASCII and escape sequences.
    except DataError:
        return False
