"""Rank rows by the final value of their metric."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cached_property

import numpy as np

from ...charts.summary import Summary
from ...runs.curves import is_percent
from ...runs.outcome import MISSED_TARGET
from ..rows.entries import Entry, final_metrics
from .criterion import MAX_NAMED_ROWS, Contest
from .effects import TIE_TOLERANCE, Effect, estimate
from .table import format_duration
from .tuning_error import tuning_error

LEAST_TIME_RATIO = 1.05
"""Among rows that end alike, none is said to finish first unless their times differ this much."""


class ByFinalValue(Contest):
    """Orders by the mean final value. Rows that tie for the best are ordered by their time."""

    def cost(self, entry: Entry) -> tuple[float, ...]:
        if self._ties(entry):
            return 0, self._seconds(entry) if self._is_timed else 0
        shortfall = -entry.goal.sign * self._value(entry)
        return 1 if self._can_win(entry) else 2, math.inf if math.isnan(shortfall) else shortfall

    def sentences(self) -> list[str]:
        best = self.best
        if not self._can_win(best):
            return ["No method is ranked first, since none has a complete result"]
        rivals = list(filter(self._can_win, self.ranked[1:]))
        tied = list(filter(self._ties, rivals))
        behind = [rival for rival in rivals if rival not in tied]
        close = list(filter(self._is_close, behind))
        rival, sentences = self.reference(behind), list[str]()
        if level := tied + close:
            verdict = "is too close to call" if close else "ties"
            sentences = [f"The final {self.metric} {verdict} for {self.with_best(level, rival)}"]
            sentences += self._first_to_finish([best, *level])
        text = f"{best.label} ends at {self.metric} {self._value_text(best)}"
        if rival and not level:
            text = f"{best.label} ends with the best {self.metric}, {self._value_text(best)}"
        if self._is_timed:
            text += f", after {self.duration(Summary([self._seconds(best)]), best)}"
        sentences += [text, self._gap_sentence(rival)] if rival else [text]
        if behind and behind[-1] not in (rival, *close) and len(level) + 1 < MAX_NAMED_ROWS:
            sentences.append(f"{behind[-1].label} ends worst, at {self._value_text(behind[-1])}")
        if not self.table.few_seeds_note:
            sentences += self.interval_notes([(each, self._gap(each)) for each in behind])
        return sentences

    def _first_to_finish(self, entries: Sequence[Entry]) -> list[str]:
        first, *_, last = sorted(entries, key=self._seconds)
        if not self._is_timed or self._seconds(last) < LEAST_TIME_RATIO * self._seconds(first):
            return []
        ratio = f"{self._seconds(last) / self._seconds(first):.2f} times as long"
        return [f"Of these, {first.label} finishes first, and {last.label} takes {ratio}"]

    def _gap_sentence(self, rival: Entry) -> str:
        effect = self._gap(rival)
        scale, unit = (100, " points") if is_percent(self.table.measure, rival.runs) else (1, "")
        shared = self.shared_seeds_text(rival)
        lead = effect.estimate if shared else abs(self._value(self.best) - self._value(rival))
        gap = scale * abs(lead)
        # The gap gets two significant digits, and its bounds as many decimals.
        form = f"z,.{max(0, 1 - math.floor(math.log10(gap)))}f" if 1e-4 <= gap < 1e6 else ".2g"
        direction = "lower" if (rival.mode == "max") == (lead >= 0) else "higher"
        text = f"{rival.label} ends {gap:{form}}{unit} {direction}{shared}"
        if not self.table.few_seeds_note:
            factor = math.copysign(scale, lead)
            lower, upper = sorted([factor * effect.lower, factor * effect.upper])
            text += f" (90% interval: {lower:{form}} to {upper:{form}})"
        if self._is_timed:
            seconds = self._seconds(rival)
            text += f", after {format_duration(Summary([seconds]), seconds)}"
        return text

    def _gap(self, rival: Entry) -> Effect:
        """Estimate how far `rival` ends behind the best row."""
        pairs = self.pairs(rival, lambda _, run: final_metrics(run).get(self.table.measure))
        gaps = rival.goal.sign * np.array([ours - theirs for ours, theirs in pairs])
        return estimate(gaps, tuning_error(self.best, rival, self.table.measure))

    def _is_close(self, rival: Entry) -> bool:
        return not self.table.few_seeds_note and self._gap(rival).lower <= 0

    def _can_win(self, entry: Entry) -> bool:
        missed = any(run.shortfall and run.shortfall.label == MISSED_TARGET for run in entry.runs)
        is_complete = math.isfinite(self._value(entry)) and not (entry.error or missed)
        return is_complete and not entry.can_mislead

    def _ties(self, entry: Entry) -> bool:
        score = entry.goal.sign * self._value(entry)
        return self._can_win(entry) and math.isclose(score, self._top, rel_tol=TIE_TOLERANCE)

    @cached_property
    def _top(self) -> float:
        """The best final value, with the sign that makes higher values better."""
        return max(e.goal.sign * self._value(e) for e in self.table.entries if self._can_win(e))

    @cached_property
    def _is_timed(self) -> bool:
        """Whether the lengths of the runs are comparable results, and not their budget."""
        table = self.table
        has_lengths = all(run.stop != "seconds" for run in table.runs)
        has_lengths = has_lengths and all(run.seconds > 0 or run.error for run in table.runs)
        return has_lengths and table.axis == "seconds" and not table.has_two_clocks

    def _value_text(self, entry: Entry) -> str:
        """Return a row's mean, as the table shows it."""
        cell, _ = self.table.columns[self.table.measure].cells[self.table.entries.index(entry)]
        return cell.partition(" ± ")[0].partition(", ")[0]

    def _value(self, entry: Entry) -> float:
        return self.table.summary(entry, self.table.measure).mean

    def _seconds(self, entry: Entry) -> float:
        return self.table.summary(entry, "seconds").mean
