"""Tune each method's learning rate, then compare the methods.

Learning rates are selected on the validation set with equal budgets. The final runs use different
seeds and are evaluated on the test set.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ..core.method import Method
from ..experiments.experiment import Experiment, optimizer_class
from ..experiments.labels import label
from ..experiments.runs import Metrics, Run
from ..runtime.simulator.simulation import Simulation
from ..system.parallel import shared
from ..util.progress import count_runs
from .results import Comparison, Entry, Trial, Tune, TuneFor, common_seconds
from .search import HALF_DECADES, Search, at_edge, best_rate, grid_search, tpe_search, tuning_seeds
from .target import DEFAULT_TARGET, MissingMetric, Target


def compare(
    methods: Mapping[str, Method] | Sequence[Method],
    experiment: Experiment,
    *,
    rates: Sequence[float] = HALF_DECADES,
    tune: Tune = "grid",
    trials: int = 20,
    target: float | str = DEFAULT_TARGET,
    tune_for: TuneFor = "final",
    seeds: Sequence[int] = (0,),
    seconds: float | None = None,
    jobs: int = 1,
    progress: Callable[[str], None] | bool | None = None,
) -> Comparison:
    """Tune each method's learning rate on the validation set, then evaluate it on the test set.

    A failed run is recorded and does not stop the others. If interrupted, the finished part is
    returned. The result does not depend on `jobs`.

    Args:
        methods: the methods, as a list or keyed by display name.
        experiment: the shared settings. Its method, learning rate, seed and evaluation split are
            replaced. Its budget must not stop at an accuracy.
        rates: the learning rate grid; "optuna" searches between its minimum and maximum.
        tune: "grid" tries every learning rate, "optuna" samples `trials` of them with TPE, and
            "none" uses the experiment's learning rate.
        trials: number of Optuna trials per method.
        target: an accuracy such as `0.9`, or a threshold on any recorded metric, such as
            `"loss=0.3"` or `"f1>=0.8"`. A name alone, such as `"perplexity"`, selects the best
            value that every run reaches.
        tune_for: "final" selects the learning rate with the best final value of the target's
            metric; "time" selects the one that reaches the target soonest.
        seeds: seeds of the final runs. Tuning uses as many other seeds, and at least three.
        seconds: the time at which all runs are also compared. Defaults to the end of the
            shortest run.
        jobs: number of parallel processes; 1 runs everything in this process.
        progress: True for a progress bar, or a callback given the label of each finished run.

    Raises:
        ValueError: if a setting is invalid or the target's metric is not recorded.
    """
    if not isinstance(methods, Mapping):
        named = {label(method): method for method in methods}
        if len(named) < len(methods):
            raise ValueError("two methods have the same name; pass a dict keyed by display name")
        methods = named
    own = learning_rate(experiment)
    tried_rates = (own,) if tune == "none" else tuple(sorted(set(rates)))
    _check(methods, tried_rates, seeds, trials)
    goal = check_goals(target, seconds)
    _check_objective(goal, tune, tune_for)
    if experiment.budget.accuracy is not None:
        # Of runs that stop there the last accuracy tells by how much they overshot.
        raise ValueError(
            f"budget.accuracy is {experiment.budget.accuracy:g}, but methods are compared at "
            "equal budgets; use --target to measure the time to that accuracy"
        )
    if experiment.budget.train_loss is not None:
        raise ValueError(
            f"budget.train_loss is {experiment.budget.train_loss:g}, but methods are compared at "
            "equal budgets; use --target to measure the time to that loss"
        )
    # Built before anything runs: what cannot work is refused here.
    for method in methods.values():
        for rate in tried_rates:
            _at(experiment, method, rate, seeds[0], "validation")
    for seed in seeds:
        dataclasses.replace(experiment, seed=seed)
    total = run_count(len(methods), tried_rates, tune, trials, seeds)
    tried: dict[str, list[Trial]] = {name: [] for name in methods}
    chosen: dict[str, float | None] = dict.fromkeys(methods)
    outcomes: dict[str, list[Run | str]] = {name: [] for name in methods}
    interrupted = False
    try:
        with shared(jobs) as share, count_runs(progress, "compare", total) as tell:
            search = _search(tune, methods, tried_rates, trials, seeds)
            proposed = next(search, None)
            while proposed is not None:
                asked = [
                    (name, rate, seed, _at(experiment, methods[name], rate, seed, "validation"))
                    for name, rate in proposed
                    for seed in tuning_seeds(seeds)
                ]
                answers: list[Trial] = []
                for trial in share(functools.partial(_try, goal, tune_for), asked):
                    answers.append(trial)
                    tried[trial.label].append(trial)
                    tell(trial.label)
                proposed = _next_round(search, answers)
            if tune == "none":
                chosen = dict.fromkeys(methods, own)
            else:
                chosen = {name: best_rate(trials) for name, trials in tried.items()}
            finals = [
                (name, _at(experiment, methods[name], rate, seed, "test"))
                for name, rate in chosen.items()
                if rate is not None
                for seed in seeds
            ]
            for name, outcome in share(functools.partial(_finish, goal), finals):
                outcomes[name].append(outcome)
                tell(name)
    except KeyboardInterrupt:
        interrupted = True
    goal = goal.resolve([o for some in outcomes.values() for o in some if isinstance(o, Run)])
    entries = [
        Entry(
            label=name,
            family=method.family,
            rate=chosen[name],
            at_edge=tune != "none"
            and at_edge(chosen[name], tried_rates, continuous=tune == "optuna"),
            trials=tried[name],
            runs=[o for o in outcomes[name] if not isinstance(o, str)],
            target=goal.value,
            metric=goal.metric,
            mode=goal.mode,
            error=_reason(chosen[name], tried[name], outcomes[name], interrupted, len(seeds)),
        )
        for name, method in methods.items()
    ]
    return Comparison(
        entries=entries,
        experiment=experiment,
        rates=() if tune == "none" else tried_rates,
        seeds=tuple(seeds),
        target=goal.value,
        metric=goal.metric,
        mode=goal.mode,
        seconds=seconds if seconds is not None else common_seconds(entries),
        interrupted=interrupted,
        notes=[
            f"{entry.label}: no stable learning rate reached {goal.describe('validation')}; "
            f"tuned for final {goal.metric} instead"
            for entry in entries
            if tune_for == "time"
            and entry.rate is not None
            and all(t.seconds_to_target is None for t in entry.trials if t.rate == entry.rate)
        ],
    )


def run_count(
    methods: int, rates: Sequence[float], tune: Tune, trials: int, seeds: Sequence[int]
) -> int:
    """Return the number of tuning and final runs in a comparison."""
    searched = {"grid": len(set(rates)), "optuna": trials, "none": 0}[tune]
    return methods * (len(tuning_seeds(seeds)) * searched + len(seeds))


def learning_rate(experiment: Experiment) -> float:
    """The base learning rate that the experiment's optimizer is given, or has by default."""
    settings: Mapping[str, Any] = getattr(experiment.optimizer, "keywords", {})
    if "lr" in settings:
        return float(settings["lr"])
    made = optimizer_class(experiment.optimizer)
    return float(inspect.signature(made).parameters["lr"].default)


def check_goals(target: float | str, seconds: float | None) -> Target:
    """Return the parsed target. Raises ValueError if it or the common time is invalid."""
    if seconds is not None and not 0 < seconds < math.inf:
        raise ValueError(f"the common time is {seconds:g} s; it must be positive")
    return Target.parse(target)


def _check_objective(goal: Target, tune: str, tune_for: str) -> None:
    if tune not in ("grid", "optuna", "none"):
        raise ValueError(f"tune is {tune!r}; choose from grid, optuna, none")
    if tune_for not in ("final", "time"):
        raise ValueError(f"tune_for is {tune_for!r}; choose from final, time")
    if tune_for == "time" and tune == "none":
        raise ValueError("cannot tune for time when tune is none; use grid or optuna")
    if tune_for == "time" and math.isnan(goal.value):
        raise ValueError(f"tuning for time requires a target value; use {goal.metric}=VALUE")


def _search(
    tune: Tune,
    methods: Mapping[str, Method],
    rates: Sequence[float],
    trials: int,
    seeds: Sequence[int],
) -> Search:
    labels = list(methods)
    if tune == "optuna":
        return tpe_search(labels, rates, trials, seeds[0])
    return grid_search(labels, rates if tune == "grid" else ())


def _next_round(search: Search, answers: list[Trial]) -> list[tuple[str, float]] | None:
    try:
        return search.send(answers)
    except StopIteration:
        return None


def _check(
    methods: Mapping[str, Method],
    rates: Sequence[float],
    seeds: Sequence[int],
    trials: int,
) -> None:
    if not methods:
        raise ValueError("no methods to compare")
    if not rates or not all(0 < rate < math.inf for rate in rates):
        raise ValueError(f"rates are {', '.join(map(str, rates))}; learning rates must be positive")
    if not seeds:
        raise ValueError("seeds is empty; provide at least one seed")
    if len(set(seeds)) < len(seeds):
        raise ValueError(f"seeds are {', '.join(map(str, seeds))}; they must be distinct")
    if trials < 1:
        raise ValueError(f"trials is {trials}; it must be at least 1")


def _at(experiment: Experiment, method: Method, rate: float, seed: int, part: Any) -> Experiment:
    """The experiment of one method at one rate."""
    settings = getattr(experiment.optimizer, "keywords", {})
    optimizer = functools.partial(optimizer_class(experiment.optimizer), **{**settings, "lr": rate})
    return dataclasses.replace(
        experiment, method=method, optimizer=optimizer, seed=seed, evaluate_on=part
    )


def _try(goal: Target, tune_for: TuneFor, search: tuple[str, float, int, Experiment]) -> Trial:
    label, rate, seed, experiment = search
    timed, by_accuracy = tune_for == "time", goal.metric == "accuracy"
    if not timed:  # Only the last evaluation counts.
        experiment = dataclasses.replace(experiment, evaluate_every=1 << 61)
    # An accuracy target is the default, so a problem without accuracy falls back to its loss.
    outcome = simulated(experiment, None if by_accuracy and not timed else goal)
    if isinstance(outcome, str):
        return Trial(label=label, rate=rate, seed=seed, error=outcome)
    last, reached = outcome.metrics[-1], goal.first(outcome)
    return Trial(
        label=label,
        rate=rate,
        seed=seed,
        loss=last.loss,
        accuracy=last.accuracy,
        error=outcome.error,
        value=None if by_accuracy else last.get(goal.metric),
        mode=goal.mode,
        seconds_to_target=reached.seconds if timed and reached else None,
    )


def _finish(goal: Target, final: tuple[str, Experiment]) -> tuple[str, Run | str]:
    name, experiment = final
    return name, simulated(experiment, None if goal.metric == "accuracy" else goal)


def simulated(experiment: Experiment, goal: Target | None = None) -> Run | str:
    """Return the run or an error message, so that a method that raises does not stop the others.

    Raises:
        KeyboardInterrupt: if the simulation was interrupted.
        MissingMetric: before training, if the metric of `goal` is not recorded.
    """

    def check(row: Metrics) -> None:
        if goal is not None and row.samples == 0:
            goal.require(row)

    try:
        run = Simulation(experiment, check).run()
    except MissingMetric:
        raise
    except Exception as error:
        return f"{type(error).__name__}: {' '.join(str(error).split())}"
    if run.stop == "interrupted":
        raise KeyboardInterrupt
    return run


def _reason(
    rate: float | None,
    trials: Sequence[Trial],
    outcomes: Sequence[Run | str],
    interrupted: bool,
    seeds: int,
) -> str | None:
    errors = [o if isinstance(o, str) else o.error for o in outcomes]
    failed = next((error for error in errors if error), None)
    if failed is not None:
        return failed
    if interrupted and len(outcomes) < seeds:
        return "interrupted"
    if rate is None:
        last = next((trial.error for trial in trials if trial.error), "a metric was not finite")
        return f"failed at every learning rate: {last}"
    return None
