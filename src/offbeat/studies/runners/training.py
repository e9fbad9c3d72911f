"""The study runners that train as `offbeat simulate` and `offbeat run` do."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from pathlib import Path, PurePath
from typing import Any, ClassVar

import numpy as np

from ...api import run_experiment, simulate_experiment
from ...experiments.config import EXPERIMENT_FIELDS, Arguments, build, experiment_parser, resolve
from ...experiments.experiment import Experiment
from ...experiments.identity.digest import Digester
from ...experiments.metrics import COLUMNS
from ...experiments.overrides import replaced
from ...experiments.parsing.assignments import Assignment
from ...grid.savable import require_savable
from ...problems import Problem
from ...problems.data_versions import CLEAN_DATA, FAIR_HOLD_OUT, LATEST_VERSION
from ...runs.curves import OFF_TARGET, UNUSED_WORK
from ...runs.outcome import off_target_note, unused_work_note
from ...runs.run import Run
from ...tensors.parameters import trained_parameters
from ...textio import yaml12
from ...training.experiment_setup import ExperimentSetup
from ...util.errors import RunError
from ..schema import Settings, StudyError
from .base import Record, Runner, Speed
from .probing import measure_speed, planned_samples, short_runs

BATCH_SIZE_SETTING = "problem.batch_size"
STARTUP_SECONDS = 3
"""Roughly how long the processes of a real run take to start."""


class GivenProblem:
    """Wraps a `Problem` object as a setting. Its `repr` is a stable digest for cache keys."""

    def __init__(self, problem: Problem) -> None:
        self.problem = problem
        self._text = f"<{type(problem).__name__} {Digester().digest(problem):08x}>"

    def __repr__(self) -> str:
        return self._text


def wrap_problem_object(overrides: Settings) -> Settings:
    """Return the overrides with a `Problem` as a `GivenProblem`, and reject any other object."""
    plain = str | int | float | list | tuple | dict | PurePath | np.generic | None
    for name, value in overrides.items():
        allowed = plain | Problem | GivenProblem if name == "problem" else plain
        if not isinstance(value, allowed):
            raise StudyError(
                f"the override {name} is of type {type(value).__name__}; pass it as on the command "
                'line, such as "LocalSGD(local_steps=4)". Only the problem can be an object'
            )
    return {k: GivenProblem(v) if isinstance(v, Problem) else v for k, v in overrides.items()}


def _step_seconds(run: Run) -> float:
    """Return the mean time between a worker's gradients, skipping the first two as warm-up."""
    table = np.sort(run.trace.gradients, order="start_ns")
    starts = (table["start_ns"][table["node"] == node] for node in np.unique(table["node"]))
    gaps = np.concatenate([np.empty(0), *(np.diff(times[2:]) for times in starts)])
    return float(gaps.mean()) / 1e9 if len(gaps) else np.nan


def record_of(run: Run) -> Record:
    """Summarize a finished run."""
    staleness = run.staleness
    summary = {
        "seconds": run.seconds,
        "staleness_mean": float(staleness.mean()) if len(staleness) else 0,
        "staleness_max": float(staleness.max(initial=0)),
        "step_seconds": _step_seconds(run),
        "utilization": float(run.busy.mean()),
        "parameters": run.vector.numel(),
    }
    history = [row.as_dict() for row in run.metrics]
    shortfall = run.shortfall.label if run.shortfall else None
    if off_target_note(run):
        shortfall = OFF_TARGET
    elif unused_work_note(run):
        shortfall = UNUSED_WORK
    return Record(history=history, summary=summary, error=run.error, shortfall=shortfall)


class SimulationRunner(Runner):
    """Trains in the simulator."""

    fields = ("workers", *EXPERIMENT_FIELDS)
    validation: ClassVar[Settings] = {"evaluate_on": "validation"}

    def __init__(self) -> None:
        super().__init__()
        self._parser = experiment_parser("offbeat study")
        self._problems: dict[str, Problem] = {}

    def parse(self, settings: Sequence[Assignment]) -> Experiment:
        experiment = build(self._parser, resolve(self._parser, Arguments(options=settings)))
        experiment = experiment.with_all_evaluations()  # Claims read the curves.
        # `made_by` is set if the problem came from the user's function or named object.
        if (recipe := experiment.problem.made_by) is None:
            return experiment
        # Reuse the object that the user's function first returned, because runs can share a
        # simulation only if they have the same problem.
        version = experiment.data_version or 1
        problem = self._problems.setdefault(repr((recipe, version)), experiment.problem)
        return dataclasses.replace(experiment, problem=problem, data_version=version)

    def build(self, settings: Settings) -> Experiment:
        """Build an experiment. The problem may be an object, and its batch size can be set."""
        experiment = self._build(settings)
        version = int(settings.get("data_version") or LATEST_VERSION)
        if version < CLEAN_DATA:
            experiment = experiment.without_clean_data().with_shards_in_turn()
        return experiment.with_even_hold_out() if version < FAIR_HOLD_OUT else experiment

    def _build(self, settings: Settings) -> Experiment:
        if isinstance(wrapped := settings.get("problem"), GivenProblem):
            return self._build_with_object(settings, wrapped.problem)
        try:
            return super().build(settings)
        except StudyError:
            # A user's problem function may lack a `batch_size` argument. Call it without one, and
            # set the batch size on the problem that it returns.
            if BATCH_SIZE_SETTING not in settings:
                raise
            experiment = super().build(
                {k: v for k, v in settings.items() if k != BATCH_SIZE_SETTING}
            )
            if experiment.problem.made_by is None:
                raise
        options = {BATCH_SIZE_SETTING: settings[BATCH_SIZE_SETTING]}
        return self._with_problem(experiment, experiment.problem, options)

    def _build_with_object(self, settings: Settings, problem: Problem) -> Experiment:
        """Parse the other settings with the default problem, then put `problem` in its place."""
        options = {k: v for k, v in settings.items() if k.startswith("problem.")}
        rest = {k: v for k, v in settings.items() if k != "problem" and k not in options}
        # Parse with the actual batch size, which the budget must allow.
        rest[BATCH_SIZE_SETTING] = options.get(BATCH_SIZE_SETTING, problem.batch_size)
        experiment = self._with_problem(super().build(rest), problem, options)
        version: Any = int(settings.get("data_version") or LATEST_VERSION)
        return experiment.with_data_version(version) if version < FAIR_HOLD_OUT else experiment

    def _with_problem(self, experiment: Experiment, problem: Any, options: Settings) -> Experiment:
        """Return the experiment with `problem` changed by `options`, cached for equal cells."""
        changes = {
            name.removeprefix("problem."): yaml12.load(value) if isinstance(value, str) else value
            for name, value in options.items()
        }
        if changes.get("batch_size") == problem.batch_size:
            del changes["batch_size"]
        key = f"{id(problem)} {sorted(changes.items())}"
        if key not in self._problems:
            # Keeping the original prevents its id from being reused.
            self._problems[str(id(problem))] = problem
            self._problems[key] = replaced(problem, changes) if changes else problem
        return dataclasses.replace(experiment, problem=self._problems[key])

    def without_unsupported(self, settings: Settings, optional: set[str]) -> Settings:
        if isinstance(settings.get("problem"), GivenProblem):
            # The study's arguments for its own problem do not apply to an object.
            dropped = {name for name in optional if name.startswith("problem.")} - {
                BATCH_SIZE_SETTING
            }
            settings = {name: value for name, value in settings.items() if name not in dropped}
        return super().without_unsupported(settings, optional & settings.keys())

    def check(self, settings: Settings) -> None:
        experiment = dataclasses.replace(self.build(settings), device="cpu")
        experiment.check_budget()
        setup = ExperimentSetup(experiment)
        # Build the optimizer too, since Muon rejects a model without a hidden matrix.
        setup.make_optimizer(trained_parameters(setup.module))

    def trial(self, settings: Settings) -> Record:
        (run,) = short_runs(dataclasses.replace(self.build(settings), device="cpu"), 1)
        rows = [row.as_dict() for row in run.metrics]
        # Drop only built-in metrics that are NaN. The problem's own may get a value later.
        absent = {name for name in COLUMNS if math.isnan(rows[0][name])}
        history = [{k: v for k, v in row.items() if k not in absent} for row in rows]
        return Record(history=history, summary=record_of(run).summary)

    def speed(self, settings: Settings, replicas: int) -> Speed:
        return measure_speed(self.build(settings), replicas)

    def cost(self, settings: Settings, speed: Speed) -> tuple[float, float]:
        experiment = self.build(settings)
        samples = planned_samples(experiment, speed)
        evaluations = 1 + math.ceil(samples / experiment.evaluation_interval)
        return samples * speed.step + evaluations * speed.evaluation, samples * speed.trace

    def forget_inputs(self) -> None:
        super().forget_inputs()
        self._problems.clear()

    def load_data(self, settings: Settings) -> None:
        experiment = self.build(settings)
        experiment.problem.data()
        require_savable([experiment])

    def train(self, experiment: Experiment, folder: Path) -> Run:
        """Run an experiment and save it in `folder`."""
        return simulate_experiment(experiment, progress=False, directory=folder)

    def run(self, config: Any, seed: int, folder: Path) -> Record:
        try:
            run = self.train(dataclasses.replace(config, seed=seed), folder)
        except RunError as error:
            return Record(error=error.as_note())
        if run.stop == "interrupted":
            raise KeyboardInterrupt
        return record_of(run)


class ProcessRunner(SimulationRunner):
    """Trains with one real process per node."""

    exclusive = True

    def speed(self, settings: Settings, replicas: int) -> Speed:
        return super().speed(settings, 1)

    def cost(self, settings: Settings, speed: Speed) -> tuple[float, float]:
        experiment, (seconds, trace) = self.build(settings), super().cost(settings, speed)
        # With `inject`, the run lasts at least as long as its simulated time.
        injected = planned_samples(experiment, speed) * speed.virtual * experiment.inject
        return STARTUP_SECONDS + max(seconds, injected), trace

    def train(self, experiment: Experiment, folder: Path) -> Run:
        return run_experiment(experiment, progress=False, directory=folder)
