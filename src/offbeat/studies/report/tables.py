"""The table of each part in a study's report."""

from __future__ import annotations

from dataclasses import replace

from ...charts.model import Table
from ...cluster import Lognormal
from ...cluster.units import format_seconds
from ...util.credentials import hide_credentials
from ...util.labels import label
from ..results import StudyResult


def part_table(result: StudyResult, name: str) -> Table:
    """Return a part's table, with all of its common settings in the note."""
    first, *rest = (run.cell.settings for run in result.data.all_runs() if run.cell.part == name)
    shared = {k: v for k, v in first.items() if all(s.get(k) == v for s in rest)}
    common = [f"{k}={label(v)}" for k, v in hide_credentials(shared).items()]
    note = f"Runner: {result.study.parts[name].runner}. Seeds: {len(result.study.seeds_of(name))}."
    keys = {key for settings in (first, *rest) for key in settings}
    sets_time = any(key == "cluster" or key.startswith("cluster.compute") for key in keys)
    if result.study.parts[name].runner == "simulation" and not sets_time:
        note += f" Time per gradient: {format_seconds(Lognormal.seconds)}."
    if common:
        note += f" Common settings: {', '.join(common)}."
    return replace(result.table(name), note=note)
