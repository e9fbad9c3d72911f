"""Declare that one optimizer from a factory can stand in for those of all workers."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any

from ..util.arguments import quoted
from ..util.labels import optimizer_class


def shareable[**P, R](factory: Callable[P, R]) -> Callable[P, R]:
    """Declare that simulated all-reduce workers may share one optimizer from this factory.

    Every call must return an equal optimizer, to which you keep no reference. The workers of
    `AllReduceSGD` then share one model and one optimizer step, as they do with an optimizer class.
    That saves memory and time, and the results are bitwise identical.

    The optimizer must be from `torch.optim` or `offbeat.optim`, without a hook or a replaced
    `step`. A simulation that would share any other raises ValueError.

    Example:
        import offbeat, torch

        @offbeat.optim.shareable
        def adamw(named_parameters, lr=0.01):
            return torch.optim.AdamW(offbeat.optim.without_decay(named_parameters), lr=lr)

        method, budget = offbeat.methods.AllReduceSGD(), offbeat.Budget(samples=3000)
        print(offbeat.simulate(method, optimizer=adamw, budget=budget))

    Args:
        factory: a function that returns an optimizer or a list of them, or a `partial` of one.

    Raises:
        ValueError: if `factory` is neither.
    """
    if isinstance(factory, functools.partial):  # Tuning changes the keywords of a partial.
        return functools.partial(shareable(factory.func), *factory.args, **factory.keywords)
    if not inspect.isfunction(factory):
        raise ValueError(
            f"shareable got {quoted(factory)}; pass a function that creates the optimizer. "
            "A class from torch.optim or offbeat.optim is shared without it"
        )

    @functools.wraps(factory)
    def declared(*args: P.args, **kwargs: P.kwargs) -> R:
        return factory(*args, **kwargs)

    vars(declared)["_is_shareable"] = True
    return declared


def is_shareable(factory: Callable[..., Any]) -> bool:
    """Return whether a factory, which may be in a `partial`, was declared `shareable`."""
    return getattr(optimizer_class(factory), "_is_shareable", False)
