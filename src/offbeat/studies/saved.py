"""Write and read a study's result files, which reproduce its report without the saved runs.

results.csv has a row per reported run, tuning.csv a row per trial, and curves.csv the evaluations
that figures show. results.json records what is needed to validate and interpret them, and
results-design.yaml is the study as it ran.
"""

from __future__ import annotations

import itertools
import json
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import BaseModel, ValidationError

from ..grid.search import Score
from ..migrations.studies import STUDY_RESULTS
from ..runs.files import versions
from ..textio.csv_output import read_rows, write_rows
from ..textio.text import read_text
from ..util.errors import Failure
from ..util.files import write_text
from ..util.notices import Note, say
from ..util.version import __version__
from .adapting.own_problem import for_own_problem
from .cells import Planner, parse_if_number
from .claims import decide
from .curves import FIT_SCORES, column
from .design import (
    DESIGN_FILE,
    catalog_designs,
    choices_digest,
    design_digest,
    has_design,
    save_design,
    with_stored_design,
)
from .grid import points, select
from .loading import load_study
from .measures import Measurements, Observation
from .results import StudyResult
from .runners.base import Record
from .schema import CATALOG, Study, StudyError
from .tuning import Search, plan_searches
from .validation import optional_at_smoke

INCLUDED_RESULTS = CATALOG / "results"
"""The included laptop-scale results of the built-in studies, one folder per study."""
MANIFEST = "results.json"

Row = dict[str, Any]
Groups = dict[str, list[dict[str, str]]]
"""The rows of a CSV file, grouped by a `_point_key` such as "main, ASGD, 8"."""


class Manifest(BaseModel):
    """The contents of `MANIFEST`.

    Args:
        design: The study's `design_digest`.
        choices: Its `choices_digest`, or None if the results do not store a built-in design.
        rows: The length of each table, by which a truncated file is detected.
        measures: The columns of results.csv that hold evaluated measures, by part.
        caveats: The reasons to distrust a result, by `_point_key` and then by measure.
        directions: `Record.directions`, by part.
    """

    design: str
    choices: str | None
    versions: dict[str, str]
    cpu_seconds: float
    rows: dict[str, int]
    measures: dict[str, list[str]]
    caveats: dict[str, dict[str, list[str]]]
    directions: dict[str, dict[str, bool]]


def save_results(result: StudyResult) -> None:
    """Write the files that `load_results` reads, and verdicts.csv."""
    rows, data = result.rows(), result.data
    measures = defaultdict[str, list[str]](list)
    caveats = defaultdict[str, dict[str, list[str]]](dict)
    directions = defaultdict[str, dict[str, bool]](dict)
    for run, row in zip(data.all_runs(), rows, strict=True):
        part, point = run.cell.part, run.cell.point
        measures[part] += [m for m in row if m in run.values and m not in measures[part]]
        directions[part] |= run.record.directions
        for measure in run.values:
            if texts := data.caveats(part, point, measure):
                caveats[_point_key(part, point.values())][measure] = list(dict.fromkeys(texts))
    trials = [
        {"part": search.part, **search.point, **values, "score": mean}
        | {"seeds_failed": score.failed, "seeds_missed": score.missed}
        | {"trial_rank": 1 + sum(other < score for _, other in search.scores)}
        for search in result.searches
        for (values, mean), (_, score) in zip(search.trials, search.scores, strict=True)
    ]
    tables = {"results": rows, "tuning": trials, "curves": _curve_rows(data)}
    for name, table in (tables | {"verdicts": result.verdict_rows()}).items():
        write_table(result.directory / f"{name}.csv", table)
    save_design(result.study, result.directory)
    manifest = Manifest(
        design=design_digest(result.study),
        choices=choices_digest(result.study),
        versions=versions(),
        cpu_seconds=round(result.cpu_seconds, 1),
        rows={name: len(table) for name, table in tables.items()},
        measures=measures,
        caveats=caveats,
        directions=directions,
    )
    write_text(
        result.directory / MANIFEST,
        json.dumps(STUDY_RESULTS.entry() | dict(manifest), indent=1),
    )


def write_table(path: Path, rows: Sequence[Row]) -> None:
    """Write rows with NaN as an empty cell, or remove the file if there are none."""
    if not rows:
        path.unlink(missing_ok=True)
        return
    names = list(dict.fromkeys(name for row in rows for name in row))
    # `value == value` is false only for NaN.
    cells = ([value if value == value else None for value in map(r.get, names)] for r in rows)
    write_rows(path, names, cells)


def load_results(study: Study | str | Path, directory: Path | str | None = None) -> StudyResult:
    """Read a study's result files and decide its claims, without repeating its runs.

    If a built-in study has been revised since the files were written, the result has the design and
    the claims of the release that wrote them.

    Args:
        study: The result of `load_study`, or a name or path to load at the laptop scale.
        directory: Where the study ran. Default: the results that are included with offbeat.

    Raises:
        StudyError: If the files are missing or damaged, or are of another design or scale.
    """
    study = for_own_problem(study if isinstance(study, Study) else load_study(study))
    folder = INCLUDED_RESULTS / study.name if directory is None else Path(directory)
    try:
        manifest = _read_manifest(folder / MANIFEST)
        study = _as_it_ran(study, manifest, folder)
        planner, data = Planner(study), Measurements(study)
        tuned = _load_searches(planner, _read_csv(study, manifest, folder / "tuning.csv"))
        _load_runs(planner, data, manifest, folder)
        claims = study.claims if study.scale != "smoke" else []
        findings = [decide(data, claim, tuned) for claim in claims]
    except (ValueError, KeyError) as error:
        reason = f"{error} is missing" if isinstance(error, KeyError) else error
        raise StudyError(
            f"cannot load the results of {study.name} from {folder}: {reason}; run the study to "
            "write them"
        ) from error
    return StudyResult(
        study=study,
        directory=folder,
        data=data,
        findings=findings,
        searches=tuned,
        computed=0,
        cpu_seconds=manifest.cpu_seconds,
    )


def _read_manifest(path: Path) -> Manifest:
    try:
        saved = json.loads(read_text(path))
        STUDY_RESULTS.read(saved, path.name)
        return Manifest.model_validate(saved)
    except (json.JSONDecodeError, ValidationError, RecursionError) as error:
        raise ValueError(f"{path.name} is corrupt") from error


def _as_it_ran(study: Study, manifest: Manifest, folder: Path) -> Study:
    """Return the study with the design of its results, which differs if a release revised it."""
    if has_design(study, manifest.design):
        return study
    is_other_release = manifest.versions.get("offbeat") != __version__
    if manifest.choices is None:
        for revised in catalog_designs(study):
            if has_design(revised, manifest.design):
                return revised
    elif is_other_release and manifest.choices == choices_digest(study):
        revised = with_stored_design(study, folder)
        if has_design(revised, manifest.design):
            say(f"{study.name} has been revised; using the study file {folder / DESIGN_FILE}")
            return revised
    raise ValueError("they are of another scale, or of other settings, seeds or measures")


def _point_key(part: str, values: Iterable[object]) -> str:
    return ", ".join(map(str, [part, *values]))


def _curve_rows(data: Measurements) -> list[Row]:
    """Return every evaluation of the metrics and runs that a curve figure shows."""
    rows: dict[tuple[Observation, int], Row] = {}
    for figure in data.study.figures.values():
        part = data.study.part_of(figure.of)
        with optional_at_smoke(data.study):
            plotted = select(data.study, figure.of) if figure.kind == "curve" else []
            for run in (run for point in plotted for run in data.runs(part, point)):
                labels = {"part": part, **run.cell.point, "seed": run.cell.seed}
                # A fit score is saved as its loss, from which `column` derives it again.
                for metric in (FIT_SCORES.get(name, name) for name in (figure.x, *figure.y)):
                    for k, value in enumerate(column(run.record, metric).tolist()):
                        rows.setdefault((run, k), dict(labels))[metric] = value
    return list(rows.values())


def _read_csv(study: Study, manifest: Manifest, path: Path, *names: str) -> Groups:
    """Group a file's rows by part, point and the columns `names`, and remove those columns."""
    count = manifest.rows[path.stem]
    rows = read_rows(path) if count else []  # An empty table has no file.
    if len(rows) != count:
        raise ValueError(f"{path.name} has {len(rows)} rows instead of {count}")
    groups: Groups = {}
    for row in rows:
        part = row.pop("part")
        key = _point_key(part, [row.pop(name) for name in (*study.parts[part].axes, *names)])
        groups.setdefault(key, []).append(row)
    return groups


def _load_searches(planner: Planner, groups: Groups) -> list[Search]:
    """Rebuild the searches from the rows of tuning.csv, and give `planner` their best values."""
    all_searches = [
        search for name in planner.study.parts for search in plan_searches(planner, name)
    ]
    for search in all_searches:
        for row in groups[_point_key(search.part, search.point.values())] if search.space else ():
            values: Row = {}
            for name, space in search.space.items():
                # The file holds text, so recover each value's type from the search space.
                by_text = {str(value): value for value in space} if isinstance(space, list) else {}
                values[name] = by_text.get(row[name], parse_if_number(row[name]))
                if isinstance(space, list) and values[name] not in space:
                    space.append(values[name])  # The grid was extended.
            # The saved rank stands in for the cost, since only the order of scores matters.
            score = Score(
                int(row["seeds_failed"]), int(row["seeds_missed"]), (int(row["trial_rank"]),)
            )
            search.trials.append((values, float(row["score"] or "nan")))
            search.scores.append((values, score))
        for point in search.targets:
            planner.set_tuned(search.part, point, search.selected)
    return [search for search in all_searches if search.trials]


def _load_runs(planner: Planner, data: Measurements, manifest: Manifest, folder: Path) -> None:
    """Add a run to `data` for each row of results.csv, with its measures already evaluated."""
    study = planner.study
    rows, curves = (
        _read_csv(study, manifest, folder / name, "seed") for name in ("results.csv", "curves.csv")
    )
    for name, part in study.parts.items():
        for point, seed in itertools.product(points(part), study.seeds_of(name)):
            key = _point_key(name, [*point.values(), seed])
            row = rows[key][0]
            history = list(map(_numbers, curves.get(key, ())))
            kind = Failure.DIVERGED if row["status"] == "diverged" else Failure.OTHER
            error = Note(row["failure"], kind) or None
            record = Record(history=history, summary=_numbers(row), error=error)
            record.shortfall = row.get("shortfall") or None
            record.directions = manifest.directions.get(name, {})
            run = Observation(planner.cell(name, point, seed), record, folder)
            run.values = {m: np.float64(row[m] or "nan") for m in manifest.measures[name]}
            # Attach saved caveats through a placeholder run, where `data.caveats` finds them.
            caveats = manifest.caveats.get(_point_key(name, point.values()), {})
            for measure, texts in caveats.items():
                run.sources[measure] = [Observation(run.cell, record, folder, caveats=texts)]
            data.add(run)


def _numbers(row: dict[str, str]) -> dict[str, float]:
    values = {name: parse_if_number(text) if text else math.nan for name, text in row.items()}
    return {name: value for name, value in values.items() if not isinstance(value, str)}
