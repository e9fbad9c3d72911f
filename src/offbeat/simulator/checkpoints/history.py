"""A simulation's append-only data. Each checkpoint appends the new entries to one file.

The data are *series*, such as the tables of the trace and the metrics. They grow throughout a run,
so they are not rewritten each time. A checkpoint stores only the length and checksum of the file at
that point (an `Extent`).
"""

from __future__ import annotations

import os
import zlib
from array import array
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from ...core.senders import NO_WORKER
from ...core.trace import STEP_WORKERS, TABLES, Rows
from ...encoding import decode, encode
from ...experiments.metrics import Metrics
from ...training.checkpoint import Extent
from ..simulation import Series

_PREFIX_BYTES = 8
"""The size in bytes of the length prefix of each record."""


class History:
    """A file of records, each with the new entries of every series."""

    def __init__(self, path: Path, series: Mapping[str, Series]) -> None:
        self._path = path
        self._series = series
        self._extent = Extent(0, 0)
        self._saved = dict.fromkeys(series, 0)
        """The number of entries of each series that are already in the file."""

    def append(self) -> Extent:
        """Append the new entries, overwriting any bytes that follow the last record."""
        record = encode(
            {name: _tail(series, self._saved[name]) for name, series in self._series.items()}
        )
        record = len(record).to_bytes(_PREFIX_BYTES, "little") + record
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("ab") as file:
            file.truncate(self._extent.bytes)
            file.write(record)
            file.flush()
            os.fsync(file.fileno())
        size, checksum = self._extent
        self._mark_saved(Extent(size + len(record), zlib.crc32(record, checksum)))
        return self._extent

    def load(self, extent: Extent) -> None:
        """Fill the series of a newly restored simulation from the file's first `extent.bytes`."""
        for series in self._series.values():
            if isinstance(series, Rows):
                series.clear()
        with self._path.open("rb") as file:
            while file.tell() < extent.bytes:
                record = decode(file.read(int.from_bytes(file.read(_PREFIX_BYTES), "little")))
                if STEP_WORKERS not in record:  # Format 7 added this series.
                    steps = np.frombuffer(record["steps"], TABLES["steps"])
                    record[STEP_WORKERS] = np.full(len(steps), NO_WORKER, "i4").tobytes()
                for name, series in self._series.items():
                    _extend(series, record[name])
        self._mark_saved(extent)

    def _mark_saved(self, extent: Extent) -> None:
        self._extent = extent
        self._saved = {name: len(series) for name, series in self._series.items()}


def _tail(series: Series, start: int) -> Any:
    """Return the entries from `start` on: dicts for the list of metrics, and otherwise bytes."""
    if isinstance(series, list):
        return [row.as_dict() for row in series[start:]]
    return (series[start:] if isinstance(series, array) else series.since(start)).tobytes()


def _extend(series: Series, tail: Any) -> None:
    if isinstance(series, list):
        series.extend(map(Metrics.from_dict, tail))
    elif isinstance(series, array):
        series.frombytes(tail)
    else:
        series.extend(np.frombuffer(tail, series.dtype))
