"""Select the part of a sweep or comparison that the `where` of a figure or export names."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ...charts.look import Labels
from ...experiments.config_diff import is_within
from ...experiments.saved import held_experiment
from ...grid.value_names import possible_names
from ...runs.naming import problem_key, without_replaced
from ...runs.origins import origin_of
from ...runs.run import Run
from ...util.arguments import quoted
from ...util.notices import join_names
from ..ranking.results import Comparison
from ..ranking.table import TablePart
from ..rows.entries import Entry
from ..rows.settings import BATCH_SIZE
from ..sweeps.row import SEED, swept_values
from ..sweeps.rows import Rows
from .compare_runs import compare_runs
from .directories import directory_kind
from .rankings import Ranking, rankings
from .sweep_files import load_sweep

Where = Mapping[str, object]
"""One value, or a list of values, for "method" or for a swept or varied setting."""


@dataclass(frozen=True)
class Part:
    """The results to show. If `where` selected them, `whole` has all rows of their problems."""

    results: Any
    whole: Rows | Comparison | None = None

    def rankings(
        self,
        target: float | str | None = None,
        baseline: str | None = None,
        labels: Labels | None = None,
        *,
        joined: bool = False,
    ) -> list[Ranking]:
        """Like `rankings`, but the whole decides the target and the baseline."""
        if self.whole is None:
            return rankings(self.results, target, baseline, labels, joined=joined)
        wholes = rankings(self.whole, target, baseline, joined=joined)
        places = {
            self._key(run): (whole, entry)
            for whole in wholes
            for entry in whole.table.entries
            for run in entry.runs
        }
        found: list[Ranking] = []
        for part in rankings(self.results, labels=labels, joined=joined):
            whole, _ = places[self._key(part.table.runs[0])]
            rows = {name: places[self._key(runs[0])][1] for name, runs in part.groups.items()}
            table = TablePart(part.table, whole.table, rows)
            found.append(replace(part, table=table, target=whole.target, is_chosen=whole.is_chosen))
        return found

    def _key(self, run: Run) -> object:
        """Identify a run. A sweep loads new objects every time."""
        if isinstance(self.whole, Comparison):
            return run
        return origin_of(run).position, repr(run.description.config)


def part_of(results: Any, where: Any, axes: Collection[str | None]) -> Part:
    """Return the rows that match, or raise ValueError.

    A setting with one value left no longer counts as varied, unless it is one of the `axes`.
    """
    if where is None or where == {}:
        return Part(results)
    if not isinstance(where, Mapping):
        raise ValueError(f'where is {quoted(where)}; pass a dict, such as {{"delay": [0, 4]}}')
    whole = _load(results)
    if isinstance(whole, Comparison):
        part = _part_of_comparison(whole, where, axes)
        problems = {problem_key(run) for entry in part.entries for run in entry.runs}
        entries = [e for e in whole.entries if e.runs and problem_key(e.runs[0]) in problems]
        return Part(part, replace(whole, entries=entries, experiment=held_experiment(whole)))
    swept = swept_values(whole)
    present = {"method": [whole._method]} if whole._method else {}
    present |= {name: swept[name] for name in swept if name not in whole._selection.tuned}
    for row in whole:
        for name, text in whole._display.free_extra_of(row).items():
            if name not in swept:
                present.setdefault(name, []).append(text)
    chosen = _choose(where, present, swept)
    fixed = [name for name in chosen if len(chosen[name]) == 1 and name not in axes]
    of_problem = {name: texts for name, texts in chosen.items() if _selects_problem(name)}
    return Part(whole._part(chosen, fixed), whole._part(of_problem, ()))


def _selects_problem(name: str) -> bool:
    """Return whether a setting is one of those in `problem_key`."""
    is_of_problem = is_within(name, "problem") and name != BATCH_SIZE
    return is_of_problem or name in ("evaluate_on", "data_version")


def _load(results: Any) -> Rows | Comparison:
    if isinstance(results, Rows | Comparison):
        return results
    if directory_kind(results) not in ("sweep", "comparison"):
        is_path = isinstance(results, Path | str)
        what = results if is_path else f"an object of type {type(results).__name__}"
        raise ValueError(
            f"where needs one sweep or comparison, or its directory, but got {what}; to join other "
            "results into a comparison, call compare_runs(results, varying=[...])"
        )
    if directory_kind(results) == "sweep":
        return load_sweep(results)
    return compare_runs(results, varying=[SEED])


def _part_of_comparison(
    whole: Comparison, where: Where, axes: Collection[str | None]
) -> Comparison:
    rows = list(map(_values_of, whole.entries))
    present = {name: [row[name] for row in rows if name in row] for row in rows for name in row}
    classes = {e.label: run.description.method for e in whole.entries for run in e.runs}
    tuned = (name for entry in whole.entries for name in entry._record.tuned)
    chosen = _choose(where, present, [*present, *tuned], classes)
    fixed = {name for name in chosen if len(chosen[name]) == 1 and name not in axes}
    entries = [
        _without_settings(entry, fixed)
        for entry, row in zip(whole.entries, rows, strict=True)
        # A row that lacks a setting, such as the baseline on one machine, goes with every value.
        if all(row[name] in chosen[name] for name in chosen if name in row)
    ]
    if not any(entry.runs for entry in entries):
        raise ValueError(f"no row with a final run matches where={quoted(where)}; choose others")
    # Without `experiment`, `replace` would read that attribute, which imports the user's code.
    return replace(whole, entries=entries, experiment=held_experiment(whole))


def _values_of(entry: Entry) -> dict[str, str]:
    varied = {name: text for name, text in entry.varying.items() if name not in entry._record.tuned}
    return varied | entry._record.varied | {"method": entry.label}


def _without_settings(entry: Entry, names: Set[str]) -> Entry:
    varied = {name: text for name, text in entry._record.varied.items() if name not in names}
    return replace(
        entry,
        varying={name: text for name, text in entry.varying.items() if name not in names},
        varied=[name for name in entry.varied if name not in names],
        _record=replace(entry._record, varied=varied),
    )


def _choose(
    where: Where,
    present: Mapping[str, Sequence[str]],
    replaced: Collection[str],
    classes: Mapping[str, str] = {},
) -> dict[str, set[str]]:
    """Return the texts among those `present` that each key of `where` selects.

    Args:
        replaced: the settings that labels omit, since they were varied or tuned.
        classes: the name of each method's class, if its label may not show that.
    """
    chosen: dict[str, set[str]] = {}
    for name, given in where.items():
        if name not in present:
            raise ValueError(f"where has the key {quoted(name)}; choose from {', '.join(present)}")
        shown = {text: without_replaced(name, text, replaced) for text in present[name]}
        # The value of a setting such as optimizer.betas is itself a list.
        is_list = isinstance(given, list | tuple | range | Set) or getattr(given, "ndim", 0)
        values: Any = given if is_list and not _matches(given, shown, classes) else [given]
        for value in list(values) or [given]:
            if not (texts := _matches(value, shown, classes)):
                choices = join_names(dict.fromkeys(shown.values()))
                raise ValueError(f"where has {quoted(value)} for {name}; choose from {choices}")
            chosen.setdefault(name, set()).update(texts)
    return chosen


def _matches(value: Any, shown: Mapping[str, str], classes: Mapping[str, str]) -> list[str]:
    """Return the keys of `shown` that have a value's label, class or number."""
    names = set(possible_names(value))
    is_name = isinstance(value, str) or inspect.isclass(value)
    found = [
        text
        for text, short in shown.items()
        if names & {text, short} or (is_name and names & {text.split("(")[0], classes.get(text)})
    ]
    return found or [text for text in shown if _is_same_number(text, value)]


def _is_same_number(text: str, value: Any) -> bool:
    with suppress(TypeError, ValueError):
        return f"{float(text):.6g}" == f"{float(value):.6g}"
    return False
