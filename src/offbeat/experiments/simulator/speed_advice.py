"""After long or large work, say which setting would have saved time or memory."""

from __future__ import annotations

import time
from collections.abc import Sequence

from torch import Tensor

from ...core.node import Node
from ...system.cores import available_cores
from ...system.slurm import within_allocation
from ...tensors.fast_paths import runs_user_code
from ...util.notices import IN_COMMAND, say_once
from ..experiment import Experiment
from ..training.experiment_setup import ExperimentSetup
from ..training.thread_checks import MAX_POOL_MODEL_BYTES
from .equal_workers import lacks_only_declaration

LONG_SECONDS = 10.0
"""Shorter work gets no advice."""
LONG_SIMULATION_SECONDS = 60.0
"""A shorter simulation gets no advice on threads."""
ADVISED_BYTES = 500e6
"""If sharing the model would save more memory than this, the user is told."""


def advise_on_speed(first: Experiment, began: float, jobs: int) -> None:
    """Advise more `jobs` for a local grid that had work for them.

    `first` is its first experiment, and `began` is the `time.monotonic()` of its start.
    """
    # Commands use all cores by default, so with fewer jobs, their user has chosen the number.
    if IN_COMMAND.get() or time.monotonic() - began <= LONG_SECONDS:
        return
    cores = within_allocation(available_cores())
    if jobs < cores // first.threads and first.device == "cpu":
        say_once(f"some of the {cores} cores were idle; to use them, pass jobs=-1")


def advise_on_threads(setup: ExperimentSetup, evaluator: str, began: float) -> None:
    """Advise `threads` if a model was too large for the pool. `evaluator` is the one that ran."""
    experiment, cores = setup.experiment, within_allocation(available_cores())
    is_long = time.monotonic() - began > LONG_SIMULATION_SECONDS
    is_too_large = setup.initial.is_cpu and setup.initial.nbytes > MAX_POOL_MODEL_BYTES
    used_one_core = (experiment.evaluator, evaluator, experiment.threads) == ("auto", "serial", 1)
    if is_long and is_too_large and used_one_core and cores > 1:
        say_once(
            f"this simulation used one of {cores} cores, since its model is too large to compute "
            f"several gradients at once; to use them all, pass threads={cores} and "
            f'evaluator="serial" (--threads {cores} --evaluator serial)'
        )


def advise_on_sharing(experiment: Experiment, workers: Sequence[Node]) -> None:
    """After a simulation, name `shareable` if it would have saved much memory."""
    if not (workers and lacks_only_declaration(experiment)):
        return
    optimizer = workers[0]._optimizer
    if optimizer is None or runs_user_code(optimizer.inner):
        return
    states = (value for state in optimizer.inner.state.values() for value in state.values())
    tensors = [workers[0].parameters, *(value for value in states if isinstance(value, Tensor))]
    saved = (len(workers) - 1) * sum(tensor.nbytes for tensor in tensors)
    if saved > ADVISED_BYTES:
        say_once(
            "each all-reduce worker held its own model and optimizer; if every call of the "
            "optimizer factory returns an equal optimizer, to which you keep no reference, save "
            "that memory with the decorator offbeat.optim.shareable, and choose a new directory"
        )
