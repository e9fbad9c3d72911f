"""The state of a comparison: the search, the selection and the final runs of each row."""

from __future__ import annotations

import functools
import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ..experiments.description import learning_rate
from ..experiments.experiment import Experiment
from ..experiments.serialization import to_config
from ..grid.search import Score, Values, listed_or_bounds, run_searches
from ..grid.tasks import Task
from ..results.ranking.results import Comparison, Entry, Trial, common_seconds
from ..results.rows.build_provenance import with_record
from ..results.rows.entries import rate_had_no_effect
from ..results.rows.provenance import Request
from ..results.rows.settings import (
    Settings,
    search_spaces,
    settings_as_text,
)
from ..results.rows.target import Target
from ..runs.run import Run
from ..util.errors import Failure, failure_of
from ..util.notices import Note
from .grids import Grids
from .storage.directory import ComparisonDirectory
from .tuning.batch_sizes import require_comparable_trials
from .tuning.options import SearchOptions
from .tuning.race import as_race
from .tuning.search import RateSearch, best_trial, score_rate
from .tuning.tasks import FinalRun, Plan, TuningRun
from .tuning.walk import Walk

TUNED_KEY = "tuned"
"""A manifest has this key if its rows take their values from an earlier comparison."""
RunTrials = Callable[[Sequence[TuningRun]], Iterator[tuple[Task[Trial], Trial]]]
Load = Callable[[FinalRun], Run | str | None]


@dataclass
class Contest:
    """What is known of a comparison's rows. `dataclasses.replace` gives one that has not begun.

    Every dictionary is keyed by a row's name in `plan.entries`.

    Args:
        experiment: the settings that all rows start from.
    """

    plan: Plan
    grids: Grids
    options: SearchOptions
    experiment: Experiment
    directory: ComparisonDirectory | None = None

    def __post_init__(self) -> None:
        plan, count = self.plan, len(self.plan.tuning_seeds.trials)
        base_rate = learning_rate(self.experiment)  # It is NaN without an argument `lr`.
        self._rates = (base_rate,) if self.options.tune == "none" else self.grids.rates
        self._others = search_spaces(self.options.over or {}, plan.entries, timed=plan.timed)
        self._searches = searches = self._build_searches()
        self._planned = {name: each.planned_trials(count) for name, each in searches.items()}
        self._most = {name: each.most_trials(count) for name, each in searches.items()}
        self._trials = {name: search.trials for name, search in searches.items()}
        self._best_rates: dict[str, float | None] = dict.fromkeys(plan.entries)
        self._best_settings: dict[str, Settings] = dict.fromkeys(plan.entries, ())
        self._lower_rates: dict[str, list[float]] = {name: [] for name in plan.entries}
        """The rates that a walk has left to try if a final run diverges, from the highest."""
        self._abandoned: dict[str, list[float]] = {name: [] for name in plan.entries}
        self._finals: dict[str, list[FinalRun]] = {}
        """The tasks of each row whose search has ended."""
        # Each outcome is a final run, or the message of the error that prevented it.
        self._outcomes: dict[str, list[Run | str]] = {name: [] for name in plan.entries}

    def _build_searches(self) -> Mapping[str, RateSearch]:
        options, seeds = self.options, self.plan.tuning_seeds
        searches = self.grids.searches(self._others, trials=options.trials, seed=seeds.sampler)
        if options.tune == "walk":
            return {
                name: Walk(label=name, space=search.space, extend=search.extend)
                for name, search in searches.items()
            }
        if options.tune == "race":
            return {name: as_race(search, len(seeds.trials)) for name, search in searches.items()}
        for search in searches.values():
            if self.directory is not None and search.samples:
                self.directory.repeat_points(search)
        return searches

    def check_values(self) -> None:
        """Raise ValueError if a tuned setting has an invalid value, by building every run."""
        rate = learning_rate(self.experiment)
        for name, space in self._others.items():
            checked = map(listed_or_bounds, space.values())
            for seed, *values in itertools.product(self.plan.seeds, *checked):
                self.plan.final(name, rate, seed, tuple(zip(space, values, strict=True)))

    def manifest(self) -> dict[str, Any]:
        """Return the description of the call that its directory saves."""
        plan, options = self.plan, self.options
        varied = dict.fromkeys(name for row in plan.entries.values() for name in row.values)
        manifest: dict[str, Any] = {
            "methods": list(plan.entries),
            "varying": list(varied),
            "tune": options.tune,
            "rates": to_config(self._rates),
            "trials": options.trials if options.tune == "optuna" else None,
            "tune_for": options.tune_for,
            "target": plan.target,
            "seeds": list(plan.seeds),
            "tuning_seeds": plan.tuning_seeds.trials,
            "sampler_seed": int(plan.tuning_seeds.sampler),
            "experiment": to_config(plan.experiment(next(iter(plan.entries)), self._rates[0])),
        }
        if self.grids.is_default:
            manifest["default_rates"] = True
        if options.over:
            manifest["over"] = list(map(list, settings_as_text((*options.over.items(),)).items()))
        if (
            plan.is_inherited
        ):  # Then the directory can pass the values on before a run has finished.
            manifest |= {TUNED_KEY: True, "rows": list(map(self._inherited_row, plan.entries))}
        return manifest

    def _inherited_row(self, name: str) -> dict[str, Any]:
        row = self.plan.entries[name]
        assert row.selection is not None
        rate, tuned = row.selection
        return {
            "name": name,
            "selection": [row.label, dict(row.values), settings_as_text(tuned)],
            "experiment": to_config(self.plan.final(name, rate, 0, tuned).experiment),
        }

    @property
    def undecided(self) -> list[str]:
        """The rows whose search has not ended."""
        return [name for name in self.plan.entries if name not in self._finals]

    @property
    def finals(self) -> list[FinalRun]:
        return [task for tasks in self._finals.values() for task in tasks]

    @property
    def trial_count(self) -> int:
        return sum(map(len, self._trials.values()))

    def planned_runs(self, trials: Sequence[TuningRun]) -> int:
        """Return the number of all runs to expect, given the next round of trials."""
        pending = Counter(task.name for task in trials)
        more = (
            max(n, self._planned[name] - len(self._trials[name])) for name, n in pending.items()
        )
        return self.trial_count + sum(more) + len(self.plan.entries) * len(self.plan.seeds)

    def missing_runs(self, *, screens: bool) -> tuple[int, int]:
        """Return how many more runs to expect, and the most that there can be."""
        planned = most = 0
        for name, search in self._searches.items():
            done, seeds = len(self._trials[name]), len(self.plan.seeds)
            if name in self._finals:
                finals = len(self._finals[name]) - len(self._outcomes[name])
                planned += finals
                most += finals + (seeds * len(self._lower_rates[name]) if finals else 0)
            else:
                planned += max(1, self._planned[name] - done) + seeds
                rates = self._most[name] if isinstance(search, Walk) else 1
                most += self._most[name] * (1 + screens) - done + seeds * rates
        return planned, most

    def tune(self, names: Sequence[str], run: RunTrials) -> None:
        """Run these rows' searches, and select their learning rates and other tuned settings."""
        searches = [self._searches[name] for name in names]
        run_searches(searches, functools.partial(self._run_and_score, run))
        for name, search in zip(names, searches, strict=True):
            candidate = self.plan.entries[name]
            if isinstance(search, Walk) and (rates := search.final_rates()):
                self._best_rates[name], *self._lower_rates[name] = rates
            elif best := best_trial(self._trials[name]):
                self._best_rates[name], self._best_settings[name] = best.rate, best.settings
                if self.directory is not None and search.samples:
                    self.directory.remember_points(search)
            elif candidate.selection:
                self._best_rates[name], self._best_settings[name] = candidate.selection
            elif self.options.tune == "none":
                self._best_rates[name] = learning_rate(candidate.experiment)
            self._plan_finals(name)

    def _plan_finals(self, name: str) -> None:
        rate, settings = self._best_rates[name], self._best_settings[name]
        seeds = self.plan.seeds
        self._finals[name] = (
            [] if rate is None else [self.plan.final(name, rate, seed, settings) for seed in seeds]
        )

    def load_finals(self, load: Load) -> list[FinalRun]:
        """Take the final runs that have finished, and return the tasks of all.

        A walk lowers its rate while one of them has diverged.
        """
        for name in self._finals:
            while True:
                self._outcomes[name] = [*filter(None, map(load, self._finals[name]))]
                errors = {failure_of(run.error) for run in self._final_runs(name)}
                rate = self._best_rates[name]
                if rate is None or not (self._lower_rates[name] and Failure.DIVERGED in errors):
                    break
                self._abandoned[name].append(rate)
                self._best_rates[name] = self._lower_rates[name].pop(0)
                self._plan_finals(name)
        return self.finals

    def result(self, *, interrupted: bool) -> Comparison:
        """Return the results so far."""
        plan, tune = self.plan, self.options.tune
        # A target that only names a metric gets its value from the runs.
        goal = plan.goal.resolve([run for name in plan.entries for run in self._final_runs(name)])
        request = Request(
            metric=goal.metric,
            timed_for=goal.describe("validation") if plan.timed else "",
            tune=tune,
            is_inherited=plan.is_inherited,
        )
        entries = [
            with_record(self._entry(name, goal, interrupted), k, request)
            for k, name in enumerate(plan.entries)
        ]
        return Comparison(
            entries=entries,
            experiment=self.experiment,
            rates=() if tune == "none" else self._rates,
            seeds=tuple(plan.seeds),
            target=goal.value,
            metric=goal.metric,
            mode=goal.mode,
            seconds=plan.seconds if plan.seconds is not None else common_seconds(entries),
            interrupted=interrupted,
            notes=[note for entry in entries for note in entry._record.notes],
            _is_default_target=goal.is_default,
            _can_extend=self.grids.tune == "grid" and len(self._rates) > 1,
        )

    def _final_runs(self, name: str) -> list[Run]:
        return [run for run in self._outcomes[name] if isinstance(run, Run)]

    def _entry(self, name: str, goal: Target, interrupted: bool) -> Entry:
        """Return a contender's results so far."""
        candidate, rate = self.plan.entries[name], self._best_rates[name]
        trials, outcomes = self._trials[name], self._outcomes[name]
        at_edge = rate is not None and "rate" in self._searches[name].edges
        is_varied = any(each.values for each in self.plan.entries.values())
        return Entry(
            label=candidate.label,
            key=name if is_varied or name != candidate.label else "",
            varied=tuple(candidate.values),
            family=candidate.method.family,
            rate=rate,
            at_edge=at_edge and not (self._abandoned[name] or rate_had_no_effect(trials)),
            abandoned_rates=tuple(self._abandoned[name]),
            varying={**candidate.values, **settings_as_text(self._best_settings[name])},
            trials=trials,
            runs=self._final_runs(name),
            target=goal.value,
            metric=goal.metric,
            mode=goal.mode,
            error=_error_of(rate, trials, outcomes, interrupted, len(self.plan.seeds)),
            _is_untuned=name in self.grids.untunable,
        )

    def _run_and_score(
        self, run: RunTrials, proposals: list[tuple[RateSearch, Values]]
    ) -> list[Score]:
        """Run each proposal on its tuning seeds, keep the trials, and score each proposal."""
        all_seeds = self.plan.tuning_seeds.trials
        seeds_of = [search.next_seeds(values, all_seeds) for search, values in proposals]
        tasks = [
            self.plan.trial(
                search.label,
                values["rate"],
                seed,
                tuple((name, value) for name, value in values.items() if name != "rate"),
            )
            for (search, values), seeds in zip(proposals, seeds_of, strict=True)
            for seed in seeds
        ]
        trials = iter(_collect_results(tasks, run(tasks), self._trials))
        for label in dict.fromkeys(search.label for search, _ in proposals):
            require_comparable_trials(self._trials[label], self.plan.goal.metric)
        return [score_rate([next(trials) for _ in seeds]) for seeds in seeds_of]


def _collect_results[Result](
    tasks: Sequence[Task[Result]],
    results: Iterable[tuple[Task[Result], Result]],
    by_method: Mapping[str, list[Result]],
) -> list[Result]:
    """Return results in task order. They are added to `by_method` even after an interrupt."""
    finished: dict[Task[Result], Result] = {}
    try:
        finished.update(results)
    finally:
        for task in tasks:
            if task in finished:
                by_method[task.name].append(finished[task])
    return [finished[task] for task in tasks]


def _error_of(
    rate: float | None,
    trials: Sequence[Trial],
    outcomes: Sequence[Run | str],
    interrupted: bool,
    seed_count: int,
) -> str | None:
    """Return why a method's result is missing or incomplete, or None."""
    errors = [outcome if isinstance(outcome, str) else outcome.error for outcome in outcomes]
    failed = next((error for error in errors if error), None)
    if failed is not None:
        return failed
    if interrupted and len(outcomes) < seed_count:
        return Note("interrupted", Failure.INTERRUPTED)
    if rate is None:
        cause = next((trial.error for trial in trials if trial.error), "a metric was not finite")
        return Note(f"{Failure.NO_RATE}: {cause}", Failure.NO_RATE)
    return None
