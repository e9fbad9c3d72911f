"""Notes on settings that do not do what their names suggest.

Each follows from the settings, the model's shapes or the last row, and names a remedy.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Literal

import torch

from ..cluster import Cluster
from ..experiments.class_notes import with_class_notes
from ..experiments.metrics import Metrics
from ..methods.capabilities import derives_from, parts
from ..problems import IID, AllData, Samples
from ..problems.batch import are_identical, leaves
from ..problems.datasets import is_lazy_dataset, private_copy
from ..problems.seeding import GlobalRandomState
from ..schedule import _WithWarmup
from ..util.labels import changed_settings
from ..util.notices import Printed, say_once
from ..util.numeric import unexpected_fractions
from .experiment_setup import ExperimentSetup
from .schedulers import unfit_schedule

Links = Literal["equal", "unequal", "real"]
"""The workers' links in a simulation, or "real" in a real run, which ignores those settings."""
CHECKED_SAMPLES = 16
"""The number of evaluated samples that are read twice to detect randomness."""
SERVER_IMBALANCE = 1.5
"""The multiple of an equal share of the parameters above which a server gets a note."""


def setting_notes(
    setup: ExperimentSetup, rows: Sequence[Metrics], stop: str | None, links: Links
) -> list[str]:
    """Return the notes of a run that has ended."""
    notes = list(_server_notes(setup, simulated=links != "real"))
    if rows and stop not in ("error", "interrupted"):
        notes += _schedule_unit_notes(setup.experiment.method, setup)
        notes += _random_evaluation_notes(setup)
    for method in parts(setup.experiment.method):
        notes += _link_notes(method, setup.experiment.cluster, links)
        notes += _unused_data_notes(method, setup, links)
        notes += _local_steps_notes(method)
        notes += _hidden_period_notes(method)
        notes += _fraction_notes(method)
        if rows and stop not in ("error", "interrupted"):
            notes += _averaging_notes(method, rows[-1])
    return with_class_notes(notes, setup.experiment, setup.schedule)


def _random_evaluation_notes(setup: ExperimentSetup) -> Iterator[str]:
    """Print these at once, since nobody reads the notes of the trials that hold samples out."""
    experiment = setup.experiment
    for name in ("validation", "test"):
        is_evaluated = name == experiment.evaluate_on or name in experiment.track
        if is_evaluated and _is_random(getattr(setup.data, name)):
            text = (
                f"the {name} samples change at every read, so the metrics are of augmented data; "
                f"pass a `{name}` dataset without random transforms, or move these to `augment`"
            )
            say_once(text)
            yield Printed(text)


def _is_random(split: Samples) -> bool:
    """Return whether a dataset's samples differ between reads. A `collate_fn` may mask them."""
    if not is_lazy_dataset(split) or split.collate_fn is not None:
        return False
    few = private_copy(split).sample(CHECKED_SAMPLES)
    with suppress(Exception), GlobalRandomState(0).active():  # Some objects cannot be compared.
        first, second = (leaves(few.batch(torch.arange(len(few)))) for _ in range(2))
        pairs = zip(first, second, strict=True)
        return not all(are_identical(*pair) for pair in pairs if torch.is_tensor(pair[0]))
    return False


def _schedule_unit_notes(method: Any, setup: ExperimentSetup) -> Iterator[str]:
    """Judge a warm-up that the user gave in samples, which PyTorch counts in epochs or steps."""
    schedule = setup.experiment.schedule
    batches = len(setup.workers) if method.synchronous else 1
    if derives_from(method, ["GatheringSGD"]):
        batches = method.gathers(len(setup.workers)) * getattr(method, "local_accumulation", 1)
    update = batches * setup.batch_size
    if isinstance(schedule, _WithWarmup) and 0 < schedule.warmup < update:
        yield from unfit_schedule(
            f"warmup counts samples, and {schedule.warmup:g} is less than the {update:g} "
            "of one update; if it is epochs, pass it as warmup_epochs=... instead"
        )


def _server_notes(setup: ExperimentSetup, simulated: bool) -> Iterator[str]:
    cluster, size, servers = setup.experiment.cluster, setup.layout.size, len(setup.servers)
    timed_size = cluster.parameters or sum(map(math.prod, cluster.shapes)) or size
    if not servers or (simulated and timed_size != size):
        return  # A timed model of another size is divided equally.
    share = max(layout.size for layout in setup.server_layouts) / size
    if share > SERVER_IMBALANCE / servers:
        timing = ", or time a larger model with cluster.parameters" if simulated else ""
        yield (
            f"one of the {servers} servers holds {share:.0%} of the parameters, because tensors "
            f"are not split, which limits the speedup; use fewer servers{timing}"
        )


def _link_notes(method: Any, cluster: Cluster, links: Links) -> Iterator[str]:
    if cluster.workers == 1:
        return
    if derives_from(method, ["StochasticGradientPush"]) and method.overlap > 2 * method.send_every:
        yield (
            f"overlap is {method.overlap}, but send_every is {method.send_every}, so the steps "
            "grow if shares arrive late; on slow links, lower overlap or raise send_every to match"
        )
    if derives_from(method, ["ADPSGD"]) and method.blocking and links == "unequal":
        yield (
            "each step waits for its exchange, so one slow link can stall all workers; "
            "blocking=False does not wait, but can lose much accuracy on skewed data, especially "
            "on a dense graph"
        )
    if method.shares_parameters and links != "real" and (cluster.sites or cluster.access):
        yield (
            "shared memory requires one machine, so the cluster's links cost this run no time; "
            "use AsyncSGD for several machines"
        )


def _unused_data_notes(method: Any, setup: ExperimentSetup, links: Links) -> Iterator[str]:
    experiment, cluster = setup.experiment, setup.experiment.cluster
    if isinstance(experiment.partition, IID | AllData):
        return
    if derives_from(method, ["BackupSyncSGD"]) and method.backups:
        remedy = "use SyncSGD"
    elif derives_from(method, ["RennalaSGD"]):
        remedy = "use MaleniaSGD"
    elif derives_from(method, ["DecoupledDiLoCo"]) and method.quorum < cluster.workers:
        remedy = f"set quorum={cluster.workers}"
    else:
        return
    speeds_apply = links != "real" or experiment.inject
    if links == "unequal" or (speeds_apply and _has_unequal_speeds(cluster)):
        yield (
            "late workers are left out of each update, and the partition is not IID, so a slow "
            f"worker's data may never be used; to wait for every worker, {remedy}"
        )


def _has_unequal_speeds(cluster: Cluster) -> bool:
    first, *others = (
        (cluster.computes.get(rank, cluster.compute), cluster.slow.get(rank, 1))
        for rank in range(cluster.workers)
    )
    return any(speed != first for speed in others)


def _local_steps_notes(method: Any) -> Iterator[str]:
    if not derives_from(method, ["FedAvg"]) or method.local_epochs is None:
        return
    if method.local_steps is not None and "local_steps" in changed_settings(method):
        yield (
            f"local_steps has no effect, since local_epochs is {method.local_epochs}; remove "
            "local_epochs, or vary it instead"
        )


def _hidden_period_notes(method: Any) -> Iterator[str]:
    steps = getattr(method.inner, "local_steps", None) if derives_from(method, ["SlowMo"]) else None
    if isinstance(steps, int) and steps > method.period:
        yield (
            f"inner.local_steps is {steps}, but SlowMo averages the workers every {method.period} "
            "steps, which is its period; set period to at least as many steps, or vary it instead"
        )


def _fraction_notes(method: Any) -> Iterator[str]:
    for name, value in unexpected_fractions(method).items():
        yield (
            f"{name} is {value}, but the code that {type(method).__name__} inherits expects an "
            "integer; if your own code handles fractions, declare the field as float in your class"
        )


def _averaging_notes(method: Any, last: Metrics) -> Iterator[str]:
    if not derives_from(method, ["AveragedAsyncSGD"]):
        return
    steps = last.steps // method.servers
    if steps <= method.start + 1:  # The first mean is over a single iterate.
        yield (
            f"nothing was averaged: start is {method.start:,}, and the run ended at server step "
            f"{steps:,}; lower start or raise the budget"
        )
