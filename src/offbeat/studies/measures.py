"""Evaluate a study's measures on its finished runs.

A measure is an expression in the study file, such as `time_to('accuracy', 0.9)`. It can use the
run's metrics, other measures, other runs (`ref`, `across`), and probes, which analyze the saved
model. `Measurements._lookup` resolves each of these names.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import pkgutil
import re
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ..experiments.experiment import Experiment
from ..experiments.identity.inputs import inputs_of
from ..runs.curves import OFF_TARGET, UNUSED_WORK
from ..runs.directions import is_maximized
from ..runs.outcome import MISSED_TARGET
from ..runs.run import Run, load_run
from ..util.userfile import import_path, is_reference
from .cells import Cell, resolve_user_files
from .curves import CURVE_FUNCTIONS, FIT_SCORES, after_failure, column, cost_to_finish
from .expressions import evaluate
from .grid import require_axis, select, select_one
from .probes import PROBES
from .runners import runner_named
from .runners.base import Record
from .schema import Point, Study, StudyError, Tuning, unknown
from .store import save_record

_TARGET_CALL = re.compile(r"\b(at|time_to)\(")


@dataclass(eq=False)
class Observation:
    """A finished run, with the measures evaluated so far.

    Args:
        is_trial: Whether this is from `Runner.trial`, a brief check that saves no model.
        caveats: The reasons to trust the run less, which qualify the verdicts that use it.
        sources: For each measure, the other runs that it refers to.
        pending: The stack of measures that are being evaluated.
    """

    cell: Cell
    record: Record
    folder: Path
    is_trial: bool = False
    caveats: list[str] = field(default_factory=list[str])
    sources: dict[str, list[Observation]] = field(default_factory=dict[str, Any], repr=False)
    values: dict[str, float] = field(default_factory=dict[str, float])
    pending: list[str] = field(default_factory=list[str])


class _Unavailable(float):
    """The NaN that a probe returns without a model. `probe().key` then gives NaN too."""

    def __getitem__(self, key: object) -> float:
        return self


class Measurements:
    """The reported runs of a study, and the values of measures on them."""

    def __init__(self, study: Study) -> None:
        self.study = study
        self._probe_ids: dict[str, str] = {}
        self._runs: dict[tuple[Any, ...], list[Observation]] = {}

    def add(self, run: Observation) -> None:
        """Add a run. The runs of a point must be added in seed order."""
        self._runs.setdefault((run.cell.part, *run.cell.point.values()), []).append(run)

    def runs(self, part: str, point: Point) -> list[Observation]:
        """Return the runs of a point, one per seed."""
        if (part, *point.values()) not in self._runs:
            raise StudyError(f"part {part} has not run yet; tuning can only use earlier parts")
        return self._runs[part, *point.values()]

    def all_runs(self) -> list[Observation]:
        """Return the runs of all parts."""
        return [run for runs in self._runs.values() for run in runs]

    def values(self, part: str, point: Point, measure: str) -> NDArray[np.float64]:
        """Return a measure at a point, one value per seed."""
        return np.array([self.value(run, measure) for run in self.runs(part, point)])

    def caveats(self, part: str, point: Point, measure: str) -> list[str]:
        """Return the caveats of a point's runs, and of those that a measure refers to."""
        runs = self.runs(part, point)
        used = [*runs, *(other for run in runs for other in run.sources.get(measure, ()))]
        return [text for run in used for text in run.caveats]

    def sign(self, run: Observation, tuning: Tuning) -> int:
        """Like `tuning.sign`, but follow the `higher_is_better` of a metric of the run."""
        if tuning.goal or tuning.by in self.study.measures_of(run.cell.part):
            return tuning.sign
        return -1 if is_maximized(tuning.by, run.record.directions) else 1

    def shortfall(self, run: Observation) -> str | None:
        """Return how a run fell short of its budget, or of the target of one of its measures."""
        if run.record.shortfall not in (None, OFF_TARGET, UNUSED_WORK) or run.record.status != "ok":
            return run.record.shortfall
        # A measure that calls `at` or `time_to` has no finite value if the run missed its target.
        lacking = (name for name, value in run.values.items() if not math.isfinite(value))
        expressions = (self.study.measure(run.cell.part, name).value for name in lacking)
        return MISSED_TARGET if any(map(_TARGET_CALL.search, expressions)) else run.record.shortfall

    def value(self, run: Observation, measure: str) -> float:
        """Evaluate a named measure, a metric or an expression."""
        if run.record.status == "failed":
            return np.float64(math.nan)
        if measure not in run.values:
            if measure in run.pending:
                raise StudyError(f"measure {measure} is defined in terms of itself")
            expression = self.study.measure(run.cell.part, measure).value
            run.pending.append(measure)
            try:
                result = evaluate(expression, functools.partial(self._lookup, run))
            finally:
                run.pending.pop()
            if not isinstance(result, int | float):
                raise StudyError(f"measure {expression!r} is not a number: {result!r:.60}")
            run.values[measure] = np.float64(result)
        return run.values[measure]

    def _lookup(self, run: Observation, name: str) -> Any:
        """Return the value of a name in an expression: a measure, function, variable or metric."""
        record, defined = run.record, self.study.measures_of(run.cell.part)
        # In its own definition, a name refers to the metric or function that it shadows.
        if name in defined and name != run.pending[-1]:
            return self._value_from_source(run, run, name)
        bind = functools.partial
        names: dict[str, Any] = {
            **{key: bind(function, record) for key, function in CURVE_FUNCTIONS.items()},
            **{key: bind(self._probe, run, key) for key in PROBES},
            "probe": bind(self._probe, run),
            "ref": bind(self._ref, run),
            "across": bind(self._across, run),
            "needed": bind(self._needed, run),
            "largest": bind(self._largest, run),
            "diverged": record.status == "diverged",
            **run.cell.variables,
        }
        if name in names:
            return names[name]
        if record.status != "ok":
            return np.float64(after_failure(record, name))
        if name in FIT_SCORES:
            return column(record, name)[-1]
        final = (record.history[-1] if record.history else {}) | record.summary
        if name not in final:
            raise unknown("measure", name, [*defined, *final, *names])
        return np.float64(final[name])

    def _at_point(self, run: Observation, part: str, point: Point, measure: str) -> float:
        """Return a measure at a point with `run`'s seed, or else the mean over its seeds."""
        runs = self.runs(part, point)
        used = [other for other in runs if other.cell.seed == run.cell.seed] or runs
        return np.float64(np.mean([self._value_from_source(run, other, measure) for other in used]))

    def _value_from_source(self, run: Observation, other: Observation, measure: str) -> float:
        """Evaluate a measure on `other`, recording it as a source of `run`'s pending measure."""
        value = self.value(other, measure)
        sources = run.sources.setdefault(run.pending[-1], [])
        sources += [other, *other.sources.get(measure, ())]
        return value

    def _ref(self, run: Observation, measure: str, /, **selector: Any) -> float:
        """Return a measure at the point that `selector` picks, paired by seed."""
        selector = {"part": run.cell.part} | selector
        point = select_one(self.study, selector, run.cell.point)
        return self._at_point(run, selector["part"], point, measure)

    def _points_along(self, run: Observation, *axes: str) -> list[Point]:
        """Return the run's point and those that differ from it only in `axes`."""
        free = [require_axis(self.study.parts[run.cell.part], axis) for axis in axes]
        fixed = {axis: value for axis, value in run.cell.point.items() if axis not in free}
        return select(self.study, {"part": run.cell.part}, fixed)

    def _across(self, run: Observation, measure: str, *axes: str) -> list[float]:
        """Return a measure at every value of `axes`, with the run's other axes fixed."""
        points = self._points_along(run, *axes)
        return [self._at_point(run, run.cell.part, point, measure) for point in points]

    def _largest(self, run: Observation, axis: str, condition: str, default: float = 0) -> float:
        """Return the largest value of `axis` at which `condition` holds, or else `default`."""
        axis = require_axis(self.study.parts[run.cell.part], axis)
        outcomes = self._across(run, condition, axis)
        if any(map(math.isnan, outcomes)):
            return math.nan
        pairs = zip(self._points_along(run, axis), outcomes, strict=True)
        return np.float64(max((point[axis] for point, met in pairs if met > 0), default=default))

    def _needed(self, run: Observation, cost: str, measure: str, /, **selector: Any) -> float:
        """Return the `cost` that the selected runs need to end with this run's `measure`."""
        selector = {"part": run.cell.part} | selector
        part = selector["part"]
        sign = -1 if is_maximized(measure, run.record.directions) else 1
        cost_and_value = [
            (self._at_point(run, part, p, cost), sign * self._at_point(run, part, p, measure))
            for p in select(self.study, selector, run.cell.point)
        ]
        target = sign * self._value_from_source(run, run, measure)
        return np.float64(cost_to_finish(cost_and_value, target))

    def _probe(self, run: Observation, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Call a probe on the saved run, and cache the result in its record."""
        record = run.record
        if record.status != "ok" or run.is_trial:
            return _Unavailable(math.nan)
        name = resolve_user_files(self.study, name)
        if name not in PROBES and not is_reference(name):
            raise unknown("probe", name, [*PROBES, "my_file.py:function"])
        function = PROBES.get(name) or pkgutil.resolve_name(import_path(name))
        if name not in self._probe_ids:  # Add checksums, so that editing a probe recomputes it.
            inputs = inputs_of([{"probe": function}])
            self._probe_ids[name] = f"{name.rpartition(':')[2]}{inputs or ''}"
        key = repr((self._probe_ids[name], args, sorted(kwargs.items())))
        if key not in record.probes:
            start = time.process_time()
            record.probes[key] = function(_saved_run(run), *args, **kwargs)
            record.cpu_seconds += time.process_time() - start
            save_record(record, run.folder)
        return record.probes[key]


def _saved_run(run: Observation) -> Run:
    """Load a run with the cell's own problem, which its saved settings may be unable to rebuild."""
    saved, cell = load_run(run.folder), run.cell
    runner = runner_named(cell.runner)
    version = {"data_version": saved.description.config.get("data_version", 1)}
    built = runner.build(runner.with_defaults(cell.settings, version))
    if isinstance(built, Experiment):
        saved.experiment = dataclasses.replace(built, seed=cell.seed)
    return saved
