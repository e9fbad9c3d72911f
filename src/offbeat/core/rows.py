"""An append-only table that moves to a temporary file when it grows large.

`Trace` keeps each type of event in a `Rows`, so that long runs need bounded memory.
"""

from __future__ import annotations

import os
import tempfile
import threading
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import IO, Any

import numpy as np
from numpy.lib.format import dtype_to_descr, write_array_header_1_0
from numpy.typing import NDArray

ROWS_PER_ARRAY = 4096
"""The number of rows that are packed into an array at a time."""
MAX_BYTES = 8 << 20
"""The size in bytes above which packed rows move to the file."""
SHARED_BYTES = 1 << 30
"""The size at which a file takes no more loaded tables. It is freed only with the last of them."""


class Rows:
    """A table whose newest rows are tuples, older rows arrays, and oldest rows on disk.

    Only one thread at a time may append to it or read it.
    """

    _offset = 0
    """The position of the first row in the file, in bytes."""

    def __init__(self, columns: list[tuple[str, str]]) -> None:
        self.dtype = np.dtype(columns)
        self.clear()

    def clear(self) -> None:
        self._file: _File | None = None
        self._stored = 0
        """The number of rows in the file. `_packed` and then `_latest` hold the later rows."""
        self._packed: list[NDArray[np.void]] = []
        self._latest: list[tuple[float, ...]] = []

    def append(self, row: tuple[float, ...]) -> None:
        self._latest.append(row)
        if len(self._latest) >= ROWS_PER_ARRAY:
            self._pack()
            self._spill(MAX_BYTES)

    def extend(self, table: NDArray[np.void]) -> None:
        """Append the rows of a structured array with the same columns."""
        self._pack()
        self._packed.append(table.astype(self.dtype))
        self._spill(MAX_BYTES)

    def load(self, table: NDArray[np.void]) -> None:
        """Replace all rows. Large tables share a file, since a report may load hundreds."""
        self.clear()
        self._packed = [table := table.astype(self.dtype)]
        if table.nbytes > MAX_BYTES:
            with suppress(OSError):
                file = _shared_file()
                file.append(table)
                self._file, self._offset = file, file.size - table.nbytes
                self._stored, self._packed = len(table), []

    def since(self, start: int) -> NDArray[np.void]:
        """Return the rows from index `start` on, without copying earlier ones."""
        parts: list[NDArray[np.void]] = []
        for part in (self._map_file(), *self._packed, np.array(self._latest, dtype=self.dtype)):
            parts.append(part[start:])
            start = max(0, start - len(part))
        return np.concatenate(parts)

    def __len__(self) -> int:
        return self._stored + sum(map(len, self._packed)) + len(self._latest)

    def __iter__(self) -> Iterator[tuple[float, ...]]:
        return iter(self.table().tolist())

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_packed": [self.table()], "_latest": [], "_file": None, "_stored": 0}

    @property
    def last(self) -> tuple[float, ...] | None:
        """The last row, or None if the table is empty."""
        if not self._latest and len(self):
            return self.since(len(self) - 1)[0].item()
        return self._latest[-1] if self._latest else None

    def table(self) -> NDArray[np.void]:
        """Return all rows as a read-only array, which is memory-mapped if it is large."""
        self._pack()
        if self._stored:  # Move the remaining rows to the file too, so that one map covers all.
            self._spill(0)
            if not self._packed:
                return self._map_file()
        # The table is small or the disk is full, so merge all rows into one array in memory.
        if self._stored or len(self._packed) != 1:
            self._packed = [np.concatenate([self._map_file(), *self._packed])]
            self._file, self._stored = None, 0
        self._packed[0].flags.writeable = False
        return self._packed[0]

    def pieces(self) -> Iterator[bytes]:
        """Yield the bytes of `table()` without holding all of them in memory."""
        self._pack()
        rows_per_piece = max(1, MAX_BYTES // self.dtype.itemsize)
        for start in range(0, self._stored, rows_per_piece):
            yield self._map_file()[start : start + rows_per_piece].tobytes()
        yield from (part.tobytes() for part in self._packed)

    def save(self, file: IO[bytes]) -> None:
        """Write `table()` in the format of `np.save`."""
        descr = dtype_to_descr(self.dtype)
        header = {"descr": descr, "fortran_order": False, "shape": (len(self),)}
        write_array_header_1_0(file, header)
        file.writelines(self.pieces())

    def _pack(self) -> None:
        """Convert the newest rows from tuples to one array."""
        if self._latest:
            self._packed.append(np.array(self._latest, dtype=self.dtype))
            self._latest.clear()

    def _spill(self, limit: int) -> None:
        """Move the packed rows to the file if they exceed `limit` bytes and the disk has room."""
        if sum(part.nbytes for part in self._packed) > limit:
            with suppress(OSError):
                if self._file is None or self._file.is_shared:
                    file = _File()
                    file.append(self._map_file())
                    self._file, self._offset = file, 0
                while self._packed:
                    self._file.append(self._packed[0])
                    self._stored += len(self._packed.pop(0))

    def _map_file(self) -> NDArray[np.void]:
        """Memory-map the stored rows. Their pages are released when the array is freed."""
        if self._file is None or not self._stored:
            return np.empty(0, self.dtype)
        return np.asarray(np.memmap(self._file.stream, self.dtype, "r", self._offset, self._stored))


class _File:
    """An anonymous file that is closed with its last table."""

    def __init__(self, *, is_shared: bool = False) -> None:
        self.size, self.is_shared = 0, is_shared
        with ExitStack() as stack:
            self.stream = stack.enter_context(tempfile.TemporaryFile(buffering=0))
            weakref.finalize(self, stack.pop_all().close)

    def append(self, rows: NDArray[np.void]) -> None:
        self.stream.seek(self.size)  # Overwrite anything that a failed write has left.
        unwritten = np.ascontiguousarray(rows).view(np.uint8).data
        while unwritten:  # An unbuffered write may be partial.
            unwritten = unwritten[self.stream.write(unwritten) :]
        self.size += rows.nbytes


_SHARED_FILES = weakref.WeakValueDictionary[tuple[int, int], _File]()


def _shared_file() -> _File:
    """Return the file for this thread's loaded tables. A forked process gets its own."""
    owner = os.getpid(), threading.get_ident()
    if (file := _SHARED_FILES.get(owner)) is None or file.size >= SHARED_BYTES:
        file = _SHARED_FILES[owner] = _File(is_shared=True)
    return file
