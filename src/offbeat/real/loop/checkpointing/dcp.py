"""Support for `torch.distributed.checkpoint.state_dict` (DCP).

DCP calls the ordinary `state_dict()`, but has requirements that would be wasteful otherwise:

- It loads in place, so every parameter needs state even before the first step.
- It writes each tensor from an arbitrary rank, so all ranks must return the same state. Mixing one
  rank's first moment with another's second moment would produce arbitrarily large Adam steps.
- It keeps only `state` and `param_groups`, so the method's state goes into a parameter's `state`.
"""

from __future__ import annotations

from typing import Any

import torch

from ....util.callers import is_called_from
from ..step.nodes import LoopNode
from .outer_state import before_first_step


def is_called_by_dcp() -> bool:
    """Return whether DCP is on the call stack. It passes nothing that would identify it."""
    return is_called_from("torch.distributed.checkpoint.state_dict")


def initial_states(worker: LoopNode) -> dict[str, dict[str, Any]]:
    """Return the inner optimizer's initial state for each parameter, by name."""
    zeros = torch.zeros_like(worker.parameters)
    scratch = worker.copy_optimizer(zeros.clone())
    scratch.step(zeros)  # An optimizer creates its state only in its first step.
    states = scratch.states_by_name()
    return {name: before_first_step(states.get(name, {})) for name in worker.layout.names}
