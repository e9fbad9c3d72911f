"""Journals: their file format, the cursor used by replay, and their directory.

A journal records every nondeterministic event of one node: which message answered each await, poll
results, clock readings and departures. A role is a deterministic function of its gradients and its
journal. Entries survive if the process is killed.

The file has `MAGIC`, the number of entries, the machine's ID and then entries of a fixed size.
`Journal` writes it, `JournalReader` serves replay, and `Journals` manages a run's directory.
"""

from __future__ import annotations

import json
import mmap
import os
import re
import shutil
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ...migrations.journals import JOURNAL
from ...system.shared_files import allocate
from ...util.errors import RunError
from ...util.files import move, write_text
from ..causes import Cause, Kind

MAGIC = b"offbeat journal %d\0\0\0\0\0\0\0" % JOURNAL.version
_COUNT = struct.Struct("<Q")
_MACHINE = struct.Struct("<q")
_ENTRY = struct.Struct("<B3xIiIqq")
"""The kind, task, source, an unused field, the sequence number and the time."""
_HEADER_BYTES = len(MAGIC) + _COUNT.size + _MACHINE.size
_GROWTH_BYTES = 1 << 20
INSIDE_A_STEP = {
    Kind.MESSAGE_NOW,
    Kind.LOST_NOW,
    Kind.CANCELLED_NOW,
    Kind.POLL,
    Kind.CLOCK,
    Kind.PARKED,
    Kind.PAUSED,
}
"""The kinds of event that occur without suspending the role."""
FUSED_CONV = "fused-conv"
"""A file that marks the journals of a run with fused convolutions.

It lists those that were fused outside an `nn.Sequential`.
"""
TARGET_MARK = "target.json"
"""A file that marks the snapshot that met the budget's target, which is the run's model.

Its key "lengths" maps the journals' names to their numbers of entries at that snapshot. The mapping
is empty if the initial model met the target.
"""
JOURNALS_FOLDER = "journals"
"""The folder of a real run's journals, within its run directory."""
_NODE_FILE = re.compile(
    r"node-\d+(-\d+)?\.(journal|safetensors|survived|verdicts|gradients|settings)"
)


class JournalError(RunError, ValueError):
    """A journal is invalid or does not match the run being replayed."""


class Entry(NamedTuple):
    """One journal event. `time` is in nanoseconds since the run began."""

    task: int
    cause: Cause
    time: int


class Journal:
    """Appends entries to a memory-mapped file, so that they survive if the process is killed.

    `machine` is the ID of the node's machine, which replay needs to choose the same collectives.
    """

    def __init__(self, path: Path, machine: int = 0) -> None:
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o644)
        try:
            self._map = self._grow(0)
        except OSError as error:
            os.close(self._fd)
            raise OSError(error.errno, error.strerror, str(path)) from error
        self._map[: len(MAGIC)] = MAGIC
        _MACHINE.pack_into(self._map, len(MAGIC) + _COUNT.size, machine)
        self.count = 0
        self._position = _HEADER_BYTES

    def append(self, task: int, cause: Cause, time: int) -> None:
        if self._position + _ENTRY.size > len(self._map):
            self._map = self._grow(len(self._map))
        kind, source, sequence = cause
        _ENTRY.pack_into(self._map, self._position, kind, task, source, 0, sequence, time)
        self._position += _ENTRY.size
        self.count += 1
        # Update the count last, so that a reader never sees a partial entry.
        _COUNT.pack_into(self._map, len(MAGIC), self.count)

    def close(self) -> None:
        self._map.close()
        os.ftruncate(self._fd, self._position)
        os.close(self._fd)

    def _grow(self, size: int) -> mmap.mmap:
        """Extend the file from `size` bytes, and return a new mapping of it."""
        allocate(self._fd, size, _GROWTH_BYTES)
        return mmap.mmap(self._fd, size + _GROWTH_BYTES)


def journal_name(rank: int, incarnation: int = 0) -> str:
    """Return a journal's file name. With `min_workers`, each process of a rank has its own."""
    return f"node-{rank}-{incarnation}.journal" if incarnation else f"node-{rank}.journal"


def used_bytes(path: Path) -> bytes:
    """Return a journal's bytes without the preallocated space that a killed process leaves."""
    data = path.read_bytes()
    if len(data) < _HEADER_BYTES:
        return data
    (count,) = _COUNT.unpack_from(data, len(MAGIC))
    return data[: _HEADER_BYTES + count * _ENTRY.size]


def read_journal(path: Path) -> list[Entry]:
    """Return the entries of a journal, in order.

    Raises:
        JournalError: If the file is not a valid journal.
    """
    data = _read_validated(path)
    (count,) = _COUNT.unpack_from(data, len(MAGIC))
    if len(data) < _HEADER_BYTES + count * _ENTRY.size:
        raise JournalError(f"{path} is truncated: {count} entries do not fit in {len(data)} bytes")
    return list(_entries(data, count))


def read_machine(path: Path) -> int:
    """Return the ID of the machine on which a journal was recorded.

    Raises:
        JournalError: If the file is not a valid journal.
    """
    (machine,) = _MACHINE.unpack_from(_read_validated(path), len(MAGIC) + _COUNT.size)
    return machine


def _read_validated(path: Path) -> bytes:
    try:
        data = path.read_bytes()
    except OSError as error:
        raise JournalError(f"journal {path} cannot be read: {error.strerror}") from error
    header = re.match(rb"offbeat journal (\d{1,6})\0", data)
    if header:
        JOURNAL.check(int(header[1]), path, JournalError)
    if not header or len(data) < _HEADER_BYTES:
        raise JournalError(f"{path} is not a journal file")
    return data


def _entries(data: bytes, count: int) -> Iterator[Entry]:
    body = memoryview(data)[_HEADER_BYTES : _HEADER_BYTES + count * _ENTRY.size]
    for kind, task, source, _, sequence, time in _ENTRY.iter_unpack(body):
        yield Entry(task, Cause(Kind(kind), source, sequence), time)


class JournalTruncated(JournalError):
    """A journal ends mid-step: the node was killed, or the journal is from another run."""


class JournalReader:
    """A cursor into one node's journal."""

    def __init__(self, rank: int, entries: list[Entry]) -> None:
        self.rank = rank
        self.entries = entries
        self.position = 0
        self.begun = False

    @property
    def head(self) -> Entry | None:
        return self.entries[self.position] if self.position < len(self.entries) else None

    def needs(self) -> list[Cause]:
        """Return the messages that must be available before the role can complete its next step.

        A step is the entry that resumes the role, and the `INSIDE_A_STEP` entries after it. The
        node's first step has no resuming entry.
        """
        causes: list[Cause] = []
        for position in range(self.position, len(self.entries)):
            cause = self.entries[position].cause
            resumes_role = position == self.position and self.begun
            if not resumes_role and cause.kind not in INSIDE_A_STEP:
                break
            # Apart from these two kinds, an event with a source and a sequence number is a message.
            is_peer_event = cause.kind in (Kind.DEPARTURE, Kind.RECONNECTED)
            if not is_peer_event and cause.source >= 0 and cause.sequence >= 0:
                causes.append(cause)
        return causes

    def take(self, task: int | None, *kinds: Kind) -> Entry:
        """Consume and return the next entry, which must be of `kinds` and, if given, of `task`."""
        entry = self.head
        if entry is None:
            raise JournalTruncated(f"the journal of node {self.rank} ends in the middle of a step")
        if entry.cause.kind not in kinds or task not in (None, entry.task):
            wanted = " or ".join(kind.name.lower() for kind in kinds)
            raise self.mismatch(entry, f"the role's next step needs {wanted}")
        self.position += 1
        return entry

    def mismatch(self, entry: Entry, why: str) -> JournalError:
        """Return the error for an entry that does not match the state of the replay."""
        return JournalError(
            f"the replay diverges from the journal of node {self.rank} at entry {self.position}: "
            f"{why}, but the journal has {entry.cause.kind.name.lower()}; replay with the offbeat "
            "version and experiment that recorded it"
        )


class Journals:
    """The journal directory of a run. Its previous contents are backed up until the run starts."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._backup = folder.with_name(f"{folder.name}.earlier")
        self._has_made_folder = False

    def make(self, *, fused_conv: bool = False, deferred: Iterable[str] = ()) -> None:
        """Back up the existing folder, if any, and create an empty one.

        Raises:
            ValueError: If the folder cannot be created.
        """
        try:
            if self._backup.exists():
                # The previous run was killed during startup, so the backup has the real journals.
                self._restore_backup()
            keep_other_files(self.folder)
            if self.folder.exists():
                move(self.folder, self._backup)
            self._has_made_folder = True
            self.folder.mkdir(parents=True)
            if fused_conv:
                (self.folder / FUSED_CONV).write_text("\n".join(deferred), encoding="utf-8")
        except OSError as error:
            reason = error.strerror or error
            raise ValueError(f"cannot write to {self.folder}: {reason}") from error

    def delete_backup(self) -> None:
        """Delete the backup of the previous journals, once the run has started."""
        _remove(self._backup)

    def delete_nodes(self, ranks: Iterable[int]) -> None:
        """Delete the files of nodes that departed before the others restarted their journals."""
        for rank in ranks:
            for path in self.folder.glob(f"node-{rank}.*"):
                path.unlink()

    def mark_survivors(self, ranks: Iterable[int]) -> None:
        """Record which nodes contribute to the final model.

        The journals alone do not show this: a node may have failed after its peers stopped
        recording departures, or after the final checkpoint saved its state.
        """
        marks = [self.folder / f"node-{rank}.survived" for rank in ranks]
        try:
            for mark in marks:
                mark.touch()
        except OSError:
            # Without markers, replay falls back to the departures in the journals.
            for mark in marks:
                mark.unlink(missing_ok=True)

    def mark_target(self, lengths: dict[str, int]) -> None:
        """Write `TARGET_MARK`. Raises OSError if that fails."""
        write_text(self.folder / TARGET_MARK, json.dumps({"lengths": lengths}) + "\n")

    def restore_previous(self) -> None:
        """Restore the previous journals, if any, after a run failed to start."""
        if self._has_made_folder:
            self._restore_backup()

    def _restore_backup(self) -> None:
        _remove(self.folder)
        if self._backup.exists():
            move(self._backup, self.folder)


def node_files(folder: Path) -> list[Path]:
    """Return the journals in a folder, and the files that were recorded with them."""
    return sorted(path for path in folder.glob("node-*") if _NODE_FILE.fullmatch(path.name))


def journal_files(folder: Path) -> list[Path]:
    """Return the files that a real run has written in its folder of journals."""
    marks = [folder / name for name in (FUSED_CONV, TARGET_MARK) if (folder / name).is_file()]
    nodes = node_files(folder)
    return nodes + marks if nodes else []


def keep_other_files(folder: Path) -> None:
    """Move the user's files out of a folder of journals that is about to be replaced."""
    from ...util.earlier import keep_earlier  # A training script does not need it.

    others = {*folder.glob("*")} - {*journal_files(folder), folder / FUSED_CONV}
    keep_earlier(folder.parent, sorted(others) if folder.is_dir() else [folder])


def has_survived(journal: Path) -> bool | None:
    """Return whether a node contributes to the final model, or None if no markers were written."""
    if journal.with_suffix(".survived").exists():
        return True
    return False if any(journal.parent.glob("node-*.survived")) else None


def read_target_mark(folder: Path) -> dict[str, int] | None:
    """Return the lengths in `TARGET_MARK`, or None if the run ended with its latest model.

    Raises:
        JournalError: If the mark is damaged.
    """
    if not (path := folder / TARGET_MARK).exists():
        return None
    with suppress(OSError, ValueError, KeyError, TypeError):
        lengths = json.loads(path.read_bytes())["lengths"]
        if isinstance(lengths, dict) and all(type(each) is int for each in lengths.values()):
            return lengths
    raise damaged_mark(folder, "it does not list the lengths of the journals")


def damaged_mark(folder: Path, reason: str) -> JournalError:
    return JournalError(
        f"{folder / TARGET_MARK} is damaged: {reason}; restore it, or delete it to replay past "
        "the model that met the target"
    )


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)
