"""Build the experiment that the arguments of a Python call describe."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, TypedDict

import torch

from ..cluster import Cluster
from ..experiments.config import load_cluster
from ..experiments.experiment import DEFAULT_SAMPLES, Budget, Experiment, OptimizerClass
from ..experiments.overrides import full_name_hint, replaced
from ..experiments.parsing.command_options import EXPERIMENT_FIELDS
from ..experiments.tracked import Tracked
from ..problems import Digits, Partition
from ..problems.data_versions import DataVersion
from ..schedule import Schedule
from ..util.call_syntax import require_keywords
from .gradient_time import DEFAULT_SECONDS, dismiss_gradient_time


class SharedSettings(TypedDict, total=False):
    """The keywords for the fields of `Experiment`, other than the method and the problem."""

    cluster: Cluster | str | None
    optimizer: OptimizerClass | None
    budget: Budget | None
    schedule: Schedule | None
    partition: Partition | None
    seed: int
    evaluate_every: int | Literal["epoch"] | None
    evaluate_on: Literal["validation", "test"]
    evaluator: Literal["auto", "serial", "vmap", "pool", "graph"]
    threads: int
    device: str | torch.device | None
    inject: bool
    evaluate_train: int | None
    evaluate_in_step: bool | None
    full_batch: bool
    delay: int
    delay_std: float
    fuse_conv: bool
    data_version: DataVersion | None
    clip_norm: float | None
    clip_mean: bool
    plain: bool
    track: Sequence[Tracked]


def reject_guesses(caller: str, given: Mapping[str, Any]) -> None:
    """Raise TypeError with the right call if a part's setting is passed as a keyword of its own."""
    calls = {
        "workers": "cluster=offbeat.Cluster(workers={!r})",
        "epochs": "budget=offbeat.Budget(epochs={!r})",
        "lr": "optimizer=functools.partial(torch.optim.SGD, lr={!r})",
    }
    if caller == "run_sweep":
        calls["seeds"] = 'over={{..., "seed": {!r}}}'
    if guesses := [name for name in given if name in calls]:
        right = ", ".join(calls[name].format(given[name]) for name in guesses)
        require_keywords(caller, guesses, (), f"; pass {right}")


def explain_guesses[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Apply `reject_guesses` to the calls of a function with a fixed signature."""

    @functools.wraps(function)
    def checked(*args: P.args, **kwargs: P.kwargs) -> T:
        reject_guesses(function.__name__, kwargs)
        return function(*args, **kwargs)

    return checked


def build_experiment(caller: str, base: Experiment | None = None, /, **given: Any) -> Experiment:
    """Apply settings to `base`, or else to the defaults. A value of None changes nothing.

    Args:
        caller: the public function that was called, which errors name.

    Raises:
        TypeError: if a setting does not exist.
        ValueError: if its value is invalid.
    """
    reject_guesses(caller, given)
    settings = {name: value for name, value in given.items() if value is not None}
    for name in given:
        if (field := name.partition(".")[0]) not in EXPERIMENT_FIELDS:
            parts = (vars(base) if base else default_parts()) | settings
            require_keywords(caller, [field], EXPERIMENT_FIELDS, full_name_hint(name, parts))
    # A time that equals the default needs no notice if the user has chosen it.
    compute = getattr(settings.get("cluster"), "compute", Cluster.compute)
    if compute is not Cluster.compute and getattr(compute, "seconds", None) == DEFAULT_SECONDS:
        dismiss_gradient_time()
    try:
        if "cluster" in settings:
            settings["cluster"] = load_cluster(settings["cluster"])
        if base is None:
            fields = {name: settings.pop(name) for name in EXPERIMENT_FIELDS if name in settings}
            base = Experiment(**default_parts() | fields)
        elif base._is_saved:  # The call starts new work.
            settings["_is_saved"] = False
        if base._ignores_gpu and given.get("device") is not None:
            settings["_ignores_gpu"] = False
        return replaced(base, settings) if settings else base
    except ValueError as error:
        error.args = (f"{caller}: {error}",)
        raise


def has_experiment(method: object, problem: object) -> bool:
    """Return whether a call passes an `Experiment` in place of its method or its problem."""
    return isinstance(method, Experiment) or isinstance(problem, Experiment)


def experiment_of_call(caller: str, method: Any, problem: Any, **settings: Any) -> Experiment:
    """Like `build_experiment`, but an `Experiment` as the method or the problem is the base."""
    if isinstance(method, Experiment) and isinstance(problem, Experiment):
        raise ValueError(f"{caller}: got two experiments; pass a method as the first argument")
    if isinstance(method, Experiment):
        return build_experiment(caller, method, problem=problem, **settings)
    if isinstance(problem, Experiment):
        return build_experiment(caller, problem, method=method, **settings)
    return build_experiment(caller, method=method, problem=problem, **settings)


def keep_settings_of_experiment[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """In a call with an `Experiment`, pass None for each setting that the caller leaves out.

    The function's own defaults, such as `seed=0`, then do not replace those of the experiment.
    """
    names = [name for name in inspect.signature(function).parameters if name in EXPERIMENT_FIELDS]

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        given = dict(zip(("method", "problem"), args, strict=False)) | kwargs
        if has_experiment(given.get("method"), given.get("problem")):
            kwargs.update({name: None for name in names if name not in given})
        return function(*args, **kwargs)

    return call


def default_parts() -> dict[str, Any]:
    """Return the parts of an experiment that a Python call need not give."""
    return {
        "method": None,  # There is none, so `Experiment` asks for one.
        "problem": Digits(),
        "cluster": Cluster(),
        "optimizer": functools.partial(torch.optim.SGD, lr=0.1),
        "budget": Budget(samples=DEFAULT_SAMPLES),
    }
