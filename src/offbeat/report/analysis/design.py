"""Record in an analysis which settings were varied and tuned, so that `effect` can pair runs."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from ...compare import Comparison
from ...compare.baselines import choose_baseline
from ...experiments.naming import LR_SETTING
from ...sweep import Rows
from ...sweep.runs import SweepRuns
from ..runs.ranking import find_tuning
from ..runs.sources import NamedRun
from ..runs.varied import settings_of_entries
from ..sweep import is_sweep, load_sweep
from .results import Results


def record_design(results: Results, source: Any, named: Sequence[NamedRun]) -> None:
    """Complete `results.members` if `source` is one sweep or comparison, or its directory."""
    if type(source) in (list, tuple) and len(source) == 1:
        source = source[0]
    if is_sweep(source):
        with suppress(ValueError):  # The sweep is unfinished.
            _record_sweep(results, load_sweep(source), named)
        return
    directories = [each.directory for each in named if each.directory]
    comparison = source if isinstance(source, Comparison) else None
    _, entry_of = find_tuning(named, directories, comparison)
    if len(entry_of) < len(named) or len({path.parent for path in directories}) > 1:
        return
    entries = {each.group.name: replace(entry_of[each.run], runs=[each.run]) for each in named}
    settings = dict(zip(entries, settings_of_entries([*entries.values()]), strict=True))
    baseline = choose_baseline([*entries.values()], None)
    for name, member in results.members.items():
        varied, tuned = settings[member.group]
        edges = [LR_SETTING] if entries[member.group].at_edge else []
        results.members[name] = member._replace(varied=varied, tuned=tuned, edges=edges)
        if entries[member.group] is baseline:
            results._baseline = varied["method"]


def _record_sweep(results: Results, sweep: Rows, named: Sequence[NamedRun]) -> None:
    rows = {row.cell: row for row in sweep}
    folders = sweep.runs.folders if isinstance(sweep.runs, SweepRuns) else []
    for each, folder in list(zip(named, folders, strict=True)):
        if row := rows.get(folder.name):
            results.members[each.name] = results.members[each.name]._replace(
                varied={name: row.values[name] for name in sweep._varied},
                tuned=sweep._selection.values_of(row),
                edges=sweep._selection.edges_of(row),
            )
    results.setup = f"{results.setup} {sweep._selection.note}".strip()
