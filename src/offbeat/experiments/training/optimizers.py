"""Create a node's optimizer from the experiment's factory."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from typing import Any

from torch import nn
from torch.optim import Optimizer

from ...optim.combined import Combined
from ...optim.delayed import Delayed, NormalDelay
from ...tensors.flat_optimizer import UNUSABLE
from ...tensors.parameters import Layout
from ...util.callers import OWN_OPTIMIZERS, marked
from ..experiment import Experiment


def takes_names(factory: Callable[..., Any]) -> bool:
    return next(iter(inspect.signature(factory).parameters), None) == "named_parameters"


@marked(OWN_OPTIMIZERS)
def make_optimizer(
    experiment: Experiment,
    layout: Layout,
    named: Iterable[tuple[str, nn.Parameter]],
    by_name: bool | None = None,
) -> Optimizer:
    """Return the optimizer for `named`: all parameters of `layout`, or a server's shard.

    Pass `by_name=takes_names(experiment.optimizer)` to avoid inspecting the factory for each node.
    """
    factory, own = experiment.optimizer, dict(named)
    if not (takes_names(factory) if by_name is None else by_name):
        optimizer = _as_one(factory(list(own.values())))
    else:
        # The factory always sees the whole model, so none of its selections is empty on a shard.
        zero = next(iter(own.values())).new_zeros(())
        whole = [
            (name, own[name] if name in own else nn.Parameter(zero.expand(shape)))
            for name, shape in zip(layout.names, layout.shapes, strict=True)
        ]
        optimizer = _as_one(factory(whole))
        _remove(optimizer, {parameter for name, parameter in whole if name not in own})
    if not {p for group in optimizer.param_groups for p in group["params"]} <= {*own.values()}:
        raise ValueError("the optimizer factory must use the parameters that are passed to it")
    if experiment.delay_std:
        delay = NormalDelay(mean=experiment.delay, std=experiment.delay_std)
        return Delayed(optimizer, delay, seed=experiment.seed)
    return Delayed(optimizer, experiment.delay) if experiment.delay else optimizer


def _as_one(made: Any) -> Optimizer:
    optimizer = Combined(made) if isinstance(made, list | tuple) else made
    if not isinstance(optimizer, Optimizer):
        raise ValueError(
            "the optimizer factory must return an optimizer or a list of optimizers, "
            f"got {type(made).__name__}"
        )
    for part in optimizer.optimizers if isinstance(optimizer, Combined) else [optimizer]:
        if (name := type(part).__name__) in UNUSABLE:
            raise ValueError(f"optimizer {name} cannot be used: {UNUSABLE[name]}")
    return optimizer


def _remove(optimizer: Optimizer, placeholders: set[nn.Parameter]) -> None:
    for parameter in placeholders:
        optimizer.state.pop(parameter, None)
    for group in optimizer.param_groups:
        kept = [k for k, parameter in enumerate(group["params"]) if parameter not in placeholders]
        for key in group.keys() & {"params", "param_names"}:
            group[key] = [group[key][k] for k in kept]
