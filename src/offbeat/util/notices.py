"""Notes, and status messages on standard error, including reminders during long waits."""

from __future__ import annotations

import functools
import itertools
import json
import os
import sys
import threading
import zlib
from collections.abc import Callable, Collection, Generator, Iterable
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from enum import StrEnum
from pathlib import Path
from typing import Any, Self

from .credentials import hide_credentials

NOTICE_SECONDS = 10.0
"""Seconds before the first reminder during a wait, and between reminders."""
WARNINGS_VARIABLE = "OFFBEAT_WARNINGS_FILE"
"""Names the file in which `compare --script` collects a job's warnings, as JSON lines."""
IN_COMMAND = ContextVar("in_command", default=False)
"""Whether a command is running, whose user needs other advice than a caller in Python."""
POOL_FOLDER = ContextVar[str | None]("pool_folder", default=None)
"""In a worker of a process pool, the temporary folder that all of its workers share."""
OPEN_BARS: dict[int, Any] = {}
"""The progress bars that may be on the current line, by their `id`."""


class Routine(str):
    """A message of a healthy job, such as its progress. Any other message is a warning."""


class Printed(str):
    """A note of a run that was printed when it arose, and must not be printed again."""


class NoteKind(StrEnum):
    """The kinds of the notes that code looks for. Their values are saved."""

    ENDING = "ending"
    """The run fell short, or ended off its target."""
    ARTIFACT = "artifact"
    UNUSED_WORK = "unused work"
    WRONG_OPTIMUM = "wrong optimum"
    OTHER_CODE = "other code"
    UNFIT_SCHEDULE = "unfit schedule"
    UNSEEN_DELAY = "unseen delay"
    UNREPEATABLE = "unrepeatable"
    """A new run with the same settings would not repeat the run."""
    UNFINISHED = "unfinished"
    """A comparison lacks runs. Every table, figure and answer repeats this note."""
    RESUMED = "resumed"
    FEW_EVALUATIONS = "few evaluations"
    ESTIMATED_LOSS = "estimated loss"
    CHANGED_PROBLEM = "changed problem"
    PLAIN_CLASS = "plain class"
    """The name of the class follows, after a space."""
    FAILED_TRACKER = "failed tracker"
    """The name of the function follows, after a space."""


class Note(str):
    """A note or an error message, whose `kind` tells code what it means.

    Args:
        kind: a `NoteKind`, or the `Failure` of an error.
        fact: the text without its advice, if it has any. An exported document has only this.
    """

    kind: str | None
    fact: str | None

    def __new__(cls, text: str, kind: str | None = None, fact: str | None = None) -> Self:
        note = super().__new__(cls, text)
        note.kind = kind and str(kind)
        note.fact = fact
        return note


def kind_of(text: str | None) -> str | None:
    return text.kind if isinstance(text, Note) else None


def of_kind(kind: str, notes: Iterable[str]) -> list[str]:
    return [note for note in notes if kind_of(note) == kind]


def other_than(notes: Iterable[str], known: Collection[str]) -> list[str]:
    """Return the notes that are not among `known`, even in other words."""
    kinds = set(map(kind_of, known)) - {None}
    return [note for note in notes if note not in known and kind_of(note) not in kinds]


def note_fields(notes: Collection[str]) -> dict[str, Any]:
    """Return the entries that save notes. `migrations.kinds.read_notes` reads them."""
    kinds = [vars(note) if isinstance(note, Note) else None for note in notes]
    return {"notes": list(map(str, notes)), "note_kinds": kinds}


def with_advice(fact: str, advice: str, kind: str | None = None) -> Note:
    return Note(f"{fact}; {advice}", kind, fact)


def without_advice(notes: Iterable[str]) -> list[str]:
    """Return what the notes state, for a reader who cannot act on their advice."""
    facts = (n.fact if isinstance(n, Note) and n.fact is not None else n for n in notes)
    return [fact for fact in facts if fact]


def for_caller(python: str, command: str) -> str:
    """Return the wording of advice for the caller. A saved note must name the setting instead."""
    return command if IN_COMMAND.get() else python


def say(text: str) -> None:
    """Print a status line to standard error, ignoring a closed terminal."""
    line = hide_credentials(text)
    with suppress(OSError):
        for bar in list(OPEN_BARS.values()):
            bar.clear()  # Its next update draws it again.
        # Use a single write, so that the output of several ranks does not interleave.
        print(f"offbeat: {line}\n", end="", file=sys.stderr, flush=True)
        if not isinstance(text, Routine) and (path := os.environ.get(WARNINGS_VARIABLE)):
            with open(path, "a", encoding="utf-8") as file:
                file.write(f"{json.dumps(line)}\n")


@functools.cache
def say_once(text: str) -> None:
    """Like `say`, unless this process has already printed the text through this function.

    The workers of one pool count as one process.
    """
    if (folder := POOL_FOLDER.get()) is not None:
        try:
            Path(folder, f"said-{zlib.crc32(ascii(text).encode())}").touch(exist_ok=False)
        except FileExistsError:
            return
        except OSError:  # The disk may be full.
            pass
    say(text)


def format_numbered(unit: str, numbers: Collection[int]) -> str:
    """Return text such as "rank 1" or "ranks 1, 2"."""
    noun = f"{unit}s" if len(numbers) > 1 else unit
    return f"{noun} {', '.join(map(str, sorted(numbers)))}"


def join_names(names: Iterable[str]) -> str:
    """Join names with commas, or with semicolons if one of them contains a comma."""
    names = list(names)
    return ("; " if any("," in name for name in names) else ", ").join(names)


def remind_while_waiting(waits: str | Callable[[], str]) -> AbstractContextManager[None]:
    """Print the message `waits` and the elapsed time periodically during the `with` block."""
    return say_periodically(
        lambda elapsed: f"{waits() if callable(waits) else waits}, {elapsed:.0f} s", NOTICE_SECONDS
    )


@contextmanager
def say_periodically(text: Callable[[float], str], seconds: float) -> Generator[None]:
    """Print `text(elapsed seconds)` every `seconds` during the block, from another thread."""
    finished = threading.Event()

    def repeat() -> None:
        for count in itertools.count(1):
            if finished.wait(min(seconds, threading.TIMEOUT_MAX)):
                return
            say(text(count * seconds))

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        finished.set()
        thread.join(5.0)  # Writing to a full pipe can block the thread indefinitely.
