"""DES-LOC: Local SGD that averages each optimizer state with its own period."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import ClassVar

import torch
from torch import Tensor

from ..collectives import exchange
from ..core.messages import message
from ..core.node import Node, stable_hash
from ..optim import Delayed
from .local_sgd import LocalSGD


@message
class StateNames:
    # The sender's optimizer states as JSON bytes, such as {"exp_avg": [0, 2]}. The numbers are
    # the positions in `node.layout` of the parameter tensors that have the state.
    text: Tensor


@dataclass
class KnownStates:
    tensors: dict[str, list[int]] = field(default_factory=dict[str, list[int]])
    """The numbers of the tensors that have each state on any worker."""


@dataclass(frozen=True, kw_only=True)
class DESLOC(LocalSGD):
    """DES-LOC: local steps, with parameters and optimizer states averaged at different periods.

        Every H local steps: x_i <- mean_j x_j
        Every H_s local steps, for optimizer state s: s_i <- mean_j s_j

    With Adam, equal periods give Local Adam. Step counters, and other states that do not have their
    parameter's shape, stay local.

    If Adam's first moment is averaged more often than its second, a worker can get a first moment
    for a parameter whose second moment is still zero, such as the embedding of a token that it has
    not seen. Its step is then about lr * exp_avg / eps. Use equal periods or a larger eps.

    Args:
        local_steps: H, the period of the parameters.
        state_steps: H_s by state name, such as {"exp_avg": 64, "exp_avg_sq": 128}. Other states
            have period H.

    Roles: worker. Messages: all-reduce, and StateNames until every tensor has optimizer state.
    Reference: Iacob et al., "DES-LOC: Desynced Low Communication Adaptive Optimizers for Training
    Foundation Models", 2025.
    Differences: any inner optimizer can be used, and clipping is optional. A worker that has
    never used a parameter contributes zeros to its states.
    """

    local_steps: int = 32
    state_steps: Mapping[str, int] | None = field(default=None, hash=False)

    messages: ClassVar[tuple[type, ...]] = (StateNames,)
    fixed_membership: ClassVar[str | None] = "all workers must agree on the optimizer's states"

    def validate(self, workers: int) -> None:
        super().validate(workers)
        for name, steps in (self.state_steps or {}).items():
            if steps < 1:
                raise ValueError(f"state_steps of {name} is {steps}; it must be at least 1")

    async def step(self, node: Node) -> None:
        await super().step(node)
        steps_done, periods = node.round + 1, self.state_steps or {}
        if all(steps_done % period != 0 for period in (self.local_steps, *periods.values())):
            return  # No period ends at this step.
        local = _local_states(node)
        known = await _agree_on_states(node, local)
        # A `Delayed` optimizer has no state until its first gradient is due.
        awaits_first_update = not known and isinstance(node.optimizer.inner, Delayed)
        unknown = sorted(periods.keys() - known.keys())
        if unknown and not awaits_first_update:
            raise ValueError(
                f"state_steps names {', '.join(unknown)}, but the optimizer's states are: "
                f"{', '.join(known) or 'none'}; change the name or the optimizer"
            )
        for name, tensors in known.items():
            if steps_done % periods.get(name, self.local_steps) == 0:
                await _average_state(node, name, tensors, local.get(name, {}))


def _local_states(node: Node) -> dict[str, dict[int, Tensor]]:
    """Return views of the elementwise optimizer states, by state name and tensor number."""
    states: dict[str, dict[int, Tensor]] = {}
    by_parameter, layout = node.optimizer.states_by_name(), node.layout
    for number, (parameter_name, shape) in enumerate(zip(layout.names, layout.shapes, strict=True)):
        for name, value in by_parameter.get(parameter_name, {}).items():
            if name != "step" and isinstance(value, Tensor) and value.shape == shape:
                states.setdefault(name, {})[number] = value
    return states


async def _agree_on_states(node: Node, local: dict[str, dict[int, Tensor]]) -> dict[str, list[int]]:
    """Return, by state name, the numbers of the tensors that have that state on any worker.

    An optimizer creates a tensor's state at its first gradient, so workers can differ. They
    exchange their lists until every tensor has state, so that their all-reduces have equal sizes.
    """
    known = node.state(KnownStates)
    with_state = {number for numbers in known.tensors.values() for number in numbers}
    if len(with_state) < len(node.layout.names):
        text = json.dumps({name: list(tensors) for name, tensors in local.items()}).encode()
        names = StateNames(torch.frombuffer(bytearray(text), dtype=torch.uint8))
        union: dict[str, set[int]] = {}
        for each in await exchange(node, names, node.workers):
            for name, numbers in json.loads(bytes(each.text.tolist())).items():
                union.setdefault(name, set()).update(numbers)
        known.tensors = {name: sorted(union[name]) for name in sorted(union)}
    return known.tensors


async def _average_state(
    node: Node, name: str, tensors: list[int], local: dict[int, Tensor]
) -> None:
    """Average one state of these tensors in place, contributing zeros where it is absent."""
    sizes = [node.layout.sizes[number] for number in tensors]
    flat = node.parameters.new_zeros(sum(sizes))
    for number, part in zip(tensors, flat.split(sizes), strict=True):
        if number in local:
            part.copy_(local[number].reshape(-1))
    mean = await node.all_reduce(flat, key=stable_hash(name))
    for number, part in zip(tensors, mean.split(sizes), strict=True):
        if number in local:
            local[number].copy_(part.view_as(local[number]))
