"""Optimizer steps that bypass PyTorch's Python wrappers, unless hooks or patches need them.

For a small model the wrappers cost more than the step. They also import PyTorch's compiler, which
takes longer than a short run.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Generator, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from ..optim.delayed import Delayed
from ..util.torch_private import has_step_hooks
from .vectors import descend

_COMPILER = "torch._dynamo"
_HOOKED = getattr(Optimizer.profile_hook_step(Optimizer.step), "__code__")  # noqa: B009
"""Of the function in which torch wraps every optimizer's step."""
_TORCH = os.path.join(os.path.dirname(torch.__file__), "")
_NOT_COMPILED = "__dynamo_disable"
"""Where torch keeps, of a function that it does not compile, the form that it calls instead."""


def gradients(loss: Tensor, parameters: Sequence[nn.Parameter]) -> Sequence[Tensor]:
    """Return the gradients, with zeros where the loss does not depend on a parameter."""
    found: Any = torch.autograd.grad(loss, parameters, allow_unused=True)
    return [torch.zeros_like(p) if g is None else g for p, g in zip(parameters, found, strict=True)]


@contextlib.contextmanager
def compiler_left_out() -> Generator[None]:
    """Optimizers constructed in the block do not import torch's compiler."""
    construct: Any = getattr(Optimizer.add_param_group, "__wrapped__", None)
    if construct is None or _COMPILER in sys.modules or hasattr(construct, _NOT_COMPILED):
        yield
        return
    setattr(construct, _NOT_COMPILED, construct)
    try:
        yield
    finally:
        vars(construct).pop(_NOT_COMPILED, None)  # Another thread may have been as far.


def is_untouched(optimizer: Optimizer) -> bool:
    """Whether its steps run nobody else's code: no hooks, and no step put in its class's place."""
    kind = type(optimizer)
    own = _is_own(kind, kind.step) and "step" not in optimizer.__dict__
    return own and not has_step_hooks(optimizer)


@lru_cache(maxsize=64)
def _is_own(kind: type[Optimizer], step: Any) -> bool:
    """Whether a class's step is what it was written with, in torch's hooks.

    What others put in its place before the first was constructed lies within these hooks.
    """
    if getattr(step, "__code__", None) is not _HOOKED:
        return False
    return not kind.__module__.startswith("torch.optim.") or _is_torchs(step)


def _is_torchs(function: Any) -> bool:
    """Whether torch has written it, and all that it is wrapped around."""
    while function is not None:
        code = getattr(function, "__code__", None)
        if code is None or not code.co_filename.startswith(_TORCH):
            return False
        function = getattr(function, "__wrapped__", None)
    return True


def bare_step(optimizer: Optimizer) -> Callable[[], object]:
    """`optimizer.step`, with the same arithmetic and its hooks.

    Left out are, where there are no hooks, the profiler's record, the choice of an implementation
    and the compiler's breaks.
    """
    for group in optimizer.param_groups:
        on_cpu = all(p.device.type == "cpu" for p in group["params"])
        if on_cpu and group.get("foreach", True) is None and group.get("fused") is None:
            group["foreach"] = False  # What torch chooses on a CPU.
    if type(optimizer) is Delayed:
        optimizer._step_wrapped = bare_step(optimizer.optimizer)
    kind = type(optimizer)
    bare, captured = unwrapped_step(optimizer), kind.step
    if bare is None:
        return optimizer.step

    def step() -> None:
        if kind.step is captured and is_untouched(optimizer):
            bare()
        else:
            optimizer.step()

    return step


def direct_sgd(
    optimizer: Optimizer, ignored_hooks: int = 0
) -> Callable[[list[Tensor | None]], bool] | None:
    """Return a function that steps SGD's only group, given a gradient for each parameter.

    The function returns False if the step needs the regular path. It leaves version counters as
    they are.
    """
    captured, beneath = SGD.step, getattr(SGD, "_init_group", None)
    is_plain = type(optimizer) is SGD and _is_own(SGD, captured) and _is_torchs(beneath)
    if not (
        is_plain and len(optimizer.param_groups) == 1 and _is_simple(optimizer.param_groups[0])
    ):
        return None

    def step(gradients: list[Tensor | None]) -> bool:
        if SGD.step is not captured or getattr(SGD, "_init_group", None) is not beneath:
            return False
        if "step" in optimizer.__dict__ or has_step_hooks(optimizer, ignored_hooks):
            return False
        group, state, velocities = optimizer.param_groups[0], optimizer.state, None
        if group["momentum"]:
            velocities = [state.get(x, {}).get("momentum_buffer") for x in group["params"]]
        return not group["maximize"] and descend(group["params"], gradients, velocities, group)

    return step


def unwrapped_step(optimizer: Optimizer) -> Callable[[], object] | None:
    """What torch wraps in hooks; None of what it does not."""
    step: Any = type(optimizer).step
    if not _is_own(type(optimizer), step):
        return None
    step = step.__wrapped__
    code = getattr(step, "__code__", None)
    breaks = code is not None and code.co_name == "_use_grad"
    if breaks and not optimizer.defaults.get("differentiable"):
        return partial(_without_grad, step.__wrapped__, optimizer)
    return partial(step, optimizer)


def _is_simple(group: Mapping[str, Any]) -> bool:
    """Whether SGD steps tensors one by one, or all at once by one call."""
    kinds = {(parameter.device, parameter.dtype) for parameter in group["params"]}
    alike = len(kinds) == 1 if group["fused"] else not group["foreach"]
    alike = alike and all(type(parameter) is nn.Parameter for parameter in group["params"])
    return alike and not group["differentiable"] and not isinstance(group["lr"], Tensor)


def _without_grad(step: Callable[[Optimizer], object], optimizer: Optimizer) -> None:
    with torch.no_grad():
        step(optimizer)
