"""Decide which experiments run as replicas of one simulation.

Experiments that differ only in their optimizer settings have the same events and minibatches. They
can therefore be simulated together, as *replicas* whose parameters are stacked in one vector.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import torch

from ..cluster import Cluster
from ..compression import Compressor
from ..core.method import Method
from ..experiments.experiment import Experiment, OptimizerClass
from ..methods import SGD
from ..problems import IID, Problem
from ..problems.own import is_own_problem
from ..problems.seeding import GlobalRandomState
from ..schedule import TorchSchedule
from ..simulator.isolation import outside_callers_modes
from ..tensors.parameters import trained_parameters
from ..training.experiment_setup import ExperimentSetup
from ..util.devices import using_threads
from ..util.labels import optimizer_class
from ..util.plain_classes import identities
from .model import StackedModel

MAY_DIFFER = ("lr", "momentum", "betas", "weight_decay")
"""The optimizer settings in which replicas may differ."""
MAX_REPLICAS = 32
MAX_VECTOR_BYTES = 2 << 20
"""The largest stacked vector. Beyond this, memory bandwidth is the limit instead of overhead."""
MAX_WORKING_BYTES = 32 << 20
"""The limit on the parameters and activations of one stacked gradient."""
MAX_CLUSTER_BYTES = 64 << 20
"""The limit on the total size of all workers' stacked vectors."""

_log = logging.getLogger(__name__)


@outside_callers_modes()
def group_experiments(experiments: Sequence[Experiment]) -> list[list[int]]:
    """Partition the indices of `experiments` into groups for `simulate_group`.

    An experiment that cannot be a replica forms a group of one. The result does not depend on the
    machine. Loads the problems of the experiments that might share a simulation.
    """
    # Collect experiments with equal shared settings. An ineligible one gets its index as its key.
    candidates: dict[Hashable, list[int]] = {}
    for index, experiment in enumerate(experiments):
        key = _shared_settings(experiment) if _is_eligible(experiment) else index
        candidates.setdefault(key, []).append(index)
    bytes_by_problem: dict[Hashable, tuple[int, int] | None] = {}
    groups: list[list[int]] = []
    for members in candidates.values():
        first, limit = experiments[members[0]], 1
        if len(members) > 1:
            problem = hashable(first.problem), first.device
            if problem not in bytes_by_problem:
                bytes_by_problem[problem] = _replica_bytes(first)
            if (sizes := bytes_by_problem[problem]) is not None:
                limit = _replica_limit(*sizes, first.cluster.workers)
        # Split them evenly into the fewest groups of at most `limit`.
        groups += [part.tolist() for part in np.array_split(members, -(-len(members) // limit))]
    return sorted(groups)


def can_share(experiments: Sequence[Experiment]) -> bool:
    """Return whether the settings allow one simulation. The problem is not examined."""
    return all(map(_is_eligible, experiments)) and len({*map(_shared_settings, experiments)}) == 1


def method_supports_replicas(method: Method) -> bool:
    """Return whether a method, its inner methods and its compressors all declare support."""
    parts = [getattr(method, field.name) for field in fields(method)]
    return (
        method.supports_replicas
        and all(part.supports_replicas for part in parts if isinstance(part, Compressor))
        and all(method_supports_replicas(part) for part in parts if isinstance(part, Method))
    )


def optimizer_supports_replicas(optimizer: OptimizerClass) -> bool:
    """Return whether an optimizer is from `torch.optim` or its own class declares support."""
    kind = optimizer_class(optimizer)
    is_from_torch = getattr(torch.optim, getattr(kind, "__name__", ""), None) is kind
    return is_from_torch or bool(getattr(kind, "__dict__", {}).get("supports_replicas"))


def _is_eligible(experiment: Experiment) -> bool:
    # Reaching a target changes the remaining events, at a different time for each replica.
    has_target = experiment.budget.accuracy or experiment.budget.train_loss
    return (
        experiment.evaluator == "auto"
        and not (experiment.plain or experiment.track)
        and not (has_target or experiment.full_batch or experiment.clip_norm)
        and not isinstance(experiment.schedule, TorchSchedule)  # Its factors depend on the rate.
        and method_supports_replicas(experiment.method)
        and optimizer_supports_replicas(experiment.optimizer)
    )


def _shared_settings(experiment: Experiment) -> Hashable:
    settings = {field.name: getattr(experiment, field.name) for field in fields(experiment)}
    optimizer = experiment.optimizer
    if not isinstance(optimizer, partial):  # Give a class the form of a `partial`.
        optimizer = partial(optimizer)
    fixed = {name: value for name, value in optimizer.keywords.items() if name not in MAY_DIFFER}
    return hashable(settings | {"optimizer": (optimizer.func, optimizer.args, fixed)})


def hashable(value: Any) -> Hashable:
    """Return a key that is equal only for equal values. Tensors and arrays compare by identity."""
    if isinstance(value, Problem) and value.made_by is not None:
        return hashable(value.made_by)  # Each sweep cell calls this function for its own copy.
    if isinstance(value, Mapping):
        return frozenset((name, hashable(item)) for name, item in value.items())
    if isinstance(value, list | tuple):
        return tuple(map(hashable, value))
    try:
        hash(value)
        if isinstance(value, Problem):  # From Python 3.13 on, a tensor field makes this raise.
            bool(value == copy.copy(value))
    except TypeError, RuntimeError:
        if is_dataclass(value):
            items = [getattr(value, field.name) for field in fields(value)]
            return type(value), identities(value), hashable(items)
        return type(value), id(value)
    return value, identities(value)


def _replica_bytes(experiment: Experiment) -> tuple[int, int] | None:
    """Return one model's bytes without and with its activations, or None to use no replicas."""
    try:
        with using_threads(1), GlobalRandomState(experiment.seed).active():
            size = sum(p.nbytes for _, p in trained_parameters(experiment.problem.model()))
            if 2 * size > MAX_VECTOR_BYTES:  # Not even two replicas would fit.
                raise ValueError(f"the model has {size:,} bytes, too many to gain from replicas")
            alone = replace(
                experiment,
                method=SGD(),
                cluster=Cluster(workers=1),
                partition=IID(),
                device="cpu",
                threads=1,
            )
            setup = ExperimentSetup(alone, defer_conv=False)
            model = StackedModel(setup)
            # As in a single run, `vmap` slows down a large model on the CPU.
            is_large = setup.initial.numel() > setup.policy.max_vmap_parameters
            is_on_cpu = experiment.device.startswith("cpu")
            if is_large and is_on_cpu and model.layers is None and is_own_problem(alone.problem):
                raise ValueError("the model has too many parameters to gain from vmap")
            return size, model.working_bytes
    except Exception as error:  # If the problem itself is invalid, each run reports that.
        _log.info("%s runs without replicas: %s", type(experiment.problem).__name__, error)
        return None


def _replica_limit(model_bytes: int, working_bytes: int, workers: int) -> int:
    vector_bytes = min(MAX_VECTOR_BYTES, MAX_CLUSTER_BYTES // workers)
    fitting = min(vector_bytes // model_bytes, MAX_WORKING_BYTES // working_bytes)
    return max(1, min(MAX_REPLICAS, fitting))
