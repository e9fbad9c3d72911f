"""The state of a local-update method that remains valid at another world size.

It consists of the round number, the outer parameters and the outer momentum. It is stored as a flat
dict of tensors with fixed shapes, which `torch.distributed.checkpoint` can load in place.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from .... import methods
from ....core.method import Method
from ....core.node import Node
from ....engine.node_state import NodeState
from ....tensors.flat_optimizer import OuterOptimizer
from ....util.callers import OWN_OPTIMIZERS, set_context_var

ROUND_KEY = "round"


def has_outer_state(method: Method) -> bool:
    """Return whether this is a synchronous local-update method without servers, like DiLoCo."""
    is_local = method.outer_steps or method.family == "local updates"
    return is_local and method.synchronous and not method.server_count


def of_node(worker: Node) -> dict[str, Tensor]:
    """Return a copy of a running worker's outer state."""
    outers = {name: (outer.parameters, _buffers(outer)) for name, outer in worker._outer.items()}
    tensors = _flatten(worker.round, worker.states.values(), outers)
    return {key: value.detach().clone() for key, value in tensors.items()}


def of_saved(worker: NodeState) -> dict[str, Tensor]:
    """Return the outer state of a worker in a snapshot."""
    outers = {
        name: (outer.vector, outer.optimizer.buffers[0] or {})
        for name, outer in worker.outer.items()
    }
    return _flatten(worker.round, worker.states, outers)


def restore(worker: Node, saved: Mapping[str, Tensor]) -> None:
    """Overwrite the outer state that a new worker has created before its first gradient."""
    outers = {name: (outer.parameters, _buffers(outer)) for name, outer in worker._outer.items()}
    for key, tensor in _flatten(worker.round, worker.states.values(), outers).items():
        if key in saved:
            tensor.copy_(saved[key])
    # An optimizer that has not stepped does not own these buffers yet; see `_buffers`.
    for name, (_, buffers) in outers.items():
        worker._outer[name]._optimizer.load_states([buffers or None])


def _flatten(
    round: int, states: Iterable[Any], outers: Mapping[str, tuple[Tensor, Mapping[str, Any]]]
) -> dict[str, Tensor]:
    """Return the state's tensors, without copying, under keys such as "NAME/momentum_buffer".

    Args:
        states: The worker's state objects, in which BMUF, SlowMo and NoLoCo keep their outer state.
        outers: The parameters and the buffers of each outer optimizer, by name.
    """
    outer_state_types = methods.bmuf.Block, methods.slowmo.Slow, methods.noloco.SlowWeights
    tables = {
        type(state).__name__: vars(state)
        for state in states
        if isinstance(state, outer_state_types)
    }
    tables |= {name: {"parameters": x, **buffers} for name, (x, buffers) in outers.items()}
    return {ROUND_KEY: torch.tensor(round)} | {
        f"{name}/{key}": value
        for name, table in tables.items()
        for key, value in table.items()
        if isinstance(value, Tensor)
    }


def _buffers(outer: OuterOptimizer) -> dict[str, Any]:
    """Return an outer optimizer's buffers, or their initial values before its first step."""
    if buffers := outer._optimizer.states()[0]:
        return buffers
    # Step a copy on zeros, since an optimizer creates its buffers only in its first step.
    with set_context_var(OWN_OPTIMIZERS):
        scratch = copy.deepcopy(outer._optimizer.inner)
    (parameter,) = scratch.param_groups[0]["params"]
    parameter.data.zero_()
    parameter.grad = torch.zeros_like(parameter)
    scratch.step()
    return before_first_step(scratch.state[parameter])


def before_first_step(state: dict[str, Any]) -> dict[str, Any]:
    """Reset the step count of optimizer state that was initialized by a step on zeros."""
    return state | {"step": state["step"] * 0} if "step" in state else state
