"""The quorum's verdicts that a worker with `min_workers` received, stored next to its journal.

A verdict is a decision on a reduction or on the membership (`collectives/elastic/quorum.py`).
Replay has no quorum, so it reads them from this file. The file has one JSON value per line: a
header, then the verdicts in order.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from ...collectives.elastic import Verdict
from .journal import JournalError

VERDICTS_SUFFIX = ".verdicts"


class Header(NamedTuple):
    """The first line of a verdict file, which describes the process that wrote it."""

    incarnation: int
    """The number of earlier processes with the same rank."""
    joining: bool
    """Whether the process joined a running job, and so got its state from a peer."""
    peers: list[int]
    """The incarnation of each rank when the journal began."""
    machines: list[int]
    """The machine of each rank, for the choice of the all-reduce algorithm."""
    slice_bytes: int | None = None
    """The size of the slices in which workers send their state, or None for one message."""


class Incarnation(NamedTuple):
    """The recording of one process."""

    journal: Path
    header: Header
    verdicts: list[Verdict]


class VerdictLog:
    """Writes a verdict file, unbuffered so that it is complete if the process is killed."""

    def __init__(self, journal: Path, header: Header) -> None:
        self._file = journal.with_suffix(VERDICTS_SUFFIX).open("wb", buffering=0)
        self.append(header)

    def append(self, value: Header | Verdict) -> None:
        self._file.write(json.dumps(value).encode() + b"\n")

    def close(self) -> None:
        self._file.close()


def files_of(folder: Path, rank: int) -> Iterator[Path]:
    """Yield the recorded files of all processes that had this rank."""
    return folder.glob(f"node-{rank}[.-]*")


def read_incarnations(folder: Path, rank: int) -> list[Incarnation]:
    """Return the recordings of a rank, oldest first. Raises JournalError if one is corrupt."""
    recordings: list[Incarnation] = []
    for path in files_of(folder, rank):
        if path.suffix != VERDICTS_SUFFIX:
            continue
        try:
            # A killed process may leave an incomplete last line.
            rows = [json.loads(line) for line in path.read_bytes().split(b"\n")[:-1]]
            verdicts = [
                Verdict(tuple(tag), accepted, epoch, tuple(members), tuple(joiners))
                for tag, accepted, epoch, members, joiners in rows[1:]
            ]
            if rows:
                recordings.append(
                    Incarnation(path.with_suffix(".journal"), Header(*rows[0]), verdicts)
                )
        except (OSError, ValueError, TypeError) as error:
            raise JournalError(f"{path} is corrupt: {error}") from error
    return sorted(recordings, key=lambda recording: recording.header.incarnation)
