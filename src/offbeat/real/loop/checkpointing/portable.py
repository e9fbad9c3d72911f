"""The part of a checkpoint that one rank can write and any number of ranks can load.

Unless an exact resume is possible, rank 0 reads its state dict into a `Portable` and broadcasts it,
and all ranks restart the method from there. The functions at the end build state dicts in the
layout of `torch.optim`.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

from torch import Tensor, nn
from torch.optim import Optimizer

from .... import methods
from ....core.method import Method
from ....core.node import Node
from ....engine.node_state import NodeState
from ..model.dtensors import local
from ..model.trained_parameters import EMBEDDED_STATE_KEY, hyperparameters, plain_settings
from ..protocol.rounds import match_wrapper_prefix
from ..step.own_optimizer import OwnOptimizer
from . import outer_state
from .continuation import checksum_of_values
from .optimizer_state import OptimizerStates, load_states

NamedParameters = Sequence[tuple[str, nn.Parameter]]
METHOD_STATE_PREFIX = "offbeat"
"""The prefix of the key under which method state is stored in a parameter's optimizer state."""
CUSTOM_STATE_KEY = "custom"
"""The key of the wrapped optimizer's state dict, if that has a format of its own."""
STANDARD_KEYS = ("state", "param_groups")
_PARAMETER_SHAPED_KEYS = ("exp_avg", "exp_avg_sq", "momentum_buffer", "square_avg", "sum")


@dataclass
class Portable:
    """Training state that does not depend on the world size. Tensors are this rank's shards."""

    states: dict[str, dict[str, Any]] = field(default_factory=dict[str, dict[str, Any]])
    """Inner optimizer state, by parameter name."""
    groups: dict[int, dict[str, Any]] = field(default_factory=dict[int, dict[str, Any]])
    """Hyperparameters, by parameter group."""
    parameters: dict[str, Tensor] = field(default_factory=dict[str, Tensor])
    outer: dict[str, Tensor] = field(default_factory=dict[str, Tensor])
    """The state of a local-update method; see `outer_state`."""
    custom: dict[str, Any] = field(default_factory=dict[str, Any])
    """The state dict of an optimizer with its own format. It replaces `states` and `groups`."""

    def read_standard(
        self, saved: Mapping[str, Any], optimizer: Optimizer, named: NamedParameters
    ) -> None:
        """Read `state` and `param_groups`, matching parameters by position as torch does."""
        names = {parameter: name for name, parameter in named}
        pairs = zip(optimizer.param_groups, saved["param_groups"], strict=True)
        # PyTorch casts loaded state to the parameter's dtype. An override may keep more precision.
        casts = type(optimizer).load_state_dict is Optimizer.load_state_dict
        for position, (group, saved_group) in enumerate(pairs):
            self.groups[position] = hyperparameters(saved_group)
            for parameter, key in zip(group["params"], saved_group.get("params", ()), strict=False):
                if parameter not in names:
                    continue
                state: dict[str, Any] = {}
                for entry, value in saved["state"].get(key, {}).items():
                    if str(entry).startswith(METHOD_STATE_PREFIX):
                        self.outer = dict(value)
                    elif isinstance(value, Tensor) and value.dim():
                        if entry in _PARAMETER_SHAPED_KEYS:
                            _require_shape(f"{entry} of {names[parameter]}", parameter, value)
                        dtype = parameter.dtype if casts and value.is_floating_point() else None
                        state[entry] = local(value).to(dtype=dtype, copy=True)
                    else:
                        state[entry] = value.cpu().clone() if isinstance(value, Tensor) else value
                if state:
                    self.states[names[parameter]] = state

    def read_worker(self, saved: NodeState, method: Method) -> None:
        """Read the parameters and outer state of a worker in an exact snapshot."""
        self.parameters = dict(saved.parameters)
        if any(isinstance(state, methods.sgp.PushSum) for state in saved.states):
            # These parameters are scaled by the push-sum weight, which `method.model` divides out.
            flat = method.model([saved.snapshot(is_server=False)])
            pieces = flat.split([tensor.numel() for tensor in saved.parameters.values()])
            for (name, tensor), piece in zip(saved.parameters.items(), pieces, strict=True):
                self.parameters[name] = piece.view(tensor.shape)
        if outer_state.has_outer_state(method):
            self.outer = outer_state.of_saved(saved)

    def read_optimizers(self, saved: Sequence[NodeState], scratch: Sequence[Node]) -> None:
        """Read the inner optimizers of an exact snapshot by loading them into unused nodes."""
        for node, state in zip(scratch, saved, strict=True):
            if state.optimizer is not None:
                state.optimizer.restore(node.optimizer)
        if isinstance(worker_optimizer := scratch[0]._optimizer, OwnOptimizer):
            self.custom = worker_optimizer.restored_custom_state() or {}
        collected = OptimizerStates.of(scratch)
        self.states = collected.states
        for position, counters in collected.groups.items():
            self.groups[position] |= counters

    def fit(self, named: NamedParameters, outer: Mapping[str, Tensor]) -> None:
        """Rename the parameters to match the model, which may have gained or lost a wrapper.

        Raises:
            ValueError: If this state does not match the model and the method's current outer state.
        """
        current = {name: local(parameter) for name, parameter in named}
        self.parameters = match_wrapper_prefix(self.parameters, current)
        for name in current | self.parameters:
            _require_shape(f"parameter {name}", current.get(name), self.parameters.get(name))
        for key, value in self.outer.items():
            _require_shape(f"method state {key}", outer.get(key), value)


def _require_shape(what: str, current: Tensor | None, saved: Tensor | None) -> None:
    here, there = ("none" if x is None else tuple(x.shape) for x in (current, saved))
    if here != there:
        raise ValueError(
            f"{what} has shape {here} here and {there} in the state dict; load it with the model "
            "and method that saved it"
        )


def optimizer_stand_in(
    optimizer: Optimizer, named: NamedParameters, states: OptimizerStates
) -> Optimizer:
    """Return an object with only `state` and `param_groups`, as if `optimizer` held `states`."""
    groups = [dict(group) for group in optimizer.param_groups]
    stand_in = cast(Optimizer, SimpleNamespace(state={}, param_groups=groups))
    load_states(stand_in, named, states)
    return stand_in


def with_optimizer_state(
    saved: dict[str, Any], standard: dict[str, Any], custom: dict[str, Any] | None
) -> dict[str, Any]:
    """Return offbeat's entries `saved`, plus those that the user's optimizer can load by itself.

    Args:
        standard: The result of `standard_state_dict`.
        custom: The optimizer's state dict, if it has a format of its own. Its entries take the
            place of `standard`'s, and the whole is stored again under `CUSTOM_STATE_KEY`.
    """
    if (custom := copy.deepcopy(custom)) is None:
        return saved | standard
    standard |= {key: custom[key] for key in STANDARD_KEYS if key in custom}
    return custom | saved | standard | {CUSTOM_STATE_KEY: custom}


def embed_method_state(
    saved: dict[str, Any], method_state: dict[str, Any], named: NamedParameters
) -> dict[str, Any]:
    """Add `method_state` to the first group of `saved`, as a plain optimizer drops other keys."""
    embedded = {key: value for key, value in method_state.items() if key not in STANDARD_KEYS}
    embedded["checksum"] = checksum_of_values(named)
    first, *others = saved["param_groups"]
    return saved | {"param_groups": [first | {EMBEDDED_STATE_KEY: embedded}, *others]}


def standard_state_dict(optimizer: Optimizer) -> dict[str, Any]:
    """Return `state` and `param_groups` in the layout of `torch.optim`."""
    order = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    index = {parameter: number for number, parameter in enumerate(order)}
    return {
        "state": {
            index[parameter]: state
            for parameter, state in optimizer.state.items()
            if parameter in index
        },
        "param_groups": [
            {key: copy.copy(value) for key, value in group.items() if isinstance(value, list)}
            | plain_settings(group)
            | {"params": [index[parameter] for parameter in group["params"]]}
            for group in optimizer.param_groups
        ],
    }
