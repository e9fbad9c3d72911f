"""Tell the user of a Python call about the failures and notes of its runs."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextvars import ContextVar

from ..experiments.experiment import Experiment
from ..util.notices import Printed, other_than, say
from .curves import caveats
from .outcome import off_target_note
from .run import Run

CALLER_SUMMARIZES = ContextVar("caller_summarizes", default=False)
"""Set by a command that shows the failures and notes of a result in its own way."""

_NUMBER = re.compile(r"-?\d([\d,.]*\d)?(e[-+]?\d+)?")


def print_failure_and_notes(run: Run) -> None:
    """Print why a run failed, and the notes that were not printed when they arose."""
    for note in run.notes:
        if not isinstance(note, Printed):
            say(f"{run.description.label}: {note}")
    if run.error is not None:
        frames = run.traceback and f"\nTraceback of your code:\n{run.traceback.rstrip()}"
        say(f"the run failed: {run.error}{frames}")


def print_summary(notes: Sequence[str]) -> None:
    """Print the failures and notes of several runs as one message, unless the caller does."""
    if notes and not CALLER_SUMMARIZES.get():
        say("\n  ".join(notes))


def equal_speed_notes(experiment: Experiment) -> list[str]:
    """Return a note if the cluster has unequal workers, which a real run does not imitate."""
    cluster = experiment.cluster
    if experiment.inject or not (cluster.computes or set(cluster.slow.values()) - {1}):
        return []
    return [
        f"cluster.{'slow' if cluster.slow else 'computes'} had no effect, so all workers ran at "
        "full speed; to slow them down, set inject"
    ]


def other_notes(run: Run) -> tuple[str, ...]:
    """Return a run's notes, except the one on how it fell short, which tables report."""
    ending = run.shortfall.text if run.shortfall else off_target_note(run)
    return tuple(other_than(run.notes, [ending] if ending else []))


def notes_beyond_caveats(run: Run) -> list[str]:
    """Return a run's notes, except the `caveats` that a comparison lists below its table."""
    return other_than(run.notes, [caveat.text for caveat in caveats(run)])


def merged_notes(notes: Mapping[str, Sequence[str]], printed: Iterable[str] = ()) -> list[str]:
    """Return the notes of the named runs. Notes that differ only in numbers are given once."""
    by_kind: dict[str, dict[str, list[str]]] = {}
    for name, texts in notes.items():
        for text in texts:
            by_kind.setdefault(_NUMBER.sub("", text), {}).setdefault(name, []).append(text)
    for text in printed:
        by_kind.pop(_NUMBER.sub("", text), None)
    merged: list[str] = []
    for by_run in by_kind.values():
        first, *others = by_run
        more = f" and {len(others)} more" if others else ""
        merged += [f"{first}{more}: {text}" for text in by_run[first]]
    return merged
