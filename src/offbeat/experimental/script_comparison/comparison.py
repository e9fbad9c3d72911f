"""Tune and run each method on a script, and predict the runs' times on the user's cluster.

`offbeat compare --script` calls `train` for each method, which measures the losses on this machine.
If the user describes a cluster, `with_predicted_times` then replaces the measured times.
"""

from __future__ import annotations

import copy
import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import get_args

import numpy as np

from ...cluster import Cluster
from ...cluster.description import DType
from ...compare.tuning.search import RateSearch, tuning_seeds
from ...core.method import Method
from ...core.trace import Trace
from ...experiments.saved import SavedExperiment
from ...grid.search import Score, Values, run_searches
from ...methods import StochasticGradientPush
from ...planning import clusters
from ...planning.planner import plan
from ...planning.results import BALANCED_SUFFIX
from ...results.rows.target import Target
from ...runs.run import Run
from .jobs import Jobs, ScriptFailed, final_value

_TIME_METRICS = ("compute_seconds", "wait_seconds")


@dataclass(kw_only=True)
class Result:
    """One method's final runs, one per seed.

    Args:
        rate: The tuned learning rate, or None if the script sets its own.
        at_edge: Whether that rate is at an end of the searched range.
        is_predicted: Whether the runs have the cluster's times instead of this machine's.
    """

    label: str
    method: Method
    rate: float | None = None
    at_edge: bool = False
    runs: list[Run] = field(default_factory=list[Run])
    is_predicted: bool = False
    error: str | None = None
    warnings: list[str] = field(default_factory=list[str])

    def mean(self, value: Callable[[Run], float]) -> float:
        return statistics.fmean(map(value, self.runs)) if self.runs else math.nan


def with_balanced_variants(methods: Mapping[str, Method]) -> dict[str, Method]:
    """Add an entry with balanced batches after each method that supports them."""
    # Asynchronous methods, which can share batches, cannot balance them.
    return {
        label + suffix: method
        for label, method in methods.items()
        for suffix in ([""] if method.can_share_batches else ["", BALANCED_SUFFIX])
    }


def trial_seeds(jobs: Jobs, seeds: Sequence[int]) -> Sequence[int]:
    """Return the seeds for tuning, which differ from the final ones if the script takes a seed."""
    return tuning_seeds(seeds) if "{seed}" in jobs.command else seeds


def train(
    jobs: Jobs,
    method: Method,
    search: RateSearch,
    seeds: Sequence[int],
    goal: Target,
    progress: Callable[[str], None],
) -> Result:
    """Tune one method's learning rate for the final value of `goal.metric`, then run each seed.

    Raises:
        ScriptFailed: If the script has not worked with any method so far.
    """
    result, errors = Result(label=search.label, method=method), list[str]()

    def run(rate: float | None, seed: int) -> Run | None:
        try:
            return jobs.run(result.label, rate, seed)
        except ScriptFailed as error:
            # Give up if no job has worked yet, unless this one only diverged.
            if not jobs.finished and "non-finite" not in str(error):
                raise
            errors.append(str(error))
            return None
        finally:
            progress(f"{result.label}{f', lr {rate:g}' if rate else ''}, seed {seed}")

    def score(proposals: list[tuple[RateSearch, Values]]) -> list[Score]:
        scores: list[Score] = []
        for _, values in proposals:
            runs = [run(values["rate"], seed) for seed in trial_seeds(jobs, seeds)]
            costs = [-goal.sign * final_value(r, goal.metric) if r else math.nan for r in runs]
            scores.append(Score.of(costs, sum(not math.isfinite(cost) for cost in costs)))
        return scores

    run_searches([search], score)
    result.rate, result.at_edge = search.selected.get("rate"), bool(search.edges)
    final_runs = [run(result.rate, seed) for seed in seeds]
    result.warnings = [*jobs.warnings.get(result.label, {}).values()]
    if None in final_runs:
        result.error = errors[-1]
    else:
        pairs = zip(final_runs, seeds, strict=True)
        result.runs = [_with_description(each, jobs, result, seed) for each, seed in pairs if each]
    return result


def _with_description(run: Run, jobs: Jobs, result: Result, seed: int) -> Run:
    """Return a copy of `run` that records its label, seed, learning rate and `jobs.command`.

    The command replaces the script's actual arguments, which differ between the runs of a method.
    """
    info = run.description
    rate = result.rate or info.learning_rate
    config = info.config | {"problem": {"script": jobs.shown}, "seed": seed}
    config |= {"optimizer": info.config["optimizer"] | {"lr": rate}}
    info = replace(info, config=config, label=result.label, seed=seed, learning_rate=rate)
    experiment = SavedExperiment(jobs.directory / "experiment.yaml", info)
    return _copy(run, experiment=experiment, notes=[*dict.fromkeys(run.notes + result.warnings)])


def _copy(run: Run, **changes: object) -> Run:
    """Return a changed copy of a run. `replace` would try to import the experiment."""
    changed = copy.copy(run)
    vars(changed).update(changes)
    return changed


def require_equal_steps(results: Sequence[Result]) -> None:
    counts = {run.metrics[-1].steps: result.label for result in results for run in result.runs}
    if len(counts) > 1:
        (steps_a, label_a), (steps_b, label_b), *_ = counts.items()
        raise ValueError(
            f"the workers took {steps_a:,} steps under {label_a} and {steps_b:,} under {label_b}, "
            "so the losses are not comparable; give the script a fixed number of steps, and its "
            "checkpoints a place in {out}"
        )


def add_loss_gaps(results: Sequence[Result]) -> None:
    """Record each run's loss minus that of the first method at the same seed and step."""
    note = "the loss is the mean over the last tenth of the steps so far"
    for result in results:
        for run, reference in zip(result.runs, results[0].runs, strict=False):
            steps, losses = zip(*((row.steps, row.loss) for row in reference.metrics), strict=True)
            for k, row in enumerate(run.metrics):
                gap = row.loss - float(np.interp(row.steps, steps, losses))
                run.metrics[k] = replace(row, extra={**row.extra, "loss_gap": gap})
            run.notes.append(f"{note}, and the gap is to {results[0].label} at the same step")


def resolve_target(goal: Target, results: Sequence[Result]) -> Target:
    """Fill in a missing target with the worst final value of the runs that improved."""
    # `resolve` uses each run's best value, so show it only the first and the last row.
    endpoints: list[Run] = []
    for run in (run for result in results for run in result.runs):
        rows = [row for row in run.metrics if not math.isnan(row.get(goal.metric))]
        endpoints.append(_copy(run, metrics=rows[:1] + rows[-1:]))
    return goal.resolve(endpoints)


def depends_on_timing(method: Method) -> bool:
    """Return whether a method's updates depend on the speeds of the workers and links."""
    if isinstance(inner := getattr(method, "inner", None), Method):
        return depends_on_timing(inner)
    if isinstance(method, StochasticGradientPush):
        return method.overlap > 0
    # A method that `absorbs` messages may leave some unread, depending on when they arrive.
    return not method.synchronous or bool(method.absorbs)


def with_predicted_times(
    results: Sequence[Result], cluster: Cluster, step_seconds: float | str | None
) -> list[Result]:
    """Apply the step times that `plan` predicts to runs whose updates do not depend on timing.

    Args:
        step_seconds: Defaults to the cluster's compute times, or else to the locally measured ones.
    """
    runs = [run for result in results for run in result.runs]
    methods = {r.label: r.method for r in results if r.runs and not depends_on_timing(r.method)}
    unbalanced = {label.removesuffix(BALANCED_SUFFIX): method for label, method in methods.items()}
    planned = _step_times(unbalanced, runs, cluster, step_seconds) if methods else {}
    # A plan has a balanced row only if that saves time.
    times = {
        name: planned.get(name, planned[name.removesuffix(BALANCED_SUFFIX)]) for name in methods
    }
    return [
        replace(r, runs=[_with_step_time(run, times[r.label]) for run in r.runs], is_predicted=True)
        if r.label in times
        else r
        for r in results
    ]


def _step_times(
    methods: Mapping[str, Method],
    runs: Sequence[Run],
    cluster: Cluster,
    seconds: float | str | None,
) -> dict[str, float]:
    """Return each method's planned step time. The runs supply what `cluster` leaves unset."""
    if seconds is None and not clusters.has_compute(cluster):
        seconds = statistics.median(row["compute_seconds"] for run in runs for row in run.metrics)
    if not (cluster.parameters or cluster.shapes):
        dtype = str(runs[0].vector.dtype).removeprefix("torch.")
        model_dtype = cluster.dtype or (dtype if dtype in get_args(DType) else None)
        cluster = replace(cluster, shapes=runs[0].layout.shapes, dtype=model_dtype)
    result = plan(
        methods, cluster=cluster, step_seconds=seconds, utilization=None, winner_map=False
    )
    if result.failures:
        raise ValueError("; ".join(f"{name}: {why}" for name, why in result.failures.items()))
    return {row.name: row.prediction.step_seconds for row in result.rows}


def _with_step_time(run: Run, step_seconds: float) -> Run:
    """Return a copy of `run` in which every step takes `step_seconds`, without measured times."""
    rows = [
        replace(
            row,
            seconds=row.steps / run.description.workers * step_seconds,
            extra={name: value for name, value in row.extra.items() if name not in _TIME_METRICS},
        )
        for row in run.metrics
    ]
    note = "times are those that `offbeat plan` predicts for the cluster"
    changes = {"metrics": rows, "seconds": rows[-1].seconds, "notes": [*run.notes, note]}
    return _copy(run, mode="predicted", trace=Trace(), summary="", **changes)
