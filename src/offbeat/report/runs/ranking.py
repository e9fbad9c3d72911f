"""Group runs by problem and over seeds, rank them, and state the result in a sentence.

HTML reports, plots and exports all start from `rankings`. Methods are ranked by how soon they reach
a target value of a metric.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from ...charts.look import Labels, resolve_labels
from ...compare.kept import saved_entries_of, target_from_tables
from ...compare.results import Comparison, Entry, common_seconds
from ...compare.saved import unexpected_differences
from ...compare.table import ResultsTable, format_duration
from ...compare.target import DEFAULT_TARGET, Target, incomplete
from ...experiments.curves import (
    UNMEASURED_MODES,
    budget_miss,
    failure_label,
    main_metric,
    metric_label,
    recorded_columns,
)
from ...experiments.edits import edit_notes
from ...experiments.runs import Run
from .sources import NamedRun, Sources, named_runs
from .unfinished import unfinished_notes

CHOSEN_TARGET_NOTE = (
    "The target is the best value that every run reaches, excluding runs that failed or barely "
    "improved."
)
MISSED_TARGET_NOTE = "No run reached the default target"
"""The start of a note that reports show but exported captions omit."""


@dataclass(frozen=True, kw_only=True)
class Ranking:
    """The runs of one problem. Runs that differ only in their seed form one entry of `table`.

    Args:
        named: every run with its display name, in the order of the entries.
        tuned: the comparison entries that record how these runs were tuned.
        is_chosen: whether the target was chosen from the results rather than by the user.
    """

    named: Sequence[NamedRun]
    table: ResultsTable
    target: Target
    tuned: Sequence[Entry]
    is_chosen: bool
    notes: list[str]

    @property
    def groups(self) -> dict[str, list[Run]]:
        """The runs of each series, in the order in which they were given."""
        return {entry.label: entry.runs for entry in self.table.entries if entry.runs}

    @property
    def order(self) -> list[int]:
        """The indices of `groups`, best first: by success rate, time to target, final value.

        Results that can mislead come last.
        """

        def key(k: int) -> tuple[float, ...]:
            entry = self.table.entries[k]
            times = self.table.summary(entry, self.table.to_target)
            final_cost = -self.target.sign * self.table.summary(entry, self.target.metric).mean
            costs = (math.inf if math.isnan(cost) else cost for cost in (times.mean, final_cost))
            success_rate = len(times.finite.values) / len(entry.runs)
            return entry.can_mislead, -success_rate, *costs

        return sorted(range(len(self.groups)), key=key)

    @property
    def answer(self) -> str:
        """A sentence that names the fastest method, followed by any caveats."""
        table = self.table
        best, *others = (table.entries[k] for k in self.order)
        times = table.summary(best, table.to_target)
        text = self._headline(best) + "".join(f" {note}." for note in table.unfinished)
        rivals = [entry for entry in others if not entry.can_mislead]
        behind = {e.label: table.summary(e, table.to_target).mean - times.mean for e in rivals}
        if close := [name for name, gap in behind.items() if gap < times.deviation]:
            text += f" Within one standard deviation of it: {'; '.join(close)}."
        if edges := [entry.label for entry in (best, *others) if entry.at_edge]:
            text += f" The learning rate is at the edge of the grid for {'; '.join(edges)}."
        fell_short = [e for e in (best, *others) if any(map(budget_miss, e.runs))]
        text += "".join(f" {entry.label}: {failure_label(entry.runs)}." for entry in fell_short)
        text += "".join(f" {note}." for note in table.comparison_notes)
        return f"{text} This is a single seed." if others and len(best.runs) == 1 else text

    def _headline(self, best: Entry) -> str:
        table, baseline = self.table, self.table.baseline
        goal, metric = self.target.describe(table.split), metric_label(table.measure, table.split)
        times, base = (table.summary(entry, table.to_target) for entry in (best, baseline))
        if self.is_chosen and len(self.named) == 1:
            cell, number = table.columns[table.measure].cells[0]
            if math.isnan(number):
                return f"{best.label} {'diverged' if cell == 'diverged' else 'has no result'}."
            return f"{best.label} ends at {metric} {cell}."
        if math.isnan(self.target.value):
            return f"No finished run improved its {metric}."
        marked = [entry for entry in table.entries if entry.can_mislead]
        if best.can_mislead:
            return "No method is ranked first, since every result can mislead."
        if math.isnan(times.mean) and any(entry.reached == len(entry.runs) for entry in marked):
            return f"Only results that can mislead always reached {goal}."
        if not any(entry.reached for entry in table.entries):
            return f"No run reached {goal}, so methods are ranked by final {metric}."
        if math.isnan(times.mean):
            return f"No method reached {goal} in all of its runs."
        if times.mean == 0:
            return f"The initial model already meets {goal}."
        unit = f"{mode} seconds" if (mode := best.runs[0].mode) in UNMEASURED_MODES else "seconds"
        text = f"{best.label} reaches {goal} in {format_duration(times, times.mean)}"
        if table.axis != "seconds":
            return f"{text} epochs."
        text += f" {unit}"
        if best is baseline:
            is_alone = len(self.groups) == 1 or marked
            return f"{text}." if is_alone else f"{text}; no other method is faster."
        if math.isnan(base.mean):
            always = "always " if baseline.reached else ""
            return f"{text}; {baseline.label} does not {always}reach it."
        return f"{text}, {base.mean / times.mean:.2f} times as fast as {baseline.label}."


def rankings(
    sources: Sources,
    target: float | str | None = None,
    baseline: str | None = None,
    labels: Labels | None = None,
) -> list[Ranking]:
    """Load runs and return the ranking of each problem.

    Raises:
        ValueError: if there are no runs, one cannot be read, or an argument does not fit them.
    """
    goal = None if target is None else Target.parse(target)
    comparison = sources if isinstance(sources, Comparison) else None
    named = named_runs(sources)
    if goal is not None:
        goal.require(*(row for entry in named for row in entry.run.metrics))
    problems: dict[str, dict[str, list[NamedRun]]] = {}  # By problem, then by group name.
    for entry in named:
        problems.setdefault(entry.group.problem, {}).setdefault(entry.group.name, []).append(entry)
    groups = list(dict.fromkeys(entry.group.name for entry in named))
    # Let `labels` and `baseline` use a method's label, such as "DPSGD" for a group named "Ring".
    aliases = {e.run.description.label: e.group.name for e in named}
    aliases = {alias: group for alias, group in aliases.items() if alias not in groups}
    if isinstance(labels, Mapping):
        labels = {aliases.get(old, old): new for old, new in labels.items()}
    new_names = resolve_labels(groups, labels)
    baseline = baseline and aliases.get(baseline, baseline)
    if baseline is not None and baseline not in (*new_names, *new_names.values()):
        choices = ", ".join(map(repr, new_names.values()))
        raise ValueError(f"unknown baseline {baseline!r}; choose from {choices}")
    directories = [entry.directory for entry in named if entry.directory]
    unfinished = comparison.summary.unfinished if comparison else unfinished_notes(directories)
    return [
        _rank_problem(
            {new_names[name]: members for name, members in series.items()},
            goal,
            baseline and new_names.get(baseline, baseline),
            comparison,
            unfinished,
        )
        for series in problems.values()
    ]


def _rank_problem(
    series: dict[str, list[NamedRun]],
    given: Target | None,
    baseline: str | None,
    comparison: Comparison | None,
    unfinished: Sequence[str],
) -> Ranking:
    """Rank one problem's runs, which `series` holds by the display name of their group.

    If no target is `given`, use the comparison's, or else one that all runs reach.
    """
    named = [entry for members in series.values() for entry in members]
    runs = [entry.run for entry in named]
    split = runs[0].description.evaluate_on
    directories = [entry.directory for entry in named if entry.directory]
    preferred = given or (comparison.goal if comparison else target_from_tables(directories))
    asked, notes = _usable_target(preferred, runs, is_from_user=given is not None)
    target = asked.resolve(runs)
    tuned, tuning_of = _find_tuning(named, directories, comparison)
    entries = [
        Entry(
            label=name,
            family=first.run.description.family,
            rate=first.run.description.learning_rate,
            at_edge=first.run in tuning_of and tuning_of[first.run].at_edge,
            varying=tuning_of[first.run].tuned if first.run in tuning_of else {},
            trials=tuning_of[first.run].trials if first.run in tuning_of else [],
            runs=[entry.run for entry in (first, *rest)],
            error=next(filter(None, (incomplete(entry.run) for entry in (first, *rest))), None),
            target=target.value,
            metric=target.metric,
            mode=target.mode,
        )
        for name, (first, *rest) in series.items()
    ]
    seconds = common_seconds(entries) if all(run.metrics for run in runs) else None
    # Methods that failed without producing a run still get a row.
    failed = [e for e in tuned if e.error and not e.runs and (comparison or e.rate is None)]
    entries += [replace(e, label=e.key or e.label, varying=e.tuned) for e in failed]
    # Add a note if the runs differ in settings that the table does not show.
    shown_settings = [name for entry in (*entries, *tuned) for name in entry.varying]
    if differences := unexpected_differences(runs, shown_settings):
        notes.append(f"These runs also differ in {', '.join(differences)}.")
    notes += edit_notes(runs, any(entry.group.version for entry in named))
    is_chosen = math.isnan(asked.value)
    # A single run always reaches a target that was chosen from it, so omit the time to that.
    goal = None if math.isnan(target.value) or (is_chosen and len(runs) == 1) else target
    table = ResultsTable(
        entries, target.metric, split, goal, seconds, baseline, unfinished, preferred
    )
    return Ranking(
        named=named, table=table, target=target, tuned=tuned, is_chosen=is_chosen, notes=notes
    )


def _find_tuning(
    named: Sequence[NamedRun], directories: Sequence[Path], comparison: Comparison | None
) -> tuple[list[Entry], dict[Run, Entry]]:
    """Return the comparison entries that record how the runs were tuned, and each run's entry.

    They come from `comparison`, or from the tables that were saved beside the run `directories`.
    """
    saved, without_runs = saved_entries_of(directories)
    tuned = comparison.entries if comparison else [*saved.values(), *without_runs]
    tuning_of = {run: entry for entry in tuned for run in entry.runs}
    tuning_of |= {each.run: saved[each.directory] for each in named if each.directory in saved}
    return tuned, tuning_of


def _usable_target(
    target: Target | None, runs: Sequence[Run], *, is_from_user: bool
) -> tuple[Target, list[str]]:
    """Return `target` if it suits the runs, or else their main metric, and any notes about that.

    A target with only a metric lets `Target.resolve` choose a value that every run reaches.
    """
    rows = [row for run in runs for row in run.metrics]
    if target is None or target.metric not in recorded_columns(rows):
        return Target.parse(main_metric(rows)), []
    is_default = not is_from_user and target == Target.parse(DEFAULT_TARGET)
    if is_default and not any(map(target.first, runs)):
        note = f"{MISSED_TARGET_NOTE}, {target.describe(runs[0].description.evaluate_on)}."
        return Target.parse(main_metric(rows)), [note]
    return target, []
