"""Find out, before anything trains, which parts of a study apply to the user's problem.

With `--problem`, `for_own_problem` builds every grid point, trains each model for one step, and
evaluates the study's measures on the result. A point that raises is excluded. A part (a whole grid)
is dropped if no point is left, a measure fails, or a part that it depends on was dropped.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path
from typing import Any

from ...problems.holdout import are_class_indices
from ...simulator.isolation import outside_callers_modes
from ..cells import Cell, Planner
from ..curves import FIT_SCORE
from ..grid import describe_point, points
from ..measures import Measurements, Observation
from ..results import reported_measures
from ..runners import runner_named
from ..runners.base import Record
from ..schema import Part, Point, Settings, Study, StudyError
from ..validation import example_cells, forget_inputs
from .parts import prerequisites, restrict_to_parts
from .text import render_study_text
from .variables import settable_variables

_ACCURACY = re.compile(r"(?<![A-Za-z])[Aa]ccuracy(?![A-Za-z])")
_NO_ACCURACY = (
    "This problem has no accuracy, so the study uses the fit score: the fraction of the initial "
    "loss that training removed."
)


def for_own_problem(study: Study) -> Study:
    """Skip the parts and points that cannot use an overridden problem, and record why.

    Each distinct model is trained for one step to see which metrics it has.

    Raises:
        StudyError: If no part applies.
    """
    if "problem" not in study.overrides or study.adapted:
        return study
    forget_inputs(study)
    study = _with_data_variables(study)
    excluded = {name: _points_with_fixed_problem(study, name) for name in study.parts}
    runs, errors = _try_parts(study, excluded)
    records = [run.record for part_runs in runs.values() for run in part_runs]
    if records and not any("accuracy" in record.history[-1] for record in records):
        study = _without_accuracy(study)
    parts = {name: _exclude_points(study.parts[name], excluded[name]) for name in runs}
    errors |= _measure_errors(study, parts, runs)
    _fail_dependent_parts(study, runs, errors)
    # Drop the parts that failed, and explain why.
    reasons = [f"Part {name} does not apply: {_skip_reason(e)}." for name, e in errors.items()]
    parts = {name: part for name, part in parts.items() if name not in errors}
    if not parts:
        first = next(iter(errors.values()))
        if len(set(map(str, errors.values()))) == 1:  # Every part failed for the same reason.
            raise first if isinstance(first, StudyError) else StudyError(str(first))
        raise StudyError(f"no part of {study.name} applies to this problem. {' '.join(reasons)}")
    for name in parts:
        reasons += _skip_notes(study, name, excluded[name])
    return render_study_text(restrict_to_parts(study, parts, reasons)).model_copy(
        update={"adapted": True}
    )


@outside_callers_modes()
def _try_parts(
    study: Study, excluded: dict[str, list[tuple[Point, ValueError]]]
) -> tuple[dict[str, list[Observation]], dict[str, ValueError]]:
    """Return the trial runs of the parts that work, and the error of each other part.

    Points that fail are added to their part's list in `excluded`.
    """
    trials = _Trials()
    parts = {name: _exclude_points(part, excluded[name]) for name, part in study.parts.items()}
    planner = Planner(study.model_copy(update={"parts": parts}))
    runs: dict[str, list[Observation]] = {}
    errors: dict[str, ValueError] = {}
    for name in study.parts:
        if failed := prerequisites(study, name) & errors.keys():
            errors[name] = errors[min(failed)]
            continue
        try:
            runs[name] = trials.observe(planner, name, excluded[name])
        except ValueError as error:
            errors[name] = error
    return runs, errors


def _measure_errors(
    study: Study, parts: dict[str, Part], runs: dict[str, list[Observation]]
) -> dict[str, ValueError]:
    """Return the error of each part whose measures cannot be evaluated on its trial runs."""
    data = Measurements(restrict_to_parts(study, parts, ()) if parts else study)
    for run in (run for part_runs in runs.values() for run in part_runs):
        data.add(run)
    errors: dict[str, ValueError] = {}
    for name, part_runs in runs.items():
        try:
            _try_measures(data, name, part_runs)
        except StudyError as error:
            errors[name] = error
    return errors


def _fail_dependent_parts(
    study: Study, names: Collection[str], errors: dict[str, ValueError]
) -> None:
    """Give each of these parts the error of a prerequisite that failed, directly or indirectly."""
    while True:
        blocked = [n for n in names if n not in errors and prerequisites(study, n) & errors.keys()]
        if not blocked:
            return
        errors.update({n: errors[min(prerequisites(study, n) & errors.keys())] for n in blocked})


def _with_data_variables(study: Study) -> Study:
    """Set the variables `train_size` and `classes` from the problem, if the study has them."""
    wanted = {"train_size", "classes"} & (settable_variables(study).keys() - study.variables.keys())
    if not wanted:
        return study
    settings = {k: v for k, v in study.overrides.items() if k.startswith("problem")}
    try:
        experiment = runner_named("simulation").build(settings | {"method": "AsyncSGD"})
        train = experiment.problem.data().train
        from_data = {"train_size": len(train)}
        if "classes" in wanted and are_class_indices(targets := train.labels()):
            from_data["classes"] = len(targets.unique())
    except ValueError:
        return study  # Each part reports the error if it needs this data.
    variables = {name: value for name, value in from_data.items() if name in wanted}
    return study.model_copy(update={"variables": study.variables | variables})


def _points_with_fixed_problem(study: Study, name: str) -> list[tuple[Point, ValueError]]:
    """Return the points whose arm or axis selects a problem, each with the reason to skip it."""
    planner, error = Planner(study), StudyError("it is about another problem")
    grid = points(study.parts[name])
    # The first layer holds the part's own settings, and the others those of its axes.
    return [(p, error) for p in grid if any("problem" in s for s in planner.layers(name, p)[1:])]


class _Trials:
    """Builds the cells of each part, and trains each distinct model for a step."""

    def __init__(self) -> None:
        self._checked = set[str]()
        self._records: dict[str, Record] = {}

    def observe(
        self, planner: Planner, name: str, excluded: list[tuple[Point, ValueError]]
    ) -> list[Observation]:
        """Return a trial run for each point that can run, and add the others to `excluded`."""
        runs: list[Observation] = []
        for cell in example_cells(planner, name) if points(planner.study.parts[name]) else ():
            try:
                runs.append(Observation(cell, self._record(cell), Path(), is_trial=True))
            except ValueError as error:
                excluded.append((cell.point, error))
        if not runs:
            raise excluded[-1][1] if excluded else StudyError("every point is excluded")
        return runs

    def _record(self, cell: Cell) -> Record:
        """Check that a cell can start, and return a one-step run of its model. Both are cached."""
        runner = runner_named(cell.runner)
        setup = {k: v for k, v in cell.settings.items() if not k.startswith("optimizer.")}
        if (key := repr((cell.runner, setup))) not in self._checked:
            runner.check(cell.settings)
            self._checked.add(key)
        model = {k: v for k, v in setup.items() if k.startswith(("problem", "evaluate_train"))}
        model.pop("problem.batch_size", None)
        if (key := repr((cell.runner, model))) not in self._records:
            self._records[key] = runner.trial(cell.settings)
        return self._records[key]


def _exclude_points(part: Part, excluded: list[tuple[Point, ValueError]]) -> Part:
    return part.model_copy(update={"exclude": [*part.exclude, *(point for point, _ in excluded)]})


def _try_measures(data: Measurements, name: str, runs: list[Observation]) -> None:
    """Evaluate every measure that a part needs. Raises StudyError if the problem lacks one."""
    tune = data.study.parts[name].tune
    measures = [*reported_measures(data.study, name), tune.by]
    for figure in data.study.figures.values():
        if figure.kind == "curve" and data.study.part_of(figure.of) == name:
            measures += [f"best({metric!r})" for metric in (figure.x, *figure.y)]
    for run in runs:
        for measure in measures:
            data.value(run, measure)


def _skip_reason(error: ValueError) -> str:
    text = " ".join(str(error).split())
    if match := re.search(r"unknown (?:metric|measure) '(\w+)'", text):
        return f"it measures {match[1]}, which is specific to the study's own problem"
    return "it varies the problem" if "--problem cannot be overridden" in text else text.rstrip(".")


def _skip_notes(study: Study, name: str, excluded: list[tuple[Point, ValueError]]) -> list[str]:
    """Return a sentence per reason for skipping, naming the axis values that were dropped."""
    by_reason: dict[str, list[Point]] = {}
    for point, error in excluded:
        by_reason.setdefault(_skip_reason(error), []).append(point)
    kept = points(_exclude_points(study.parts[name], excluded))
    sentences: list[str] = []
    for reason, skipped in by_reason.items():
        # Name each point by the axis values that no remaining point has, or else in full.
        unique = [[a for a in point if all(k[a] != point[a] for k in kept)] for point in skipped]
        names = [
            describe_point(study, p, axes or None) for p, axes in zip(skipped, unique, strict=True)
        ]
        sentences.append(f"Part {name} skips {'; '.join(dict.fromkeys(names))}: {reason}.")
    return sentences


def _without_accuracy(study: Study) -> Study:
    """Replace accuracy by the fit score in measures, tuning, claims and figures."""

    def rewrite(section: Any, code: tuple[str, ...], prose: tuple[str, ...] = ()) -> Any:
        """Copy a section, with "fit_score" in its `code` fields and "fit score" in its `prose`."""
        update: Settings = {name: _reword(getattr(section, name), FIT_SCORE) for name in code}
        update |= {name: _reword(getattr(section, name), "fit score") for name in prose}
        return section.model_copy(update=update)

    def measures(section: Study | Part) -> dict[str, Any]:
        return {
            _reword(name, FIT_SCORE): rewrite(measure, ("value",), ("label",))
            for name, measure in section.measures.items()
        }

    sections: dict[str, Any] = {
        "measures": measures(study),
        "labels": {_reword(k, FIT_SCORE): _reword(v, "fit score") for k, v in study.labels.items()},
        "parts": {
            name: part.model_copy(
                update={"measures": measures(part), "tune": rewrite(part.tune, ("by",))}
            )
            for name, part in study.parts.items()
        },
        "claims": [
            rewrite(claim, ("measure", "along"), ("claim", "otherwise")) for claim in study.claims
        ],
        "figures": {
            name: rewrite(figure, ("x", "y", "value", "log"), ("title", "caption"))
            for name, figure in study.figures.items()
        },
    }
    if all(value == getattr(study, name) for name, value in sections.items()):
        return study
    return study.model_copy(update=sections | {"changes": [*study.changes, _NO_ACCURACY]})


def _reword(value: Any, replacement: str) -> Any:
    """Replace the word "accuracy" in a string, or in a list of strings."""
    if isinstance(value, list):
        return [_reword(item, replacement) for item in value]
    return _ACCURACY.sub(replacement, value) if isinstance(value, str) else value
