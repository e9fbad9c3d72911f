"""Run one more method under a study's rules, and rank it among the study's saved results.

This implements `offbeat study --enter`. The method, called the entry, becomes a new arm (variant)
of the study's grids. Only that arm is tuned and run; the other arms come from saved results.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from ..charts.model import Exhibits, Table
from ..grid.executor import Execution
from ..results.ranking.effects import MIN_SEEDS, Values, estimate
from ..simulator.isolation import outside_callers_modes
from ..util.progress import count_runs
from .adapting.parts import with_parts
from .budget_rule import is_in_step, rule_of
from .cells import Planner, mapping_in
from .earlier_tables import replacing_tables
from .execute import run_part
from .formatting import number, setup_caption, summarize
from .grid import describe_point, select
from .grid_error import AT_THESE_RATES, GridError, grid_error
from .loading import load_study, study_names
from .measures import Measurements
from .results import StudyResult, reported_measures
from .saved import save_results
from .schema import Entry, Settings, Study, StudyError, Tuning
from .store import open_store, read_marker
from .validation import check_study, locate_errors

ENTRY_ARM = "Entry"
"""The label of the new arm."""
ENTRY_SETTINGS = ("method", "optimizer")
"""The settings that an entry may choose. The study fixes all others."""


def parts_for_entry(study: Study) -> list[str]:
    """Return the parts that an entry joins, the ranked one first, or none if it cannot enter.

    By default, these are the part of the first claim and the others that have the same arms.
    """
    if study.entry is None:
        return []
    if study.entry.parts:
        return [study.part_of({"part": name}) for name in study.entry.parts]
    main = study.part_of(study.claims[0].of if study.claims else {})
    arms = study.parts[main].arms.keys()
    matching = [name for name, part in study.parts.items() if arms and part.arms.keys() == arms]
    return sorted(matching, key=lambda name: name != main)


def check_enterable(study: Study) -> None:
    """Raise StudyError if the study does not accept entries, naming the studies that do."""
    names = parts_for_entry(study)
    if not names or not all(study.parts[name].arms for name in names):
        others = ", ".join(name for name in study_names() if parts_for_entry(load_study(name)))
        raise StudyError(f"{study.name} does not rank methods; --enter works with {others}")
    if any(ENTRY_ARM in study.parts[name].arms for name in names):
        raise StudyError(f"{study.name} already has an arm called {ENTRY_ARM}; rename it")


def with_entry(study: Study, settings: Settings, tune: Settings) -> Study:
    """Return the study with the entry as the only arm of each part that it joins.

    `Study.selected` lists those parts. Their prerequisites stay in the study to supply tuned
    values, but must not be run again. `settings` and `tune` are as for `run_entry`.
    """
    check_enterable(study)
    for key in (*settings, *tune):
        if key.partition(".")[0] not in ENTRY_SETTINGS:
            raise StudyError(f"an entry may choose only its method and optimizer, not {key}")
    names, base = parts_for_entry(study), (study.entry or Entry()).settings
    # The study file can test `{{ serial }}`, for example to give plain SGD a single worker.
    variables = mapping_in(base, "let") | {"serial": settings.get("method") == "SGD"}
    # A search space of None turns off tuning for each setting that the entry fixes.
    spaces = mapping_in(base, "tune") | dict.fromkeys(settings)
    parts = with_parts(study, names).parts
    for name in names:
        directives = {"let": variables, "tune": spaces | (tune if name == names[0] else {})}
        parts[name] = parts[name].model_copy(
            update={"arms": {ENTRY_ARM: base | settings | directives}}
        )
    update = {"parts": parts, "selected": [name for name in parts if name in names]}
    return study.model_copy(update=update | {"claims": [], "figures": {}, "published": []})


@outside_callers_modes()
def run_entry(
    saved: StudyResult,
    settings: Settings,
    directory: Path | str,
    *,
    tune: Settings | None = None,
    progress: Callable[[str], None] | bool | None = None,
    **execution: Any,
) -> StudyResult:
    """Tune and run a method like an arm of a study, and return it together with the other arms.

    Args:
        saved: The result of `load_results`. Its runs are not repeated.
        settings: The method, and optionally the optimizer, such as `{"method": "mine.py:Mine"}`.
        directory: Holds the entry's runs, and the result files of all arms in `ranking`.
        tune: More method or optimizer settings to tune, each with the values to try. The study's
            limit on trials still applies.
        progress: As for `run_study`.
        execution: `jobs`, `backend`, `replicas` and `early_stopping`, as for `run_study`.

    Raises:
        StudyError: If the entry is invalid or sets anything else.
    """
    study, entry_only = saved.study, with_entry(saved.study, settings, tune or {})
    run_counts = check_study(entry_only, load_data=True)
    # Plan the runs from `entry_only`, but measure with `parts`, which also has the saved arms.
    parts = dict(study.parts)
    for name in entry_only.selected:
        arms = parts[name].arms | entry_only.parts[name].arms
        parts[name] = parts[name].model_copy(update={"arms": arms})
    planner = Planner(entry_only)
    data = Measurements(entry_only.model_copy(update={"parts": parts}))
    _restore_saved(saved, planner, data)
    searches = list(saved.searches)
    rule = rule_of(study, Path(directory), default=rule_of(study, saved.directory))
    backward = read_marker(saved.directory).get("backward")
    in_step = is_in_step(study, saved.directory)
    total_runs = sum(sum(run_counts[name]) for name in entry_only.selected)
    with (
        count_runs(progress or False, study.name, total_runs) as advance,
        open_store(
            Path(directory), Execution(**execution), advance, rule, backward, in_step=in_step
        ) as store,
    ):
        for name in entry_only.selected:
            with locate_errors(study, f"parts.{name}"):
                searches += run_part(planner, store, data, name)
        result = replace(
            saved,
            study=study.model_copy(update={"parts": parts}),
            directory=store.directory / "ranking",
            data=data,
            findings=[],
            searches=searches,
            computed=store.executor.computed,
            cpu_seconds=sum(record.cpu_seconds for record in store.records.values()),
        )
        with locate_errors(study, "measures"):
            tables = {f"ranking-{k}": table for k, table in enumerate(ranking(result), 1)}
        with replacing_tables(result) as draft:
            Exhibits({}, tables).save(draft.directory)
            save_results(draft)
    return result


def _restore_saved(saved: StudyResult, planner: Planner, data: Measurements) -> None:
    """Add the saved runs to `data`, and their tuned values to `planner` for the entry to reuse."""
    for run in saved.data.all_runs():
        planner.set_tuned(run.cell.part, run.cell.point, {})  # Stays empty if it was not tuned.
        data.add(run)
    for search in saved.searches:
        for point in search.targets:
            planner.set_tuned(search.part, point, search.selected)


def ranking(result: StudyResult) -> list[Table]:
    """Return tables that rank the arms of `run_entry`, one for each value of the other axes."""
    study, data, name = result.study, result.data, parts_for_entry(result.study)[0]
    tuning = study.parts[name].tune
    if study.entry and study.entry.by:
        tuning = Tuning(by=study.entry.by)
    ranked_by = study.measure(name, tuning.by)
    ordered = [tuning.by, *study.parts[name].measures, *reported_measures(study, name)]
    measures = list(dict.fromkeys(ordered))
    searches = {repr(p): s for s in result.searches if s.part == name for p in s.targets}
    head = ["Rank", "Arm", *(study.measure(name, measure).label for measure in measures)]
    head += [f"{ranked_by.label} minus the entry's (90% interval)", "Tuning trials"]
    tables: list[Table] = []
    for entry in select(study, {"part": name, "arm": ENTRY_ARM}):
        axes = [axis for axis in entry if axis != "arm"]
        rivals = select(study, {"part": name}, {axis: entry[axis] for axis in axes})
        values = {point["arm"]: data.values(name, point, tuning.by) for point in rivals}
        sign = data.sign(data.runs(name, entry)[0], tuning)
        rivals.sort(key=lambda p: np.nan_to_num(sign * values[p["arm"]].mean(), nan=np.inf))
        rows: list[list[str]] = []
        caveats: list[str] = []
        for rank, point in enumerate(rivals, 1):
            search, pair = searches.get(repr(point)), (values[point["arm"]], values[ENTRY_ARM])
            trials = f"{len(search.trials)}; {search.warning}".removesuffix("; ") if search else "0"
            cells = [summarize(data, name, point, measure) for measure in measures]
            grid = grid_error(study, result.searches, [(name, point), (name, entry)], tuning.by)
            difference = "" if point == entry else _format_difference(*pair, ranked_by.unit, grid)
            if _could_be_undone(*pair, grid):
                difference += ", provisional"
                caveats.append(f"The difference to {point['arm']} is provisional: {grid.caveat}.")
            rows.append([str(rank), point["arm"], *cells, difference, trials])
        note = " ".join([setup_caption(data, name), *caveats])
        tables.append(Table(describe_point(study, entry, axes) or name, head, rows, note))
    return tables


def _format_difference(values: Values, entry: Values, unit: str, grid: GridError) -> str:
    with np.errstate(invalid="ignore"):
        effect = estimate(values - entry)
    if not np.isfinite(effect.estimate):
        return "n/a"
    interval = f" ({number(effect.lower, unit)} to {number(effect.upper, unit)})"
    interval += f", {AT_THESE_RATES}" if grid.lacks_step else ""
    return number(effect.estimate, unit) + (interval if len(entry) >= MIN_SEEDS else "")


def _could_be_undone(values: Values, entry: Values, grid: GridError) -> bool:
    """Return whether a difference is clear from the seeds, but not with the steps of the grids."""
    with np.errstate(invalid="ignore"):
        effect, widened = estimate(values - entry), estimate(values - entry, grid.size)
    return widened.lower <= 0 <= widened.upper and not effect.lower <= 0 <= effect.upper
