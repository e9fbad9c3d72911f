"""Rank methods for a model and a cluster. This is the entry point of `offbeat plan`.

`plan` completes the cluster's settings, and then a `_MethodPlanner` simulates each method to
produce its `Row`. The winner map repeats these simulations at other bandwidths and with a
straggler, to show where the recommendation would change.
"""

from __future__ import annotations

import functools
import math
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from typing import Literal

import torch

from ..cluster import Cluster
from ..cluster.description import BACKWARD_SHARE, DDP_BUCKET_BYTES
from ..cluster.speeds import worker_seconds
from ..cluster.units import parse_bytes, parse_count, parse_seconds
from ..collectives.bucketed import gradient_bucket_size
from ..compare import HALF_DECADES
from ..core.method import Method
from ..experiments.config import load_cluster
from ..experiments.experiment import DEFAULT_SAMPLES, Budget, Experiment, OptimizerClass
from ..grid.backends import count_jobs
from ..methods import (
    ADPSGD,
    AllReduceSGD,
    AsyncSGD,
    DiLoCo,
    LocalSGD,
    StochasticGradientPush,
    StreamingDiLoCo,
)
from ..methods.capabilities import EQUAL_PERIOD_METHODS, is_one_of
from ..methods.elastic import min_workers_of, supports_min_workers
from ..problems import IID, Partition, Problem
from ..results.rows.target import Target
from ..schedule import Constant, Schedule
from ..system.parallel import parallel_map
from ..util.arguments import require_at_least, require_instance
from ..util.errors import RunError
from ..util.labels import label, optimizer_class
from ..util.plain_classes import rebuild
from ..util.progress import count_runs
from . import clusters, links, loss
from .assumptions import assumptions
from .baselines import fast_subsets, fastest_machine, on_machines
from .bottlenecks import bottleneck, breakdown
from .convergence import train_proxy
from .deployment import Deployment, deploy, model_dtype
from .hugging_face import model_settings
from .memory import fit_in_memory
from .prediction import Prediction, default_steps, predict
from .results import BALANCED_SUFFIX, TIE_FRACTION, Baseline, MapCell, Plan, Row, winner
from .search import search
from .suggestions import suggest

MAP_GRID = tuple(product((1.0, 2.0, 4.0), (0.01, 0.1, 1.0, 10.0, 100.0)))
"""The cells of the winner map, as (slowdown of the slowest worker, bandwidth multiplier)."""
MAX_MESSAGES_PER_ROUND = 3000
"""Methods that pass more messages are too slow to simulate for suggestions and the map."""
TUNED_NAME = "Tuned StreamingDiLoCo"
"""The display name of the tuned method until the search has chosen its settings."""
UNEVEN_RATIO = 1.1
"""The plan assumes shared batches if the slowest worker's steps take this many times the mean."""
BATCH_SIZE = 32
"""The default batch size per GPU for predictions with balanced batches."""
MAX_WORKERS = 1 << 14
MAX_STEPS = 10_000_000
"""The limit on the measured steps of all workers together."""


def default_methods() -> list[Method]:
    """Return the methods that are planned if none are given."""
    return [
        AllReduceSGD(),
        LocalSGD(),
        DiLoCo(),
        StreamingDiLoCo(),
        StochasticGradientPush(),
        StochasticGradientPush(overlap=1),
        ADPSGD(),
        AsyncSGD(),
    ]


def plan(
    methods: Mapping[str, Method] | Sequence[Method] | None = None,
    *,
    cluster: Cluster | str | None = None,
    parameters: float | str | None = None,
    model: str | Path | None = None,
    step_seconds: float | str | None = None,
    gpus_per_machine: int = 1,
    gpu_memory: float | str | None = None,
    min_workers: int | None = None,
    overlap: bool = True,
    bucket_size: int | str | None = None,
    optimizer: OptimizerClass | None = None,
    task: Literal["pretraining", "other"] | None = None,
    utilization: float | None = 0.9,
    winner_map: bool = True,
    problem: Problem | None = None,
    target: float | str | None = None,
    rates: Sequence[float] = HALF_DECADES,
    budget: Budget | None = None,
    schedule: Schedule | None = None,
    partition: Partition | None = None,
    steps: int | None = None,
    seed: int = 0,
    jobs: int = 1,
    progress: Callable[[str], None] | bool | None = None,
) -> Plan:
    """Simulate methods as `distribute` would run them, and recommend one.

    Nothing is trained unless `problem` is given. For language model pretraining, published runs
    or the `communication` benchmark give an estimate of the additional steps that the DiLoCo
    family needs to reach DDP's loss. If a worker is always slow, each method that gains from
    balanced batches gets a second row with them. One machine, and DDP without the slow machines,
    are planned too, as `Plan.baselines`.

    Args:
        methods: The methods, as a list or keyed by display name, which are planned as given.
            Default: `default_methods()`, and Streaming DiLoCo tuned to reach `utilization`.
        cluster: A `Cluster`, a preset's name or a file. Each machine is one worker. Default: 16
            workers with 1 Gbit/s links.
        parameters: The model size, such as 1e9 or "1.3B". Default: that of `cluster` or `problem`.
        model: Instead of `parameters`, a Hugging Face config.json, model directory or Hub name.
        step_seconds: The mean time of forward and backward on one worker. The cluster's compute
            times are rescaled to it; if the cluster has none, every step takes exactly this long.
        gpus_per_machine: The number of GPUs that form each worker. They share its link.
        gpu_memory: The memory of one GPU, such as "80GB". Methods are offloaded or sharded to fit
            in nine tenths of it, or else excluded.
        min_workers: Plan a job that continues while this many machines remain.
        overlap: Whether all-reduce SGD overlaps with backward, as DDP does. Backward takes
            `cluster.backward` of a step, or two thirds if that is not set.
        bucket_size: Bytes per gradient bucket. Default: that of `distribute`, or at least DDP's
            with NCCL, unless `cluster` has a size other than its default.
        optimizer: The optimizer whose state counts as memory, and which trains `problem`.
            Default: AdamW, or SGD if there is a problem.
        task: "pretraining" of a language model, or "other", for which no loss is estimated.
            Default: pretraining, unless there is a `problem` or the model has 2D convolutions.
        utilization: The utilization to search settings for, or None for no search.
        winner_map: Whether to find the fastest method at other bandwidths and with a straggler.
        problem: A small proxy to train with the timing of the full model. Methods are then ranked
            by their time to `target`.
        target: An accuracy such as 0.9, or a metric such as "loss=0.3". Default: the lowest test
            loss that more than half of the methods reach.
        rates: Learning rates to search on `problem`. If empty, that of `optimizer` is used.
        budget: The budget for `problem`. Default: 30,000 samples.
        schedule: The learning rate schedule for `problem`. Default: constant.
        partition: How the data of `problem` is partitioned. Default: IID.
        steps: Steps per worker to measure; see `predict`.
        seed: Seed for all random choices.
        jobs: Number of parallel processes, or -1 for all cores. The result does not depend on it.
        progress: True for a progress bar, or a callback given the name of each finished method.

    Raises:
        ValueError: If a setting is invalid, or no method can run on the cluster.
    """
    methods_by_name = _by_name(default_methods() if methods is None else methods)
    if utilization is not None and not 0 < utilization < 1:
        raise ValueError(f"utilization is {utilization:g}; it must be between 0 and 1, such as 0.9")
    require_at_least(1, steps=steps, jobs=count_jobs(jobs), gpus_per_machine=gpus_per_machine)
    require_at_least(0, seed=seed)
    capacity = _parse_gpu_memory(gpu_memory)
    if problem is None and target is not None:
        raise ValueError("target requires a problem to train")
    if task not in (None, "pretraining", "other"):
        raise ValueError(f"task is {task!r:.200}; it must be 'pretraining' or 'other'")
    goal = Target.parse("loss" if target is None else target)
    cluster = load_cluster(cluster or Cluster())
    require_instance("cluster", cluster, Cluster, "Cluster(workers=4)")
    _check_cluster_size(cluster, min_workers, steps)
    cluster = _with_model(cluster, parameters, model, problem)
    cluster = _with_step_time(cluster, step_seconds, overlap)
    cluster = replace(cluster, network=links.network_of(cluster), balance_batches=False)
    cluster = _with_buckets(cluster, bucket_size)
    if optimizer is None:
        sgd = functools.partial(torch.optim.SGD, lr=0.1)
        optimizer = torch.optim.AdamW if problem is None else sgd
    optimizer_name = getattr(optimizer_class(optimizer), "__name__", "optimizer")
    task = task or (None if problem is None else "other")
    why_no_estimate = loss.outside_evidence(cluster, task, optimizer_name)
    plan_method = _MethodPlanner(
        cluster=cluster,
        gpus=gpus_per_machine,
        capacity=capacity,
        min_workers=min_workers,
        optimizer=optimizer,
        utilization=utilization,
        winner_map=winner_map,
        steps=steps or default_steps(cluster),
        seed=seed,
        batch_size=cluster.timed_batch_size or int(problem.batch_size if problem else BATCH_SIZE),
    )
    tasks: list[tuple[str, Method | None]] = list(methods_by_name.items())
    if methods is None and utilization is not None:
        tasks.insert(0, (TUNED_NAME, None))  # None asks for a search for the settings.

    with count_runs(progress or False, "plan", len(tasks) * (1 if problem is None else 2)) as done:
        rows, failures, map_predictions = _plan_methods(plan_method, tasks, jobs, done)
        if not rows:
            # If all default methods fail, report only why DDP does.
            reported = [item for item in failures.items() if methods or item[0] == "AllReduceSGD"]
            reasons = "; ".join(f"{name}: {why}" for name, why in reported)
            raise ValueError(reasons if methods else f"no method can run, not even {reasons}")
        rows.sort(key=lambda row: row.prediction.step_seconds)
        if why_no_estimate is None:
            estimate = functools.partial(loss.estimate, cluster=cluster, optimizer=optimizer_name)
            rows = [replace(row, loss=estimate(row.deployment.method)) for row in rows]
        notes, target_text = list(assumptions(cluster, rows)), None
        if problem is not None:
            budget = budget or Budget(samples=DEFAULT_SAMPLES)
            experiment = functools.partial(
                Experiment,
                problem=problem,
                optimizer=optimizer,
                budget=replace(budget, counts=budget.counts or "begun"),
                schedule=schedule or Constant(),
                partition=partition or IID(),
                seed=seed,
            )
            for row in rows:  # A deployment may hold a copy, which must not lose a setting.
                given = methods_by_name.get(row.name)
                if given is not None and given is not row.deployment.method:
                    rebuild(given)
            rows, goal, caveats = train_proxy(rows, problem, experiment, goal, rates, jobs, done)
            notes += caveats
            target_text = f"{goal.describe('test')} on {type(problem).__name__}"
    baselines, reasons = _plan_baselines(plan_method, rows)
    return Plan(
        cluster=cluster,
        rows=rows,
        failures=failures,
        cells=_map_cells(cluster, rows, map_predictions, utilization),
        utilization=utilization,
        optimizer=optimizer_name,
        target=target_text,
        notes=[*notes, *reasons],
        gpu_memory=capacity,
        outside_evidence=why_no_estimate,
        baselines=baselines,
    )


def _parse_gpu_memory(gpu_memory: float | str | None) -> float | None:
    capacity = None if gpu_memory is None else parse_bytes(gpu_memory, "gpu_memory")
    if capacity is not None and capacity < 1e6:
        raise ValueError(f"gpu_memory is {gpu_memory} bytes; give it with a unit, such as 80GB")
    return capacity


def _check_cluster_size(cluster: Cluster, min_workers: int | None, steps: int | None) -> None:
    if cluster.workers > MAX_WORKERS:
        raise ValueError(
            f"the plan has {cluster.workers:,} workers; the limit is {MAX_WORKERS:,}, so count "
            "each machine as one worker"
        )
    AllReduceSGD(min_workers=min_workers).validate(cluster.workers)  # Checks `min_workers`.
    if steps is not None and steps > (limit := MAX_STEPS // cluster.workers):
        raise ValueError(
            f"steps is {steps:,}; the limit for {cluster.workers} workers is {limit:,}"
        )


def _plan_methods(
    plan_method: _MethodPlanner,
    tasks: Sequence[tuple[str, Method | None]],
    jobs: int,
    done: Callable[[str], None],
) -> tuple[list[Row], dict[str, str], dict[str, list[Prediction]]]:
    """Plan the methods in parallel. Return the rows, and the errors and map predictions by name."""
    rows: list[Row] = []
    failures: dict[str, str] = {}
    map_predictions: dict[str, list[Prediction]] = {}
    with parallel_map(min(count_jobs(jobs), len(tasks))) as map_tasks:
        for name, rows_or_error, grid in map_tasks(plan_method, tasks):
            if isinstance(rows_or_error, str):
                failures[name] = rows_or_error
            else:  # The search may choose a method that is already among the defaults.
                planned_names = {row.name for row in rows}
                rows += [row for row in rows_or_error if row.name not in planned_names]
            if grid:
                map_predictions[name] = grid
            done(name)
    return rows, failures, map_predictions


def _plan_baselines(
    plan_method: _MethodPlanner, rows: Sequence[Row]
) -> tuple[list[Baseline], list[str]]:
    """Return one machine and the fastest DDP on fewer machines, and a note if one is too small."""
    cluster = plan_method.cluster
    baselines: list[Baseline] = []
    notes: list[str] = []
    if cluster.workers > 1:
        try:
            baselines.append(plan_method.baseline(fastest_machine(cluster), rows))
        except ValueError as error:
            notes.append(f"The model does not fit on one machine: {error}.")
    subsets: list[Baseline] = []
    for machines in fast_subsets(cluster):
        with suppress(RunError, ValueError, OverflowError):  # As for DDP on all machines.
            subsets.append(plan_method.baseline(machines, rows))
    return baselines + sorted(subsets, key=lambda row: row.prediction.step_seconds)[:1], notes


def _by_name(methods: Mapping[str, Method] | Sequence[Method]) -> dict[str, Method]:
    by_name = dict(methods) if isinstance(methods, Mapping) else {label(m): m for m in methods}
    if not by_name:
        raise ValueError("methods is empty; pass at least one, or None for the defaults")
    if len(by_name) < len(methods):
        raise ValueError("two methods have the same name; pass a dict keyed by display name")
    for method in by_name.values():
        require_instance("method", method, Method, "DiLoCo()")
    return by_name


def _with_model(
    cluster: Cluster,
    parameters: float | str | None,
    model: str | Path | None,
    problem: Problem | None,
) -> Cluster:
    """Take the model size from `parameters`, `model`, `cluster` or `problem`, in that order."""
    if parameters is not None:
        if model is not None:
            raise ValueError("both parameters and model give the model size; remove one of them")
        return clusters.with_model(cluster, parameters=parse_count(parameters, "parameters"))
    if model is not None:
        settings = model_settings(model)
        dtype = cluster.dtype or settings["dtype"]
        return clusters.with_model(replace(cluster, dtype=dtype), shapes=settings["shapes"])
    if problem is not None and not (cluster.parameters or cluster.shapes):
        with torch.random.fork_rng(devices=[]):
            trained = [p for p in problem.model().parameters() if p.requires_grad]
        return replace(cluster, shapes=tuple(tuple(p.shape) for p in trained))
    if cluster.parameters and cluster.shapes:
        return clusters.with_model(cluster, parameters=cluster.parameters)
    clusters.parameter_count(cluster)  # Raises if the size is unknown.
    return cluster


def _with_buckets(cluster: Cluster, bucket_size: int | str | None) -> Cluster:
    """Set the gradient bucket size, by default to the one that the real job would use."""
    if bucket_size is None and cluster.bucket_size is None:
        nbytes = clusters.parameter_count(cluster) * model_dtype(cluster).itemsize
        on_backend = deploy(AllReduceSGD(), cluster).on_backend
        bucket_size = gradient_bucket_size(nbytes, on_backend=on_backend)
        if on_backend:  # The job would keep DDP, whose buckets are larger.
            bucket_size = max(bucket_size, DDP_BUCKET_BYTES)
    return cluster if bucket_size is None else replace(cluster, bucket_size=bucket_size)


def _with_step_time(cluster: Cluster, step_seconds: float | str | None, overlap: bool) -> Cluster:
    """Set the compute time of a step, and the share of it that communication can overlap."""
    if step_seconds is not None:
        seconds = parse_seconds(step_seconds, "step_seconds")
        if not 1e-6 <= seconds <= 1e5:
            raise ValueError(f"step_seconds is {step_seconds}; it must be from 1e-6 to 1e5")
        cluster = clusters.with_step_seconds(cluster, seconds)
    elif not clusters.has_compute(cluster):
        raise ValueError(
            "the step time is unknown; set step_seconds (--step_seconds 0.5) to the time of "
            "forward and backward, or use a cluster file from `offbeat calibrate`"
        )
    if not overlap:
        return replace(cluster, backward=0.0)
    return replace(cluster, backward=BACKWARD_SHARE) if cluster.backward is None else cluster


@dataclass(frozen=True, kw_only=True)
class _MethodPlanner:
    """Runs all simulations of one method per call, possibly in another process.

    The fields are `plan`'s arguments. `gpus` is per machine, and `capacity` is a GPU's bytes.
    """

    cluster: Cluster
    gpus: int
    capacity: float | None
    min_workers: int | None
    optimizer: OptimizerClass
    utilization: float | None
    winner_map: bool
    steps: int
    seed: int
    batch_size: int

    def __call__(
        self, task: tuple[str, Method | None]
    ) -> tuple[str, list[Row] | str, list[Prediction]]:
        """Return a method's name, its rows or an error message, and its winner map predictions."""
        name, method = task
        try:
            row, grid = self._plan(name, method)
            # Add a second row with balanced batches, if those make the method faster.
            balanced = self._balance_if_uneven(self.cluster)
            if row.deployment.can_balance and balanced.balance_batches:
                other, _ = replace(self, cluster=balanced, winner_map=False)._plan(name, method)
                if other.deployment.can_balance and _is_faster(other.prediction, row.prediction):
                    return row.name, [row, replace(other, name=other.name + BALANCED_SUFFIX)], grid
            return row.name, [row], grid
        except (RunError, ValueError) as error:
            return name, " ".join(str(error).split()), []
        except OverflowError:
            return name, "its steps take years; check the unit of the bandwidth", []

    def baseline(self, machines: tuple[int, ...], rows: Sequence[Row]) -> Baseline:
        """Plan DDP on these machines. It needs as many steps as the DDP among `rows`."""
        count, factor = len(machines), self.cluster.workers / len(machines)
        min_workers = min(self.min_workers, count) if self.min_workers and count > 1 else None
        planner = replace(self, utilization=None, winner_map=False, min_workers=min_workers)
        planner = replace(planner, cluster=on_machines(self.cluster, machines))
        row, _ = planner._plan("", AllReduceSGD())
        name = f"{row.deployment.keeps or 'AllReduceSGD'} on {count} machines"
        row = replace(
            row,
            name=name if count > 1 else "One machine",
            prediction=replace(row.prediction, throughput=factor * row.prediction.throughput),
            loss=loss.LossEstimate() if any(each.loss for each in rows) else None,
        )
        ddp = next((each for each in rows if each.is_baseline), None)
        if ddp and ddp.seconds_to_target is not None:
            steps = ddp.seconds_to_target / ddp.prediction.step_seconds
            seconds = steps * row.prediction.step_seconds
            row = replace(row, seconds_to_target=seconds, learning_rate=ddp.learning_rate)
        return Baseline(**vars(row), machines=machines, batch_factor=factor)

    def _plan(self, name: str, method: Method | None) -> tuple[Row, list[Prediction]]:
        """Plan a method, or search for one if it is None."""
        if method is not None:
            return self._simulate(name, method, is_tuned=False)
        method = deploy(self._search(), self.cluster).method
        return self._simulate(label(method), method, is_tuned=True)

    def _balance_if_uneven(self, cluster: Cluster) -> Cluster:
        """Return the cluster with balanced batches, if one worker is slower than the rest."""
        seconds = worker_seconds(cluster)
        # With perfectly balanced batches, a step takes the harmonic mean of the workers' times.
        if max(seconds) <= (1 + TIE_FRACTION) * statistics.harmonic_mean(seconds):
            return cluster
        return replace(cluster, balance_batches=True, timed_batch_size=self.batch_size)

    def _deploy_to_fit(self, method: Method) -> tuple[Deployment, float]:
        """Return a deployment of the method that fits in GPU memory, and its peak bytes."""
        if self.min_workers is not None and min_workers_of(method) is None:
            if not supports_min_workers(method):
                raise ValueError("min_workers is not supported")
            method = replace(method, min_workers=self.min_workers)
        method.validate(self.cluster.workers)
        deployment = deploy(method, self.cluster, self.gpus)
        return fit_in_memory(deployment, model_dtype(self.cluster), self.optimizer, self.capacity)

    def _search(self) -> Method:
        """Return Streaming DiLoCo with settings that are tuned for the target utilization."""
        assert self.utilization is not None

        def predict_fault_free(method: Method) -> Prediction:
            deployment = deploy(method, self.cluster)
            return self._predict(deployment.method, clusters.without_faults(deployment.timed()))

        def fits(method: Method) -> bool:
            try:
                return self.capacity is None or bool(self._deploy_to_fit(method))
            except ValueError:
                return False

        tuned = search(self.cluster, self.utilization, self.min_workers, fits, predict_fault_free)
        return replace(tuned, **loss.outer_settings(tuned))

    def _predict(self, method: Method, timed: Cluster, steps: int | None = None) -> Prediction:
        steps = steps or self.steps
        if is_one_of(method, EQUAL_PERIOD_METHODS) and not clusters.has_jitter(timed):
            steps = min(steps, 16)  # Every period takes equally long.
        return predict(method, timed, steps=steps, seed=self.seed)

    def _simulate(
        self, name: str, requested: Method, *, is_tuned: bool
    ) -> tuple[Row, list[Prediction]]:
        """Return the method's row, and its prediction for each cell of the map, if there is one."""
        deployment, memory = self._deploy_to_fit(requested)
        method, cluster = deployment.method, deployment.cluster
        predict_on = functools.partial(self._predict, method)
        prediction = predict_on(deployment.timed())

        def predict_with(other: Method, variant: Cluster, steps: int | None = None) -> Prediction:
            """Predict for this deployment with its method and nominal cluster replaced."""
            if variant == cluster and label(other) == label(method):
                return prediction
            timed = replace(deployment, method=other, cluster=variant).timed()
            return self._predict(other, timed, steps)

        step_range = None  # The step times with an optimistic and a pessimistic network.
        if cluster.network != "measured":
            times = [predict_on(deployment.timed(caution)).step_seconds for caution in (0, 2)]
            step_range = min(*times, prediction.step_seconds), max(*times, prediction.step_seconds)
        parts = breakdown(deployment.timed(), prediction, predict_on)
        is_uneven = prediction.slowest_step_seconds > UNEVEN_RATIO * prediction.step_seconds
        row = Row(
            name=name,
            deployment=replace(deployment, shares_batches=is_uneven and method.can_share_batches),
            prediction=prediction,
            memory_bytes=memory,
            bucketed_step_seconds=prediction.step_seconds,
            step_range=step_range,
            is_tuned=is_tuned,
            breakdown=parts,
            bottleneck=bottleneck(parts, prediction),
        )
        if prediction.messages_per_round > max(MAX_MESSAGES_PER_ROUND, 4 * cluster.workers):
            return _with_note(row, "too many messages to simulate suggestions and the map"), []
        if self.utilization is not None and not is_tuned:
            row = replace(row, suggestions=suggest(deployment, self.utilization, predict_with))
        variations = self._map_clusters(deployment)
        map_steps = math.ceil(self.steps / 4)
        try:
            return row, [predict_with(method, variant, map_steps) for variant in variations]
        except (RunError, ValueError, OverflowError) as error:
            return _with_note(row, f"left out of the map, where a simulation failed ({error})"), []

    def _map_clusters(self, deployment: Deployment) -> Iterator[Cluster]:
        """Return the deployment's cluster as it is in each cell of the winner map."""
        fault_free = clusters.without_faults(deployment.cluster)
        variations = (
            clusters.with_straggler(clusters.scale_bandwidth(fault_free, factor), slowdown)
            for slowdown, factor in (MAP_GRID if self.winner_map else ())
        )
        return map(self._balance_if_uneven, variations) if deployment.can_balance else variations


def _is_faster(balanced: Prediction, plain: Prediction) -> bool:
    return plain.step_seconds > (1 + TIE_FRACTION) * balanced.step_seconds


def _with_note(row: Row, note: str) -> Row:
    return replace(row, prediction=replace(row.prediction, notes=(*row.prediction.notes, note)))


def _map_cells(
    cluster: Cluster,
    rows: Sequence[Row],
    grids: Mapping[str, Sequence[Prediction]],
    goal: float | None,
) -> list[MapCell]:
    """Build the winner map from each method's predictions, which are in the order of `MAP_GRID`."""
    cells: list[MapCell] = []
    for k, (slowdown, factor) in enumerate(MAP_GRID if grids else ()):
        predictions = {row.name: grids[row.name][k] for row in rows if row.name in grids}
        cells.append(
            MapCell(
                bandwidth_factor=factor,
                bandwidth=factor * clusters.lowest_bandwidth(cluster),
                straggler=slowdown,
                predictions=predictions,
                winner=winner(rows, predictions, goal).name,
            )
        )
    return cells
