"""Estimate a simulation's memory, so that one that cannot fit fails at once with advice."""

from __future__ import annotations

import math
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

import torch

from ..core.method import Method
from ..experiments.experiment import Experiment
from ..methods.capabilities import is_one_of
from ..problems import Data, DatasetSplit, Split
from ..problems.batch import leaves
from ..system.capacity import memory_available
from ..tensors.flat_optimizer import OptimizerFactory, ParameterOptimizer
from ..tensors.parameters import Layout
from ..tensors.vectors import LARGE
from ..topology import neighbors
from ..training.experiment_setup import ExperimentSetup
from ..util.devices import is_out_of_memory
from ..util.errors import Failure, RunError
from .equal_workers import has_equal_workers, lacks_only_declaration

NODE_BYTES = 6000
"""A low estimate of a node's Python objects (measured: 7.6 kB)."""
TRAINING_BYTES = 6000
"""A low estimate of the objects that a node adds when it trains (measured: 8.7 kB)."""
_COPIES_OUTSIDE_NODES = 3
"""The model copies that evaluation and the gradient backend hold, including their results."""
MAX_STATES_PER_PARAMETER = 8
"""An assumed upper bound on the optimizer's state, in values per parameter."""
_ADVICE = "reduce cluster.workers or the model's size"


def require_memory(setup: ExperimentSetup, replicas: int, *, on_demand: bool) -> None:
    """Raise ValueError if even a low estimate of the nodes' memory exceeds what is available.

    A run can need three times the estimate, and accelerator memory is not estimated.
    With `on_demand`, the simulation builds a worker only when its first message arrives.
    """
    available = memory_available()
    experiment, nbytes = setup.experiment, setup.initial.nbytes
    estimate = partial(needed_bytes, experiment, experiment.gradients, nbytes, replicas, on_demand)
    needed = estimate(0)
    # Measuring the optimizer's state takes a step, so do it only if it could change the outcome.
    if needed <= available < estimate(MAX_STATES_PER_PARAMETER):
        needed = estimate(states_per_parameter(setup.initial, setup.layout, setup.make_optimizer))
    if needed > available:
        advice = _ADVICE
        if is_one_of(setup.experiment.method, ("ChocoSGD",)):
            advice += ", or use a sparser topology, since ChocoSGD keeps a model for each neighbor"
        elif lacks_only_declaration(experiment):
            advice += ", or see offbeat.optim.shareable, with which the workers share one model"
        raise ValueError(
            f"simulating {len(setup.workers):,} workers with {setup.layout.size:,} parameters each "
            f"needs at least {needed / 1e9:,.2f} GB of memory, but {available / 1e9:,.2f} GB is "
            f"available; {advice}"
        )


def model_bytes(setup: ExperimentSetup, replicas: int) -> int:
    """Return the size of all workers' parameters, one whole model, and the data on a device."""
    tensors = (*setup.module.parameters(), *setup.module.buffers(), *_device_data(setup.data))
    whole = sum(tensor.nbytes for tensor in tensors if tensor.layout == torch.strided)
    return whole + setup.initial.nbytes * len(setup.workers) * replicas


def _device_data(data: Data) -> Iterator[torch.Tensor]:
    """Yield the tensors of the splits that are held on an accelerator as a whole."""
    for split in (data.train, data.validation, data.test):
        if isinstance(split, DatasetSplit) and split._uploaded is not None:
            yield from split._uploaded.dataset.tensors
        elif isinstance(split, DatasetSplit) and split._stock and split._stock.tables:
            yield from (each for each in [split._stock.tables.images] if not each.is_cpu)
        elif isinstance(split, Split):
            yield from (each for each in leaves((split.inputs, split.targets)) if not each.is_cpu)


def needed_bytes(
    experiment: Experiment,
    gradients: float,
    nbytes: int,
    replicas: int,
    on_demand: bool,
    states: float,
) -> float:
    """Return a low estimate of host memory, for a run with a budget of `gradients`.

    `nbytes` is the size of the trained parameters. The optimizer has `states` values for each.
    """
    method = experiment.method
    # Workers that are `built` hold a model. `active` ones also compute gradients at the same time.
    built = experiment.cluster.workers
    active = method.active_workers(built)
    if not experiment.drops_gradients:
        active = min(active, gradients)
    if on_demand:
        # A worker is built when it is first sampled, and then stays in memory. After k draws
        # from n workers, about n * (1 - exp(-k / n)) distinct ones have been built.
        is_known = gradients < math.inf and not getattr(method, "local_epochs", None)
        draws = gradients / getattr(method, "local_steps", 1) if is_known else 0
        built = max(active, built * -math.expm1(-draws / built))
    is_large = nbytes >= LARGE
    are_equal = replicas == 1 and has_equal_workers(experiment)
    copies = 1 if method.shares_parameters or are_equal else built  # Copies of the model
    if not (is_large and method.family == "local updates"):
        copies += active  # Pending gradients
    outer_step_copies = 2 * active if method.outer_steps else 0
    copies += outer_step_copies + _COPIES_OUTSIDE_NODES
    copies += states * (1 if method.family == "parameter server" or are_equal else active)
    copies += _public_copies(method, experiment.cluster.workers, int(active))
    vector_bytes = nbytes * replicas if torch.device(experiment.device).type == "cpu" else 0
    return copies * vector_bytes + built * NODE_BYTES + active * TRAINING_BYTES


def _public_copies(method: Method, workers: int, active: int) -> int:
    """Count the estimates that the `active` workers keep of themselves and of each neighbor."""
    if not is_one_of(method, ("ChocoSGD",)):
        return 0
    topology = cast(Any, method).topology
    return sum(1 + len(neighbors(topology, workers, rank, 0).into) for rank in range(active))


def states_per_parameter(initial: torch.Tensor, layout: Layout, factory: OptimizerFactory) -> float:
    """Return the size of an optimizer's state after one step, relative to the parameters (d,)."""
    optimizer = ParameterOptimizer(initial.clone(), layout, factory)
    with torch.random.fork_rng(devices=[]):
        optimizer.step(torch.ones_like(initial))
    values = (value for state in optimizer.inner.state.values() for value in state.values())
    return sum(value.nbytes for value in values if torch.is_tensor(value)) / initial.nbytes


@contextmanager
def explain_out_of_memory(backend: str = "serial") -> Generator[None]:
    """Replace an allocator's error with advice, for a run that needs more than its estimate."""
    try:
        yield
    except (MemoryError, RuntimeError, RunError) as error:
        if not (is_out_of_memory(error) or is_out_of_memory(error.__cause__)):
            raise
        advice = _ADVICE
        if backend != "serial":
            advice += (
                f", or pass --evaluator serial, because the {backend} backend may compute several "
                "gradients at once"
            )
        text = f"the simulation ran out of memory; {advice}"
        raise RunError(text, failure=Failure.EXCEPTION) from error
