"""Skip optimizer settings that are far behind after the first quarter of the budget.

Each candidate (one choice of optimizer settings) is first screened: it runs that quarter with one
seed. It gets its full runs only if it has reduced the loss at least half as much as the leader
among candidates that differ only in optimizer settings. A leader that later fails or loses that
progress is replaced by the next best. Decisions wait for all screening runs of a round, so they do
not depend on which finishes first.
"""

from __future__ import annotations

import dataclasses
import hashlib
import math
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ..experiments.config_diff import IN_STEP_SETTING, files_of, without_folders
from ..experiments.experiment import Experiment
from ..experiments.serialization import to_config
from ..migrations.store import EARLIER
from ..runs.run import Metrics
from ..util.errors import Failure, failure_of
from ..util.labels import optimizer_class
from ..util.notices import Note
from .key import Key
from .storage import SCREENING_FOLDER, read_result, write_result
from .tasks import Outcome, Task, TrialTask, changed_loss

BUDGET_FRACTION = 0.25
PROGRESS_FRACTION = 0.5

Results = Iterator[tuple[Task[Any], Any]]
Losses = tuple[float, float]
"""The initial loss and the loss at the end of a screening run; NaN if the run failed."""


@dataclass(frozen=True, kw_only=True, eq=False)
class _Screening(Task[Losses]):
    """A short run that stops after `samples` or `seconds`, and returns its first and last loss."""

    samples: float
    seconds: float

    saves_model = False

    def should_stop(self, metrics: Sequence[Metrics]) -> bool:
        return metrics[-1].samples >= self.samples or metrics[-1].seconds >= self.seconds

    def load(self, folder: Path) -> Losses | None:
        match read_result(folder):
            case [float(initial), float(loss), *_]:
                return initial, loss
            case _:
                return None

    def changed_result(self, folder: Path) -> str | None:
        return changed_loss(self, self.load(folder), lambda losses: losses[1])

    def finish(self, outcome: Outcome, folder: Path | None) -> Losses:
        run = outcome.run
        if run is None or not run.metrics or failure_of(run.error).is_exception:
            return math.nan, math.nan
        losses = float(run.metrics[0].loss), math.nan if run.error else float(run.metrics[-1].loss)
        write_result(folder, losses)
        return losses


@dataclass(eq=False)
class _Candidate:
    """One choice of optimizer settings, with a task per seed."""

    tasks: list[TrialTask[Any]]
    rivals: list[_Candidate]
    """The candidates that it is compared with, including itself."""
    losses: Losses = (math.nan, math.nan)
    final_losses: list[float] = field(default_factory=list[float])

    @property
    def can_lead(self) -> bool:
        """Whether screening reduced the loss, and every full run kept half of that reduction."""
        initial_loss, _ = self.losses
        limit = initial_loss - PROGRESS_FRACTION * self.progress
        return self.progress > 0 and all(loss <= limit for loss in self.final_losses)

    @property
    def progress(self) -> float:
        """The reduction of the loss during screening."""
        return self.losses[0] - self.losses[1]

    @property
    def leader(self) -> _Candidate | None:
        improved = (other for other in self.rivals if other.can_lead)
        return max(improved, key=lambda other: other.progress, default=None)

    def reason_to_stop(self) -> str | None:
        leader = self.leader
        if leader is None or self.progress >= PROGRESS_FRACTION * leader.progress:
            return None
        initial_loss, screened_loss = self.losses
        if math.isnan(initial_loss):  # Screening could not start; the full run reports why.
            return None
        return (
            f"{Failure.STOPPED}: the loss went from {initial_loss:.4g} to {screened_loss:.4g} in "
            f"{BUDGET_FRACTION:.0%} of the budget; the best trial reached {leader.losses[1]:.4g}"
        )


class EarlyStopping:
    """Applies the early stopping rule, keeping candidates across the rounds of a search."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._rivals = defaultdict[Hashable, list[_Candidate]](list)

    def run(
        self, tasks: Sequence[TrialTask[Any]], run: Callable[[Sequence[Task[Any]]], Results]
    ) -> Results:
        """Yield each task with its result from `run`, or from `task.stopped` if it is skipped."""
        yield from run([task for task in tasks if task.experiment is None])
        waiting = self._add_candidates(tasks)
        # A candidate is screened once it has a competitor, which may be in a later round.
        screenings: dict[Task[Any], _Candidate] = {
            self._make_screening(candidate.tasks[0]): candidate
            for rivals in self._rivals.values()
            for candidate in rivals
            if len(rivals) > 1 and math.isnan(candidate.losses[0])
        }
        for screening, losses in run(list(screenings)):
            screenings[screening].losses = losses
        # Repeat, because a full run can disqualify the leader and so admit more candidates.
        while admitted := [candidate for candidate in waiting if not candidate.reason_to_stop()]:
            chosen = {task: candidate for candidate in admitted for task in candidate.tasks}
            waiting = [candidate for candidate in waiting if candidate.tasks[0] not in chosen]
            for task, result in run(list(chosen)):
                assert isinstance(task, TrialTask)
                chosen[task].final_losses.append(task.final_loss(result))
                yield task, result
        for candidate in waiting:
            for task in candidate.tasks:
                reason = candidate.reason_to_stop() or Failure.STOPPED.value
                yield task, task.stopped(Note(reason, Failure.STOPPED))

    def _add_candidates(self, tasks: Sequence[TrialTask[Any]]) -> list[_Candidate]:
        """Group the tasks into candidates, and add each candidate to the list of its rivals."""
        candidates: dict[Hashable, _Candidate] = {}
        for task in tasks:
            if task.experiment is None:
                continue
            config = to_config(task.experiment, print_splits=True) | {"seed": None}
            optimizer = repr(config.pop("optimizer"))
            # Candidates are rivals if they have the same `contest`.
            contest = task.search, repr(config), optimizer_class(task.experiment.optimizer)
            if (contest, optimizer) not in candidates:
                candidates[contest, optimizer] = _Candidate([], self._rivals[contest])
                self._rivals[contest].append(candidates[contest, optimizer])
            candidates[contest, optimizer].tasks.append(task)
        return list(candidates.values())

    def _make_screening(self, task: Task[Any]) -> _Screening:
        experiment = task.experiment
        assert experiment is not None
        samples = BUDGET_FRACTION * (experiment.sample_budget or math.inf)
        seconds = BUDGET_FRACTION * (experiment.budget.seconds or math.inf)
        interval = math.ceil(samples) if seconds == math.inf else None
        screened = dataclasses.replace(experiment.with_all_evaluations(), evaluate_every=interval)
        folder = None
        keys: list[Key] = []
        if self._directory and task.keys:
            folder = self._directory / SCREENING_FOLDER / _folder_name(task, experiment)
            keys = [dataclasses.replace(task.keys[0], kind="screening")]
            if len(task.keys) > 1:
                keys.append(Key("screening", {}, {EARLIER: "", "name": folder.name}))
        return _Screening(
            name=task.name,
            folder=folder,
            keys=keys,
            problem_key=task.problem_key,
            experiment=screened,
            samples=samples,
            seconds=seconds,
        )


def _folder_name(task: Task[Any], experiment: Experiment) -> str:
    """Return the folder name of a screening run, which changes with its settings or files."""
    config = to_config(experiment, print_numbers=True)
    if not experiment.cluster.backward:  # The names of saved screenings do not depend on a 0.
        config["cluster"].pop("backward", None)
    config.pop(IN_STEP_SETTING, None)  # Nor on this.
    sources = [file.read_bytes() for file in files_of(config)]
    identity = task.folder and task.folder.name, without_folders(config), sources
    return hashlib.sha256(repr(identity).encode()).hexdigest()[:16]
