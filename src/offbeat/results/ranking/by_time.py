"""Rank rows by the time to the target, or without one to the loss or accuracy of their budget."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cached_property

import numpy as np

from ...charts.summary import Summary
from ...runs.run import Run
from ...util.errors import Failure, failure_of
from ...util.notices import with_advice
from ..rows.baselines import differ_only_in_length
from ..rows.entries import Entry
from ..rows.target import incomplete
from .criterion import MAX_NAMED_ROWS, Contest, listed
from .effects import MIN_SEEDS, Effect, estimate
from .table import format_duration
from .tuning_error import tuning_error


class ByTime(Contest):
    """Orders by success rate, time and final value. Results that can mislead come last."""

    def cost(self, entry: Entry) -> tuple[float, ...]:
        final_cost = -entry.goal.sign * self.table.summary(entry, self.table.measure).mean
        costs = (math.inf if math.isnan(c) else c for c in (self._times(entry).mean, final_cost))
        return entry.can_mislead, -self._reached(entry) / len(entry.runs), *costs

    @property
    def fastest(self) -> Entry | None:
        """The entry that is faster than all of its rivals, if the seeds show that."""
        is_doubtful = self._close or self._faster_sometimes or self._lacks_interval
        is_doubtful = is_doubtful or self._undecided or self.table.has_two_clocks
        is_fastest = self._rivals and self._times(self.best).mean > 0 and not is_doubtful
        return self.best if is_fastest else None

    def sentences(self) -> list[str]:
        sentences = self._headline()
        for entry in self._faster_sometimes[:MAX_NAMED_ROWS]:
            time = self.duration(self._times(entry).finite, entry)
            count = f"{self._reached(entry)} of {len(entry.runs)} seeds"
            sentences.append(f"{entry.label} takes {time}, but only on {count}")
        if unnamed := self._faster_sometimes[MAX_NAMED_ROWS:]:
            sentences[-1] += f", and {len(unnamed)} more also miss it on some seeds"
        sentences += self._ended_sooner() + self._never_reached()
        return sentences + self.interval_notes(self._stated_intervals())

    def _stated_intervals(self) -> list[tuple[Entry, Effect]]:
        """Return the intervals that decide whether a rival is slower or too close to call."""
        if not self._times(self.best).mean > 0:
            return []
        timed = (e for e in self._rivals if e in self._close or self._times(e).mean > 0)
        return [(rival, effect) for rival in timed if (effect := self._log_speedup(rival))]

    def _ended_sooner(self) -> list[str]:
        """Say when the budgets of the undecided rows ended, and how to decide the race."""
        if not self._undecided:
            return []
        last = max(self._undecided, key=lambda entry: self._ends_of_misses(entry).mean)
        bound = "at most " if len(self._undecided) > 1 else ""
        remedy = " or set only budget.seconds" if self.table.axis == "seconds" else ""
        fact = (
            f"The race is undecided for {listed(self._undecided)}, whose budget ended first, after "
            f"{bound}{self.duration(self._ends_of_misses(last), last)}"
        )
        return [with_advice(fact, f"raise the budget{remedy}")]

    def _never_reached(self) -> list[str]:
        """Name each method that missed the target in all rows, and other rows if none leads."""
        missed = [entry for entry in self.table.entries if not self._reached(entry)]
        missed = [e for e in missed if e.runs or failure_of(e.error) is Failure.NO_RATE]
        missed = [entry for entry in missed if entry not in self._undecided]
        rows_of: dict[str, list[Entry]] = {}
        for entry, method in zip(self.table.entries, self.table.methods, strict=False):
            rows_of.setdefault(method, []).append(entry)
        has_leader = math.isfinite(self._times(self.best).mean)
        named: list[Entry] = []
        others: list[Entry] = []
        for method, rows in rows_of.items():
            if not all(row in missed for row in rows):
                others += [row for row in rows if row in missed and not has_leader]
            elif not (has_leader and rows == [self.reference(self._rivals)]):  # See `_margin`.
                named.append(replace(rows[0], label=method) if len(rows) > 1 else rows[0])
        names = listed(named + others, max(len(named), MAX_NAMED_ROWS))
        is_reached = any(map(self._reached, self.ranked))
        return [f"Never reached by: {names}"] if names and is_reached else []

    def _headline(self) -> list[str]:
        table, best, times = self.table, self.best, self._times(self.best)
        goals = [table.goal] if table.goal and table.has_target else table.thresholds
        goal = " or ".join(each.describe(table.split) for each in goals)
        if math.isnan(times.mean):
            if not all(math.isnan(self._times(entry).mean) for entry in self.ranked):
                return [f"Only results that can mislead always reached {goal}"]
            if not any(map(self._reached, self.ranked)):
                return [f"No run reached {goal}"]
            return [f"No method reached {goal} in all of its runs"]
        if times.mean == 0:
            return [f"The initial model already meets {goal}"]
        rival = self.reference(self._rivals)
        text = f"{best.label} reaches {goal} in {self.duration(times, best)}"
        sentences = [text + self._margin(rival) if rival else text]
        if self._close:
            names = self.with_best(self._close, rival)
            sentences.insert(0, f"The time to the target is too close to call for {names}")
        if self._lacks_interval and not table.few_seeds_note:
            sentences.append("Too few seeds start short of the target to rank the methods")
        return sentences

    def _margin(self, rival: Entry) -> str:
        """Return a clause that sets the best row against `rival`."""
        times, bounds = self._times(rival), self.speedup_interval(rival)
        if rival in self._faster_sometimes + self._undecided:  # It has a sentence of its own.
            return ""
        if math.isnan(times.mean):
            return f"; {rival.label} does not {'always ' if self._reached(rival) else ''}reach it"
        plain = f", and {rival.label} in {format_duration(times, times.mean)}"
        speedup = times.mean / self._times(self.best).mean
        if bounds is None:
            return f"{plain} ({speedup:.2f} times as long)"
        speedup, shared = self._paired_speedup(rival), self.shared_seeds_text(rival)
        interval = f"{bounds[0]:.2f} to {bounds[1]:.2f}"
        if rival in self._close and min(bounds[0], speedup) > 1:
            return f"{plain}, less than one evaluation later"
        if rival in self._close or self.table.axis != "seconds":
            return f"{plain} (90% interval of the ratio{shared}: {interval})"
        return f", {speedup:.2f} times as fast as {rival.label}{shared} (90% interval: {interval})"

    def _paired_speedup(self, rival: Entry) -> float:
        """Return the ratio of the mean times on the seeds that both rows have."""
        ours, theirs = zip(*self.pairs(rival, self._time_or_length), strict=True)
        return sum(theirs) / sum(ours)

    @cached_property
    def _rivals(self) -> list[Entry]:
        """The entries after the first, without those that can mislead or have another clock."""
        return [e for e in self.ranked[1:] if e.is_timed_like(self.best) and not e.can_mislead]

    @cached_property
    def _faster_sometimes(self) -> list[Entry]:
        """The entries that missed the target on some seeds, but are not slower on the others."""
        first = self._times(self.best).mean  # It is NaN if no entry always reached it.
        sometimes = [e for e in self.ranked if 0 < self._reached(e) < len(e.runs)]
        return [e for e in sometimes if not (e.can_mislead or self._times(e).finite.mean > first)]

    @cached_property
    def _undecided(self) -> list[Entry]:
        """The rivals that could still have been faster when their budgets ended."""
        first = self._times(self.best).mean
        undecided: list[Entry] = []
        finished = [e for e in self.ranked if self._reached(e) == len(e.runs)]
        for rival in self._rivals:
            if any(differ_only_in_length(rival, entry) for entry in finished):
                continue  # The row with the longer budget shows its time.
            at_least = Summary(self._time_or_length(rival, run) for run in rival.runs).mean
            has_failed = any(map(_has_lost, rival.runs))
            if not has_failed and at_least < first and self._ends_of_misses(rival).mean < first:
                undecided.append(rival)
        return undecided

    def _ends_of_misses(self, entry: Entry) -> Summary:
        """Return the lengths of the runs that missed the target."""
        missed = (run for run in entry.runs if math.isnan(self._time(entry, run)))
        return Summary(self._time_or_length(entry, run) for run in missed)

    @property
    def _lacks_interval(self) -> bool:
        return not all(map(self.speedup_interval, self._rivals))

    @cached_property
    def _close(self) -> list[Entry]:
        """The rivals that the seeds or the evaluations cannot tell from the best row."""
        close: list[Entry] = []
        for rival in self._rivals:
            gap = self._times(rival).finite.mean - self._times(self.best).mean
            spacing = max(map(self._evaluation_spacing, (self.best, rival)))
            bounds = self.speedup_interval(rival)
            if not (gap >= 0 and bounds):
                continue
            if min(bounds[0], self._paired_speedup(rival)) <= 1 or gap < spacing:
                close.append(rival)
        return close

    def speedup_interval(self, rival: Entry) -> tuple[float, float] | None:
        """Return the interval of the best row's speedup, or None with too few shared seeds."""
        effect = self._log_speedup(rival)
        return effect and (math.exp(effect.lower), math.exp(effect.upper))

    def _log_speedup(self, rival: Entry) -> Effect | None:
        pairs = self.pairs(rival, self._time_or_length)
        ratios = [theirs / ours for ours, theirs in pairs if ours > 0 and theirs > 0]
        if len(ratios) < MIN_SEEDS or self.table.few_seeds_note:
            return None
        metric = self.table.to_target if self.table.has_target else self.table.axis
        return estimate(np.log(ratios), tuning_error(self.best, rival, metric))

    def _time(self, entry: Entry, run: Run) -> float:
        """Return a run's time to the target, or NaN if it missed it."""
        if self.table.has_target:
            row = entry.goal.first(run)
            return row.get(self.table.axis) if row else math.nan
        if incomplete(run) or run.shortfall:
            return math.nan
        return run.seconds if self.table.axis == "seconds" else run.metrics[-1].epoch

    def _time_or_length(self, entry: Entry, run: Run) -> float:
        """Like `_time`, but a run that missed the target counts with its whole length."""
        if math.isnan(time := self._time(entry, run)):
            return math.inf if run.error else run.metrics[-1].get(self.table.axis)
        return time

    def _evaluation_spacing(self, entry: Entry) -> float:
        """Return the mean time between two evaluations, or 0 if runs also stop between them."""
        if self.table.stopped_at and not self.table.has_target:
            return 0
        evaluated = [run.metrics for run in entry.runs if len(run.metrics) > 1]
        return Summary(rows[-1].get(self.table.axis) / (len(rows) - 1) for rows in evaluated).mean

    def _times(self, entry: Entry) -> Summary:
        return Summary(self._time(entry, run) for run in entry.runs)

    def _reached(self, entry: Entry) -> int:
        return len(self._times(entry).finite.values)


def _has_lost(run: Run) -> bool:
    """Return whether a run ended before its budget, or with a higher loss than it began with."""
    if incomplete(run) or run.stop == "early":
        return True
    first, last = run.metrics[0], run.metrics[-1]
    return last.loss > first.loss and not last.train_loss < first.train_loss
