"""One shared copy of replicated parameters for workers on the same machine.

A method such as all-reduce SGD keeps the parameters identical on all workers, so one copy is
enough. Each worker updates one shard and holds the optimizer state of that shard only. External
readers of a worker's state, such as checkpoints, get the full optimizer state.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from ....collectives import BACKENDS, algorithm_for, is_unchunked
from ....collectives.shared import SHARED
from ....encoding import encode
from ....engine.node_state import NodeState, OptimizerState, read_state
from ....tensors.flat_optimizer import can_step_in_slices
from ....tensors.parameters import COPIED, trained_parameters
from ....training.experiment_setup import ExperimentSetup


def may_share(setup: ExperimentSetup) -> bool:
    """Return whether the workers of a single-machine run can share one copy of the parameters.

    Small models are not shared: they are sent whole, and a full step is as fast as waiting for
    shards.
    """
    experiment = setup.experiment
    workers, initial = experiment.cluster.workers, setup.initial
    return (
        experiment.method.replicated
        and not experiment.method.survives_loss
        and not experiment.clips_mean  # A worker would see only its part of the mean.
        and workers > 1
        and initial.is_cpu
        and experiment.cluster.all_reduce not in BACKENDS
        and algorithm_for(experiment.cluster.all_reduce, on_one_machine=True) is SHARED
        # The model is too large to send whole, and too large to copy cheaply.
        and not is_unchunked(workers, initial.nbytes)
        and initial.nbytes > COPIED
        and can_step_in_slices(_new_optimizer(setup), experiment.threads)
    )


def with_full_optimizer_states(
    states: Mapping[int, bytes], setup: ExperimentSetup
) -> dict[int, bytes]:
    """Return the captured worker states, each with the optimizer state of all shards.

    Raises:
        EncodingError, CaptureError: If a state cannot be read.
    """
    workers = [read_state(states[rank]) for rank in sorted(states)]
    optimizers = [state.optimizer for state in workers if state.optimizer is not None]
    if len(optimizers) < len(workers):
        return dict(states)  # No step has been taken yet.
    groups = _new_optimizer(setup).param_groups
    shapes = [parameter.shape for group in groups for parameter in group["params"]]
    merged = tuple(
        _merge_shards([optimizer.buffers[index] for optimizer in optimizers], shape)
        for index, shape in enumerate(shapes)
    )
    return {state.rank: encode(_with_buffers(state, merged)) for state in workers}


def _new_optimizer(setup: ExperimentSetup) -> torch.optim.Optimizer:
    return setup.make_optimizer(trained_parameters(setup.module))


def _merge_shards(
    parts: Sequence[dict[str, Any] | None], shape: torch.Size
) -> dict[str, Any] | None:
    """Merge the workers' shards, given in order, into the optimizer state of one parameter."""
    present = [part for part in parts if part is not None]  # Other workers hold no state for it.
    if len(present) < 2:
        return present[0] if present else None
    return {name: _merge_values([part[name] for part in present], shape) for name in present[0]}


def _merge_values(parts: Sequence[Any], shape: torch.Size) -> Any:
    """Concatenate tensor shards, or return a value common to all, such as the step count."""
    if not isinstance(parts[0], Tensor) or parts[0].dim() == 0:
        return parts[0]
    return torch.cat([part.reshape(-1) for part in parts]).view(shape)


def _with_buffers(state: NodeState, buffers: tuple[Any, ...]) -> NodeState:
    assert isinstance(state.optimizer, OptimizerState)
    return replace(state, optimizer=replace(state.optimizer, buffers=buffers))
