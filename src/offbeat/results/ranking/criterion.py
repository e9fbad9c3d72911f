"""What the rankings by time and by final value have in common."""

from __future__ import annotations

import statistics
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import cached_property

from ...charts.summary import Summary
from ...runs.curves import UNMEASURED_MODES, metric_label
from ...runs.run import Run
from ...util.notices import Note
from ..rows.entries import Entry
from .effects import Effect
from .table import ResultsTable, format_duration
from .tuning_error import ONLY_SEEDS, have_own_rates, tuning_advice

MAX_NAMED_ROWS = 3
"""The number of rows that a sentence lists by name. It counts the others."""


class Contest(ABC):
    """An order of the rows of `table` that have runs, and the sentences that state it."""

    def __init__(self, table: ResultsTable) -> None:
        self.table = table

    @abstractmethod
    def cost(self, entry: Entry) -> tuple[float, ...]:
        """Return the sort key of a row. Lower is better."""

    @abstractmethod
    def sentences(self) -> list[str]:
        """Return the result, without periods."""

    @cached_property
    def ranked(self) -> list[Entry]:
        return sorted((entry for entry in self.table.entries if entry.runs), key=self.cost)

    @property
    def best(self) -> Entry:
        return self.ranked[0]

    @property
    def metric(self) -> str:
        return metric_label(self.table.measure, self.table.split)

    def reference(self, rivals: Sequence[Entry]) -> Entry | None:
        """Return the rival that the best row is measured against: its baseline, or the first."""
        baselines = self.table.baselines_of(self.best)
        baseline = next((entry for entry in self.ranked if entry in baselines), None)
        return baseline if baseline in rivals else next(iter(rivals), None)

    def with_best(self, rivals: Sequence[Entry], reference: Entry | None) -> str:
        """List the best row and `rivals`, so that at most three are named with `reference`."""
        if len(rivals) + 1 == len(self.table.entries) > 2:
            return f"all {len(self.table.entries)} rows"
        if reference is None or reference in rivals:
            first = sorted(rivals, key=lambda entry: entry is not reference)
            return listed([self.best, *first], 1 + MAX_NAMED_ROWS)
        return listed([self.best, *rivals])

    def pairs(
        self, rival: Entry, value: Callable[[Entry, Run], float]
    ) -> list[tuple[float, float]]:
        """Return the values of the best row and of `rival` for each seed that both have."""

        def mean(entry: Entry, seed: int) -> float:  # Real runs may repeat a seed.
            runs = (run for run in entry.runs if run.description.seed == seed)
            return statistics.fmean(value(entry, run) for run in runs)

        ours, theirs = ({run.description.seed for run in e.runs} for e in (self.best, rival))
        return [(mean(self.best, seed), mean(rival, seed)) for seed in sorted(ours & theirs)]

    def interval_notes(self, intervals: Sequence[tuple[Entry, Effect]]) -> list[str]:
        """Say which rivals' intervals omit the tuning, and whether finer tuning would help."""
        entries = self.table.entries
        advice = tuning_advice((each for _, each in intervals), entries)
        notes: list[str] = [Note(text, fact="") for text in advice]
        limited = [rival for rival, effect in intervals if effect.tuning_error is None]
        if limited and have_own_rates(entries):
            which = f" for {listed(limited)}" if len(limited) < len(intervals) else ""
            notes.insert(0, f"Intervals{which} {ONLY_SEEDS}")
        return notes

    def shared_seeds_text(self, rival: Entry) -> str:
        """Return " on the 3 shared seeds" if an interval omits seeds of either row, or else ""."""
        ours, theirs = ({run.description.seed for run in e.runs} for e in (self.best, rival))
        if ours == theirs or self.table.few_seeds_note:
            return ""
        return f" on the {len(ours & theirs)} shared seeds"

    def duration(self, times: Summary, entry: Entry) -> str:
        """Return times on the table's axis with their unit."""
        mode = entry.runs[0].mode
        unit = f"{mode} seconds" if mode in UNMEASURED_MODES else "seconds"
        number = format_duration(times, times.mean)
        return f"{number} {unit if self.table.axis == 'seconds' else 'epochs'}"


def listed(entries: Sequence[Entry], most: int = MAX_NAMED_ROWS) -> str:
    """Return "A", "A and B" or "A, B, C and 2 more", with semicolons if a name has a comma."""
    names = [entry.label for entry in entries[:most]]
    if len(entries) > most:
        names.append(f"{len(entries) - most} more")
    if len(names) <= 2:
        return " and ".join(names)
    if any("," in name for name in names):
        return f"{'; '.join(names[:-1])}; and {names[-1]}"
    return f"{', '.join(names[:-1])} and {names[-1]}"
