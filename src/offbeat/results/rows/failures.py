"""Describe the methods and learning rates of a comparison that failed, or the cells of a sweep."""

from __future__ import annotations

from collections.abc import Sequence

from ...util.errors import Failure, failure_of
from .entries import Entry, Trial, printed_names
from .settings import settings_as_text


def failure_notes(entries: Sequence[Entry]) -> list[str]:
    """Return a note for each failed method, and for its failed or stopped tuning runs."""
    named = list(zip(printed_names(entries), entries, strict=True))
    notes = [f"{name}: {entry.error}" for name, entry in named if entry.error]
    for name, entry in named:
        if stopped := [t for t in entry.trials if failure_of(t.error) is Failure.STOPPED]:
            notes.append(f"{name}: stopped early at {_describe_rates(stopped)}")
        failed = [trial for trial in entry.trials if trial.error and trial not in stopped]
        if failed and entry.rate is not None:
            kinds = {failure_of(trial.error) for trial in failed}
            word = "diverged" if kinds == {Failure.DIVERGED} else "failed"
            notes.append(f"{name}: {word} at {_describe_rates(failed)}")
            if raised := [t.error for t in failed if failure_of(t.error).is_exception]:
                notes[-1] += f": {raised[0]}"
    return notes


def cell_failure_notes(cells: Sequence[tuple[str, str | None]]) -> list[str]:
    """Return sentences on the cells that were stopped early or failed, given names and errors."""
    notes: list[str] = []
    if stopped := sum(failure_of(error) is Failure.STOPPED for _, error in cells):
        advice = "rerun without early stopping to complete them"
        notes.append(f"{stopped} of {len(cells)} cells were stopped early; {advice}")
    failed = [
        (n, error) for n, error in cells if error and failure_of(error) is not Failure.STOPPED
    ]
    if failed:
        # Divergence must not hide a bug.
        name, error = max(failed, key=lambda cell: failure_of(cell[1]).is_exception)
        notes.append(f"{len(failed)} of {len(cells)} cells failed. First error: {name}: {error}")
    return notes


def every_run_raised(entries: Sequence[Entry]) -> bool:
    """Return whether every final run raised, or every trial of a row without final runs."""
    errors: list[str | None] = []
    for entry in entries:
        attempts = entry.trials if entry.rate is None else entry.runs
        errors += [attempt.error for attempt in attempts] or [entry.error]
    return all(failure_of(error).is_exception for error in errors)


def _describe_rates(trials: Sequence[Trial]) -> str:
    """List the learning rates of these trials for each combination of the other tuned settings."""
    by_settings: dict[str, set[float]] = {}
    for trial in trials:
        others = " and ".join(
            f"{k}={v}" for k, v in sorted(settings_as_text(trial.settings).items())
        )
        by_settings.setdefault(f" with {others}" if others else "", set()).add(trial.rate)
    return "; ".join(
        f"learning rate {', '.join(f'{rate:g}' for rate in sorted(rates))}{others}"
        for others, rates in by_settings.items()
    )
