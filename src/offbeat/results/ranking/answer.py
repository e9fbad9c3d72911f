"""Choose what ranks the rows of a table, and state the result in words."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cached_property

from ...experiments.description import Description
from ...methods import DelayCompensatedSGD
from ...methods.capabilities import DELAY_ADVICE, UNSEEN_DELAY
from ...runs.batch_losses import OTHER_METRIC
from ...runs.curves import failure_label
from ...runs.naming import LR_SETTING, setting_label
from ...util.notices import NoteKind, for_caller, of_kind, with_advice, without_advice
from ..rows.entries import Entry
from ..rows.settings import BATCH_SIZE
from .by_time import ByTime
from .by_value import ByFinalValue
from .criterion import Contest, listed
from .table import ResultsTable


@dataclass(frozen=True, kw_only=True)
class Standings:
    """The order of the entries in `table`, at least one of which has runs."""

    table: ResultsTable

    @cached_property
    def _contest(self) -> Contest:
        table = self.table
        return ByTime(table) if table.is_ranked_by_time else ByFinalValue(table)

    @property
    def order(self) -> list[int]:
        """The indices of the entries with runs, best first."""
        return [self.table.entries.index(entry) for entry in self._contest.ranked]

    @property
    def fastest(self) -> Entry | None:
        """The entry that is faster than all of its rivals, if the seeds show that."""
        contest = self._contest
        return contest.fastest if isinstance(contest, ByTime) and self.table.is_rankable else None

    @property
    def answer(self) -> str:
        """Sentences that name the first method, followed by any caveats."""
        return " ".join(f"{text}." for text in self._sentences() if text)

    @property
    def findings(self) -> str:
        """The `answer` without its advice."""
        return " ".join(f"{text}." for text in without_advice(self._sentences()))

    def _sentences(self) -> list[str]:
        table, ranked = self.table, self._contest.ranked
        sentences = [*self._headline(), table.few_seeds_note, *table.unfinished]
        if table.is_target_reached:
            sentences += self._tuning_notes()
        budgets = (run.description.config.get("budget") or {} for run in table.runs)
        if len({repr(budget | {"counts": None}) for budget in budgets}) > 1:
            sentences.append("The budgets of these runs differ")
        if edges := [entry for entry in ranked if entry.at_edge]:
            sentences.append(f"The learning rate is at the edge of the grid for {listed(edges)}")
        for name in (name for name in table.varying if name != LR_SETTING):
            if edges := [entry for entry in ranked if name in entry._record.edges]:
                what = setting_label(name)
                sentences.append(f"The tuned {what} is at the edge of the grid for {listed(edges)}")
        unfit = [e for e in ranked if of_kind(NoteKind.UNFIT_SCHEDULE, e.runs[0].notes)]
        if unfit:
            sentences.append(f"The learning rate schedule does not fit the runs of {listed(unfit)}")
        sentences += self._staleness_notes()
        by_failure: dict[str, list[Entry]] = {}
        for entry in ranked:
            by_failure.setdefault(failure_label(entry.runs), []).append(entry)
        if table.has_target or len(table.runs) > 1:  # Otherwise, the headline has it.
            sentences += [f"{listed(rows)}: {text}" for text, rows in by_failure.items() if text]
        if table.has_two_clocks:
            sentences.append("Wall-clock times are not comparable with the others")
        return [*sentences, *table.comparison_notes]

    def _headline(self) -> list[str]:
        table, contest, best = self.table, self._contest, self._contest.best
        if not table.has_target and len(table.runs) == 1:
            cell, number = table.columns[table.measure].cells[self.order[0]]
            if math.isnan(number):
                return [f"{best.label} {'diverged' if cell == 'diverged' else 'has no result'}"]
            return [f"{best.label} ends at {contest.metric} {cell}"]
        if not table.is_rankable:
            advice = f"pass compare_runs a target on {OTHER_METRIC}, such as 'f1>=0.8'"
            return [with_advice("No row is ranked first by the loss", advice)]
        if all(entry.can_mislead for entry in contest.ranked):
            return ["No method is ranked first, since every result can mislead"]
        if table.goal is None and isinstance(contest, ByFinalValue):
            return [f"No finished run improved its {contest.metric}"]
        if table.goal and table.has_target and not table.is_target_reached:
            return [f"No run reached {table.goal.describe(table.split)}", *contest.sentences()]
        return contest.sentences()

    def _staleness_notes(self) -> list[str]:
        table = self.table
        runs = [(run.description, run.notes) for run in table.runs]
        is_compared = len(table.entries) > 1 or bool(table.entries[0].trials)
        return staleness_notes(runs, table.varying, is_compared=is_compared)

    def _tuning_notes(self) -> list[str]:
        """Return a note if final values selected the learning rates whose times are ranked."""
        tuned = [e.trials for e in self.table.entries if len({t.rate for t in e.trials}) > 1]
        if not tuned or any(t.seconds_to_target is not None for trials in tuned for t in trials):
            return []
        if any(BATCH_SIZE in entry.tuned for entry in self.table.entries):
            return ["The settings were tuned for the final value, not for the time to the target"]
        note = with_advice(
            "The learning rates were tuned for the final value, so these times may be longer than "
            "necessary",
            "set tune_for to time, with a target that is also reached in validation",
        )
        return [note]


def staleness_notes(
    runs: Sequence[tuple[Description, Sequence[str]]], varied: Collection[str], *, is_compared: bool
) -> list[str]:
    """Return the reasons why a method that corrects for staleness may show no benefit.

    Each run is given with its own notes.
    """
    unaware = {run.method for run, texts in runs if of_kind(NoteKind.UNSEEN_DELAY, texts)}
    fact = f"{' and '.join(sorted(unaware))} {UNSEEN_DELAY}"
    notes: list[str] = [with_advice(fact, DELAY_ADVICE)] if unaware else []
    name, default = DelayCompensatedSGD.__name__, DelayCompensatedSGD.strength
    own = [run for run, _ in runs if run.method == name]
    labels = {each.label for each in own if each.workers > 1}  # They omit default settings.
    is_default = labels and not any("strength=" in label for label in labels)
    if is_default and is_compared and "method.strength" not in varied:
        fact = f"{name} has its default strength of {default}, which often has no effect"
        over = for_caller('over={"method.strength": [1, 4, 16]}', "--over method.strength=1,4,16")
        notes.append(with_advice(fact, f"tune it with {over}"))
    return notes
