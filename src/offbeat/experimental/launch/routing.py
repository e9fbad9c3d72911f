"""Redirect the calls that a script makes on its optimizer, without replacing the object.

The script, its schedulers and its framework all hold references to the optimizer. So `route`
changes the object's class to a subclass whose methods call the session. `distribute` still needs
the real `step`, and gets it from `unrouted_twin`: a twin of the original class with the same
`__dict__`.
"""

from __future__ import annotations

import copyreg
import functools
from collections.abc import Callable
from types import MethodType
from typing import Any

import torch
from torch.optim import Optimizer

from ...util.patches import replace

Router = Callable[..., Any]
"""`router(optimizer, name, *args, **kwargs)` handles a call of the method `name`."""
ROUTED_METHODS = ("step", "zero_grad", "state_dict", "load_state_dict", "add_param_group")


def route(optimizer: Optimizer, router: Router) -> None:
    """Send the `ROUTED_METHODS` of this optimizer to `router`. Its type becomes a subclass."""
    reason = "Send the calls of the script's optimizer to the method"
    replace(optimizer, "__class__", _routed_class(unrouted_class(optimizer), router), reason)


def is_routed(optimizer: Optimizer) -> bool:
    return unrouted_class(optimizer) is not type(optimizer)


def unrouted_class(optimizer: Optimizer) -> Any:
    return getattr(optimizer, "_unrouted_class", type(optimizer))


def unrouted_twin(optimizer: Optimizer) -> Optimizer:
    """Return an instance of the optimizer's original class that shares all of its attributes."""
    twin = object.__new__(unrouted_class(optimizer))
    twin.__dict__ = vars(optimizer)
    return twin


class _RoutedMethod:
    """A descriptor for a method that calls the router.

    Schedulers and Accelerate assign wrappers to `optimizer.step`. The descriptor stores those under
    another key, because the unrouted twin shares the `__dict__` and must not call them.
    """

    def __init__(self, name: str, original: Callable[..., Any], router: Router) -> None:
        @functools.wraps(original)
        def method(optimizer: Optimizer, /, *args: Any, **kwargs: Any) -> Any:
            return router(optimizer, name, *args, **kwargs)

        self._key, self._method = f"_routed_{name}", method

    def __get__(self, optimizer: Optimizer | None, owner: type | None = None) -> Any:
        if optimizer is None:
            return self._method
        return vars(optimizer).get(self._key) or MethodType(self._method, optimizer)

    def __set__(self, optimizer: Optimizer, value: Callable[..., Any]) -> None:
        vars(optimizer)[self._key] = value

    def __delete__(self, optimizer: Optimizer) -> None:
        vars(optimizer).pop(self._key, None)


@functools.cache
def _routed_class(base: Any, router: Router) -> Any:
    """Return a subclass of `base`, with the same name, whose `ROUTED_METHODS` call `router`."""

    def reduce(optimizer: Any, protocol: int) -> Any:
        """Pickle as the original class, which loads without offbeat."""
        reconstruct = vars(copyreg)["_reconstructor"]
        return reconstruct, (base, object, None), optimizer.__getstate__()

    router = torch.compiler.disable(router)
    methods = {name: _RoutedMethod(name, getattr(base, name), router) for name in ROUTED_METHODS}
    attributes = {"__module__": base.__module__, "__reduce_ex__": reduce, "_unrouted_class": base}
    return type(base)(base.__name__, (base,), methods | attributes)
