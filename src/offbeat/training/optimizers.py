"""Create a node's optimizer from the experiment's factory."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ..experiments.experiment import Experiment
from ..optim.combined import Combined
from ..optim.delayed import Delayed, NormalDelay
from ..python_state.optimizers import OptimizerAttributes, users_optimizers
from ..schedule import SCHEDULER_ADVICE
from ..tensors.flat_optimizer import ATTRIBUTES_KEY, UNUSABLE_OPTIMIZERS
from ..tensors.parameters import Layout
from ..util.callers import OWN_OPTIMIZERS, set_context_var
from ..util.signatures import signature_of

Attributes = Mapping[str, Mapping[str, Any]]
"""By parameter name, the Python attributes that the model has set on it, such as `no_decay`."""


def takes_names(factory: Callable[..., Any]) -> bool:
    """Return whether a factory takes (name, parameter) pairs instead of plain parameters."""
    return next(iter(signature_of(factory).parameters), None) == "named_parameters"


# The variable keeps `launch` from treating the result as the script's optimizer.
@set_context_var(OWN_OPTIMIZERS)
def make_optimizer(
    experiment: Experiment,
    layout: Layout,
    named: Iterable[tuple[str, nn.Parameter]],
    by_name: bool | None = None,
    attributes: Attributes | None = None,
) -> Optimizer:
    """Return the optimizer for `named`: all parameters of `layout`, or a server's shard.

    Pass `by_name=takes_names(experiment.optimizer)` to avoid inspecting the factory for each node.
    """
    factory, parameters = experiment.optimizer, dict(named)
    if not (takes_names(factory) if by_name is None else by_name):
        _set_attributes(parameters, attributes or {})
        optimizer = _as_one_optimizer(factory(list(parameters.values())))
    else:
        # Pass the factory the whole model, so that none of its parameter groups is empty on a
        # shard. Parameters of other shards are placeholders, which are removed afterwards.
        zero = next(iter(parameters.values())).new_zeros(())
        whole = [
            (name, parameters[name] if name in parameters else nn.Parameter(zero.expand(shape)))
            for name, shape in zip(layout.names, layout.shapes, strict=True)
        ]
        _set_attributes(dict(whole), attributes or {})
        optimizer = _as_one_optimizer(factory(whole))
        placeholders = {parameter for name, parameter in whole if name not in parameters}
        _remove_placeholders(optimizer, placeholders)
    optimized = {p for group in optimizer.param_groups for p in group["params"]}
    if not optimized <= {*parameters.values()}:
        raise ValueError("the optimizer factory must use the parameters that are passed to it")
    if experiment.delay_std:
        delay = NormalDelay(mean=experiment.delay, std=experiment.delay_std)
        optimizer = Delayed(optimizer, delay, seed=experiment.seed)
    elif experiment.delay:
        optimizer = Delayed(optimizer, experiment.delay)
    if users := users_optimizers(optimizer):
        vars(optimizer)[ATTRIBUTES_KEY] = OptimizerAttributes(users)
    return optimizer


def _set_attributes(parameters: Mapping[str, Tensor], attributes: Attributes) -> None:
    """Set the model's attributes. Tensors are copied, because an optimizer may update them."""
    for name, parameter in parameters.items():
        for key, value in attributes.get(name, {}).items():
            vars(parameter)[key] = value.detach().clone() if isinstance(value, Tensor) else value


def _as_one_optimizer(result: Any) -> Optimizer:
    if isinstance(result, list | tuple) and any(isinstance(item, LRScheduler) for item in result):
        raise ValueError(f"the optimizer factory returned a scheduler; {SCHEDULER_ADVICE}")
    optimizer = Combined(result) if isinstance(result, list | tuple) else result
    if not isinstance(optimizer, Optimizer):
        raise ValueError(
            "the optimizer factory must return an optimizer or a list of optimizers, "
            f"got {type(result).__name__}"
        )
    for part in optimizer.optimizers if isinstance(optimizer, Combined) else [optimizer]:
        if (name := type(part).__name__) in UNUSABLE_OPTIMIZERS:
            raise ValueError(f"optimizer {name} cannot be used: {UNUSABLE_OPTIMIZERS[name]}")
    return optimizer


def _remove_placeholders(optimizer: Optimizer, placeholders: set[nn.Parameter]) -> None:
    for parameter in placeholders:
        optimizer.state.pop(parameter, None)
    for group in optimizer.param_groups:
        kept = [k for k, parameter in enumerate(group["params"]) if parameter not in placeholders]
        for key in group.keys() & {"params", "param_names"}:
            group[key] = [group[key][k] for k in kept]
