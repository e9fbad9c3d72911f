"""Run the trials and final runs of a comparison, and collect its result."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace

from ..experiments.description import learning_rate
from ..experiments.experiment import Experiment
from ..grid.executor import Execution, Executor
from ..grid.search import Score, Values, listed_or_bounds, run_searches
from ..grid.tasks import Task
from ..migrations.grids import MARGIN_RACE_KEY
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
from ..system.shell import path_literal
from ..util.errors import Failure, failure_of
from ..util.notices import Note, for_caller, say
from ..util.progress import Counter, count_runs
from .grids import Grids
from .storage.abandoned import keep_abandoned, was_abandoned
from .storage.directory import (
    open_comparison_directory,
    saved_manifest,
)
from .storage.replacement import start_replacing
from .storage.sampled import keep_sampled_points
from .tuning.batch_sizes import require_comparable_trials
from .tuning.margin_race import as_margin_race
from .tuning.options import SearchOptions
from .tuning.race import as_race
from .tuning.search import RateSearch, best_trial, score_rate
from .tuning.seeds import default_seeds, how_to_repeat
from .tuning.tasks import FinalRun, Plan
from .tuning.walk import Walk


class ComparisonRunner:
    """Runs the trials and final runs of a plan, and keeps those that finish before an interrupt.

    Every dictionary is keyed by a contender's name in `plan.entries`.

    Args:
        base_rate: the optimizer's own learning rate, or NaN if it has no argument `lr`.

    Raises:
        ValueError: if a tuned setting or one of its values is invalid.
    """

    def __init__(self, plan: Plan, grids: Grids, options: SearchOptions, base_rate: float) -> None:
        self.plan, self._grids, self._options = plan, grids, options
        self._rates = (base_rate,) if options.tune == "none" else grids.rates
        self._searches = searches = self._build_searches(base_rate)
        self.interrupted = False
        self.executor: Executor | None = None
        self.counter: Counter | None = None
        """The progress bar's counter, whose total grows when a grid is extended."""
        self.finals: list[FinalRun] = []
        self._trials = {name: search.trials for name, search in searches.items()}
        self._best_rates: dict[str, float | None] = dict.fromkeys(plan.entries)
        self._best_settings: dict[str, Settings] = dict.fromkeys(plan.entries, ())
        self._lower_rates: dict[str, list[float]] = {name: [] for name in plan.entries}
        """The rates that a walk has left to try if a final run diverges, from the highest."""
        self._abandoned: dict[str, list[float]] = {name: [] for name in plan.entries}
        # Each outcome is a final run, or the message of the error that prevented it.
        self._outcomes: dict[str, list[Run | str]] = {name: [] for name in plan.entries}

    def _build_searches(self, base_rate: float) -> Mapping[str, RateSearch]:
        plan, options, seeds = self.plan, self._options, self.plan.tuning_seeds
        others = search_spaces(options.over or {}, plan.entries, timed=plan.timed)
        for name, space in others.items():  # Build every run now, so that invalid ones raise.
            checked = map(listed_or_bounds, space.values())
            for seed, *values in itertools.product(plan.seeds, *checked):
                plan.final(name, base_rate, seed, tuple(zip(space, values, strict=True)))
        searches = self._grids.searches(
            others, trials=options.trials, seed=seeds.sampler, timed=plan.timed
        )
        if options.tune == "walk":
            return {
                name: Walk(label=name, space=search.space, extend=search.extend)
                for name, search in searches.items()
            }
        if options.tune != "race":
            return searches
        if MARGIN_RACE_KEY in saved_manifest(plan.directory):
            return {
                name: as_margin_race(search, len(seeds.trials), plan.goal.metric)
                for name, search in searches.items()
            }
        return {name: as_race(search, len(seeds.trials)) for name, search in searches.items()}

    def open_directory(self, locked: ExitStack) -> None:
        """Create or resume the plan's directory, which stays locked until `locked` closes."""
        options, version = self._options, self._grids.version
        opened = open_comparison_directory(
            self.plan,
            self._searches,
            options.tune,
            self._rates,
            options.trials,
            options.over,
            version,
            rates_given=options.rates is not None and not version,
        )
        self.plan = replace(self.plan, manifest=locked.enter_context(opened))
        keep_sampled_points(self.plan, self._searches)
        if advice := self._how_to_repeat():
            say(f"{self.plan.directory} keeps its tuning; to repeat the result elsewhere, {advice}")

    def _how_to_repeat(self) -> str:
        plan, grids, options = self.plan, self._grids, self._options
        if grids.is_kept:
            tuned = path_literal(str(plan.directory))
            setting = for_caller(f"tuned={tuned}", "--tuned with this directory")
            return f"pass {setting} instead of the arguments of the search"
        keeps_extend = options.extend is None and grids.tune == "grid"
        return how_to_repeat(
            plan.tuning_seeds,
            default_seeds(plan.seeds, is_refined=grids.is_refined),
            options.tune,
            are_given=options.tuning_seeds is not None,
            kept_extend=plan.saved.get("extend") if keeps_extend else None,
        )

    def train(self, execution: Execution, progress: Callable[[str], None] | bool | None) -> None:
        """Run the trials, and then the final runs."""
        plan, count = self.plan, len(self.plan.tuning_seeds.trials)
        total = sum(each.fewest_trials(count) + len(plan.seeds) for each in self._searches.values())
        with (
            count_runs(progress, "compare", total) as advance,
            Executor(execution, plan.directory, advance, regroup=plan.has_grown) as executor,
        ):
            self.executor = executor
            self.counter = advance if isinstance(advance, Counter) else None
            self._select_rates(executor)
            self._run_finals(executor)

    def result(self, experiment: Experiment, seconds: float | None) -> Comparison:
        """Return the results so far."""
        plan, tune = self.plan, self._options.tune
        # A target that only names a metric gets its value from the runs.
        goal = plan.goal.resolve([run for name in plan.entries for run in self._final_runs(name)])
        request = Request(
            metric=goal.metric,
            timed_for=goal.describe("validation") if plan.timed else "",
            tune=tune,
            is_inherited=plan.is_inherited,
        )
        entries = [
            with_record(self._entry(name, goal), k, request) for k, name in enumerate(plan.entries)
        ]
        return Comparison(
            entries=entries,
            experiment=experiment,
            rates=() if tune == "none" else self._rates,
            seeds=tuple(plan.seeds),
            target=goal.value,
            metric=goal.metric,
            mode=goal.mode,
            seconds=seconds if seconds is not None else common_seconds(entries),
            interrupted=self.interrupted,
            notes=[note for entry in entries for note in entry._record.notes],
            _is_default_target=goal.is_default,
            _can_extend=self._grids.tune == "grid" and len(self._rates) > 1,
        )

    def _select_rates(self, executor: Executor) -> None:
        """Run the searches, and select each contender's learning rate and other tuned settings."""
        run_searches([*self._searches.values()], functools.partial(self._run_and_score, executor))
        for name, candidate in self.plan.entries.items():
            search = self._searches[name]
            if isinstance(search, Walk) and (rates := search.final_rates()):
                self._best_rates[name], *self._lower_rates[name] = rates
                for rate in rates[:-1]:
                    if not was_abandoned(self.plan.directory, name, rate):
                        break
                    self._lower_rate(name, rate)
            elif best := best_trial(self._trials[name]):
                self._best_rates[name], self._best_settings[name] = best.rate, best.settings
            elif candidate.selection:
                self._best_rates[name], self._best_settings[name] = candidate.selection
            elif self._options.tune == "none":
                self._best_rates[name] = learning_rate(candidate.experiment)

    def _run_finals(self, executor: Executor) -> None:
        """Run every seed of each contender that has a learning rate, again if a walk lowers it."""
        names = list(self.plan.entries)
        total = sum(map(len, self._trials.values()))
        while names:
            finals = [
                self.plan.final(name, rate, seed, self._best_settings[name])
                for name in names
                if (rate := self._best_rates[name]) is not None
                for seed in self.plan.seeds
            ]
            if self.plan.directory is not None:
                finals = start_replacing(self.plan.directory, finals)
            self.finals += finals
            total += len(finals)
            if self.counter is not None:  # A row that failed takes fewer runs than were planned.
                self.counter.total = total
                self.counter.partly(0)
            _collect_results(finals, executor.run(finals), self._outcomes)
            names = [name for name in names if self._lower_rates[name] and self._diverged(name)]
            for name in names:
                self._abandon_finals(name)

    def _diverged(self, name: str) -> bool:
        return any(failure_of(run.error) is Failure.DIVERGED for run in self._final_runs(name))

    def _abandon_finals(self, name: str) -> None:
        rate = self._best_rates[name]
        assert rate is not None
        if self.plan.directory is not None:
            keep_abandoned(self.plan.directory, (t for t in self.finals if t.name == name), rate)
        self.finals = [task for task in self.finals if task.name != name]
        self._outcomes[name].clear()
        self._lower_rate(name, rate)

    def _lower_rate(self, name: str, rate: float) -> None:
        self._abandoned[name].append(rate)
        self._best_rates[name] = self._lower_rates[name].pop(0)

    def _final_runs(self, name: str) -> list[Run]:
        return [run for run in self._outcomes[name] if isinstance(run, Run)]

    def _entry(self, name: str, goal: Target) -> Entry:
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
            error=_error_of(rate, trials, outcomes, self.interrupted, len(self.plan.seeds)),
            _is_untuned=name in self._grids.untunable,
        )

    def _run_and_score(
        self, executor: Executor, proposals: list[tuple[RateSearch, Values]]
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
        if self.counter is not None:
            finished = sum(map(len, self._trials.values()))
            finals = len(self.plan.entries) * len(self.plan.seeds)
            self.counter.total = max(self.counter.total, finished + len(tasks) + finals)
        trials = iter(_collect_results(tasks, executor.run_trials(tasks), self._trials))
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
