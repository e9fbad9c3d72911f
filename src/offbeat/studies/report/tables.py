"""The tables of a study's report: published numbers, each part's results, and tuned values."""

from __future__ import annotations

import math
from dataclasses import replace

from ...charts.model import Table
from ...cluster import Lognormal
from ...cluster.units import format_seconds
from ...util.labels import label
from ..formatting import number, summarize
from ..grid import NoMatch, describe_point, select_one
from ..results import StudyResult
from ..schema import Published


def published_table(result: StudyResult, source: Published) -> Table:
    """Return a table of published numbers beside this study's."""
    rows: list[list[str]] = []
    for row in source.rows:
        ours, selector = "", source.of | row.of
        if measure := row.measure or source.measure:
            try:
                point = select_one(result.study, selector)
                ours = summarize(result.data, result.study.part_of(selector), point, measure)
            except NoMatch:
                ours = "not run at this scale"
        rows.append([row.label, row.value, ours])
    return Table(source.source, ["", "Published", "This study"], rows, source.note)


def part_table(result: StudyResult, name: str) -> Table:
    """Return a part's table, with all of its common settings in the note."""
    first, *rest = (run.cell.settings for run in result.data.all_runs() if run.cell.part == name)
    common = [f"{k}={label(v)}" for k, v in first.items() if all(s.get(k) == v for s in rest)]
    note = f"Runner: {result.study.parts[name].runner}. Seeds: {len(result.study.seeds_of(name))}."
    keys = {key for settings in (first, *rest) for key in settings}
    sets_time = any(key == "cluster" or key.startswith("cluster.compute") for key in keys)
    if result.study.parts[name].runner == "simulation" and not sets_time:
        note += f" Time per gradient: {format_seconds(Lognormal.seconds)}."
    if common:
        note += f" Common settings: {', '.join(common)}."
    return replace(result.table(name), note=note)


def tuning_table(result: StudyResult) -> Table:
    """Return the values that each search selected."""
    rows: list[list[str]] = []
    for search in result.searches:
        values, score = search.best
        measure = result.study.measure(search.part, search.tuning.by)
        score_text = number(score, measure.unit) if math.isfinite(score) else "n/a"
        rows.append(
            [
                search.part,
                describe_point(result.study, search.point),
                ", ".join(f"{name}={label(value)}" for name, value in values.items()),
                f"{measure.label.removeprefix('test ')} {score_text}",
                str(len(search.trials)),
                search.warning,
            ]
        )
    head = ["Part", "Tuned for", "Selected", "Validation score", "Trials", "Warning"]
    note = "Selected on the validation split with separate seeds."
    return Table("Tuning", head, rows, note, stub=2)
