"""The kinds of saved errors and notes. Up to release 0.19, only their text was saved.

Records and tables without a version have them too, so the absence of a kind tells their age.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from ..util.errors import Failure
from ..util.notices import Note, NoteKind

_ERRORS = {
    "diverged": Failure.DIVERGED,
    "stopped early": Failure.STOPPED,
    "interrupted": Failure.INTERRUPTED,
    "failed at every learning rate": Failure.NO_RATE,
    "training raised": Failure.CUT_SHORT,
    r"\w+(:| \(|$)|.*( raised \w+:|ran out of memory)": Failure.EXCEPTION,
}
_NOTES = {
    r"the model was never updated|only \d+% of the budget|the run ended at ": NoteKind.ENDING,
    r"the budget ended before the run|budget\.accuracy has no effect": NoteKind.ENDING,
    "the result is the mean of|the run ended before its first average": NoteKind.ARTIFACT,
    r"departed workers cut the graph|the period is \d+ steps, but": NoteKind.ARTIFACT,
    r"the last \d+% of the gradients never": NoteKind.UNUSED_WORK,
    "suboptimality fell to": NoteKind.WRONG_OPTIMUM,
    "tuned for other code": NoteKind.OTHER_CODE,
    "schedule:": NoteKind.UNFIT_SCHEDULE,
    "the method can see the staleness of workers": NoteKind.UNSEEN_DELAY,
    "the schedule's length followed the budget": NoteKind.UNREPEATABLE,
    "the script resumed from a checkpoint": NoteKind.RESUMED,
    "the training loss is an estimate": NoteKind.ESTIMATED_LOSS,
    ".*the code or data has changed since the run": NoteKind.CHANGED_PROBLEM,
    r"(\w+) has no @dataclass of its own": rf"{NoteKind.PLAIN_CLASS} \1",
    r"track: (\S+) failed": rf"{NoteKind.FAILED_TRACKER} \1",
}


def read_error(saved: Mapping[str, Any]) -> Note | None:
    """Return the error of a record, or of a table's row, that `error_fields` wrote."""
    if not saved.get("error"):
        return None
    text = str(saved["error"])
    kind = saved.get("error_kind")
    if kind not in list(Failure):
        kind = _kind_by_text(text, _ERRORS) or Failure.OTHER
    return Note(text, kind)


def read_notes(saved: Mapping[str, Any]) -> list[str]:
    """Return the notes of a record that `note_fields` wrote."""
    texts = saved.get("notes") or ()
    kinds = saved.get("note_kinds")
    if kinds is None or len(kinds) != len(texts):  # The user may have added a note to the file.
        return list(map(_note_by_text, texts))
    return [Note(text, **kind) if kind else text for text, kind in zip(texts, kinds, strict=True)]


def _note_by_text(text: str) -> str:
    kind = _kind_by_text(text, _NOTES)
    fact = text.partition(";")[0] if kind == NoteKind.OTHER_CODE else None
    return Note(text, kind, fact) if kind else text


def _kind_by_text(text: str, kinds: Mapping[str, str]) -> str | None:
    for pattern, kind in kinds.items():
        match = re.match(pattern, text, re.DOTALL)
        if match:
            return match.expand(kind)
    return None
