"""Rank the rows of a table by how soon they reach the target, and state the result in words."""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from ..charts.summary import Summary
from ..experiments.curves import UNMEASURED_MODES, budget_miss, failure_label, metric_label
from .effects import MIN_SEEDS, estimate
from .entries import Entry
from .table import ResultsTable, format_duration


@dataclass(frozen=True, kw_only=True)
class Standings:
    """The order of the entries in `table`, at least one of which has runs."""

    table: ResultsTable

    @property
    def order(self) -> list[int]:
        """The indices of the entries with runs, best first: by success rate, time, final value.

        Results that can mislead come last.
        """

        def key(k: int) -> tuple[float, ...]:
            entry = self.table.entries[k]
            times = self._times(entry)
            final_cost = -entry.goal.sign * self.table.summary(entry, self.table.measure).mean
            costs = (math.inf if math.isnan(cost) else cost for cost in (times.mean, final_cost))
            success_rate = len(times.finite.values) / len(entry.runs)
            return entry.can_mislead, -success_rate, *costs

        return sorted((k for k, entry in enumerate(self.table.entries) if entry.runs), key=key)

    @property
    def fastest(self) -> Entry | None:
        """The entry that is faster than all of its rivals, if the seeds show that."""
        best = self._ranked[0]
        is_doubtful = self.table.few_seeds_note or self._close_rivals or self._faster_sometimes
        is_doubtful = is_doubtful or self._has_two_clocks
        return best if self._rivals and self._times(best).mean > 0 and not is_doubtful else None

    @property
    def answer(self) -> str:
        """A sentence that names the first method, followed by its uncertainty and any caveats."""
        table = self.table
        sentences = [self._headline(), *table.unfinished]
        for entry in self._faster_sometimes:
            count = f"{entry.reached} of {len(entry.runs)} seeds"
            sentences.append(f"{entry.label} takes {self._duration(entry)}, but only on {count}")
        if self._close_rivals:
            sentences.append(f"Too close to call: {'; '.join(self._close_rivals)}")
        if edges := [entry.label for entry in self._ranked if entry.at_edge]:
            sentences.append(f"The learning rate is at the edge of the grid for {'; '.join(edges)}")
        fell_short = [entry for entry in self._ranked if any(map(budget_miss, entry.runs))]
        sentences += [f"{entry.label}: {failure_label(entry.runs)}" for entry in fell_short]
        if self._has_two_clocks:
            sentences.append("Wall-clock times are not comparable with the others")
        sentences += [*table.comparison_notes, table.few_seeds_note]
        return " ".join(f"{sentence}." for sentence in sentences if sentence)

    def _headline(self) -> str:
        table, baseline, best = self.table, self.table.baseline, self._ranked[0]
        metric = metric_label(table.measure, table.split)
        if table.goal is None and len(table.runs) == 1:
            cell, number = table.columns[table.measure].cells[self.order[0]]
            if math.isnan(number):
                return f"{best.label} {'diverged' if cell == 'diverged' else 'has no result'}"
            return f"{best.label} ends at {metric} {cell}"
        if table.goal is None:
            return f"No finished run improved its {metric}"
        goal, times, base = table.goal.describe(table.split), *map(self._times, (best, baseline))
        marked = [entry for entry in table.entries if entry.can_mislead]
        if best.can_mislead:
            return "No method is ranked first, since every result can mislead"
        if math.isnan(times.mean) and any(entry.reached == len(entry.runs) for entry in marked):
            return f"Only results that can mislead always reached {goal}"
        if not any(entry.reached for entry in table.entries):
            return f"No run reached {goal}, so methods are ranked by final {metric}"
        if math.isnan(times.mean):
            text = f"No method reached {goal} in all of its runs"
            never = [entry.label for entry in self._ranked if not entry.reached]
            return f"{text}. Never reached by: {'; '.join(never)}" if never else text
        if times.mean == 0:
            return f"The initial model already meets {goal}"
        text = f"{best.label} reaches {goal} in {self._duration(best)}"
        if table.axis != "seconds" or not best.is_timed_like(baseline):
            return text
        if best is baseline:
            return f"{text}; no other method is faster" if self.fastest and not marked else text
        if math.isnan(base.mean):
            always = "always " if baseline.reached else ""
            return f"{text}; {baseline.label} does not {always}reach it"
        text += f", {base.mean / times.mean:.2f} times as fast as {baseline.label}"
        if bounds := self._speedup_interval(baseline):
            text += f" (90% interval: {bounds[0]:.2f} to {bounds[1]:.2f})"
        return text

    @cached_property
    def _ranked(self) -> list[Entry]:
        return [self.table.entries[k] for k in self.order]

    @property
    def _rivals(self) -> list[Entry]:
        """The entries after the first, without those that can mislead or have another clock."""
        best, *others = self._ranked
        return [entry for entry in others if entry.is_timed_like(best) and not entry.can_mislead]

    @property
    def _has_two_clocks(self) -> bool:
        return not all(map(self._ranked[0].is_timed_like, self._ranked))

    @property
    def _faster_sometimes(self) -> list[Entry]:
        """The entries that missed the target on some seeds, but are not slower on the others."""
        first = self._times(self._ranked[0]).mean  # It is NaN if no entry always reached it.
        sometimes = [e for e in self._ranked if 0 < e.reached < len(e.runs) and not e.can_mislead]
        return [entry for entry in sometimes if not self._times(entry).finite.mean > first]

    @cached_property
    def _close_rivals(self) -> list[str]:
        """The rivals that cannot be told from the first, each with the reason in parentheses."""
        best, close = self._ranked[0], list[str]()
        for rival in self._rivals:
            gap = self._times(rival).finite.mean - self._times(best).mean
            if not (gap >= 0 and (bounds := self._speedup_interval(rival))):
                continue
            if bounds[0] <= 1:
                close.append(f"{rival.label} (90% interval: {bounds[0]:.2f} to {bounds[1]:.2f})")
            elif gap < max(map(self._evaluation_spacing, (best, rival))):
                close.append(f"{rival.label} (within one evaluation)")
        return close

    def _speedup_interval(self, rival: Entry) -> tuple[float, float] | None:
        """Return the interval of the first entry's speedup, or None with too few shared seeds."""
        ours, theirs = self._time_by_seed(self._ranked[0]), self._time_by_seed(rival)
        shared = [seed for seed, time in ours.items() if time > 0 and theirs.get(seed, 0) > 0]
        if len(shared) < MIN_SEEDS:
            return None
        effect = estimate(np.log([theirs[seed] / ours[seed] for seed in shared]))
        return math.exp(effect.lower), math.exp(effect.upper)

    def _time_by_seed(self, entry: Entry) -> dict[int, float]:
        """Return the times to the target. A run that missed it counts with its whole length."""
        by_seed: dict[int, list[float]] = {}
        for run in entry.runs:
            row = entry.goal.first(run) or (None if run.error else run.metrics[-1])
            time = row.get(self.table.axis) if row else math.inf
            by_seed.setdefault(run.description.seed, []).append(time)  # Real runs may repeat one.
        return {seed: statistics.fmean(times) for seed, times in by_seed.items()}

    def _evaluation_spacing(self, entry: Entry) -> float:
        """Return the mean time between two evaluations."""
        evaluated = [run.metrics for run in entry.runs if len(run.metrics) > 1]
        return Summary(rows[-1].get(self.table.axis) / (len(rows) - 1) for rows in evaluated).mean

    def _times(self, entry: Entry) -> Summary:
        return self.table.summary(entry, self.table.to_target)

    def _duration(self, entry: Entry) -> str:
        """Return the time to the target with its unit, over the seeds that reached it."""
        times, mode = self._times(entry).finite, entry.runs[0].mode
        unit = f"{mode} seconds" if mode in UNMEASURED_MODES else "seconds"
        number = format_duration(times, times.mean)
        return f"{number} {unit if self.table.axis == 'seconds' else 'epochs'}"
