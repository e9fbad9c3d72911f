"""Disable `DistributedDataParallel` wrappers, which would average gradients under any method.

A script may keep its wrapper under `distribute`. Until the block ends, four of the wrapper's
methods are replaced by the functions of the same names at the end of this file, and DDP's reducer
is never activated.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import weakref
from collections.abc import Callable, Collection
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from ....util import torch_private as private
from ....util.patches import replace, wrap
from ....util.private_names import require
from .buffers import SharedBuffers

_DISABLED_BY = weakref.WeakKeyDictionary[DistributedDataParallel, list["DisabledWrappers"]]()
"""The `DisabledWrappers` that have disabled each wrapper, one for each open block."""


class DisabledWrappers:
    """Turns existing and future wrappers of `parameters` into pass-throughs until `restore`.

    Args:
        on_found: Called for each wrapper, with the size of its process group and whether it is
            being constructed.
        on_forward: Called in each forward pass with whether DDP would average its gradients.
        join: Replaces `DistributedDataParallel.join`.
    """

    def __init__(
        self,
        parameters: Collection[Tensor],
        *,
        on_found: Callable[[int, bool], None],
        on_forward: Callable[[bool], None],
        join: Callable[[], contextlib.AbstractContextManager[None]],
    ) -> None:
        self._parameters = set(parameters)
        self._on_found, self.on_forward, self.join = on_found, on_forward, join
        self.broadcast_buffers = SharedBuffers(self._find_buffers)
        self._patches = contextlib.ExitStack()
        for wrapper in _existing_wrappers():
            self._disable(wrapper, "module", getattr(wrapper, "module", None), is_new=False)
        # This hook sees a future wrapper when its constructor assigns `self.module`.
        self._hook = register_module_module_registration_hook(self._disable)

    def _find_buffers(self) -> list[Tensor]:
        """Return the buffers that the wrappers would broadcast before each forward pass."""
        return [
            buffer
            for wrapper, disablers in list(_DISABLED_BY.items())
            if self in disablers and _broadcasts_buffers(wrapper)
            for name, buffer in wrapper.module.named_buffers()
            if name not in wrapper.parameters_to_ignore
            and buffer.layout == torch.strided
            and buffer.device == wrapper.device
        ]

    def restore(self) -> None:
        self._hook.remove()
        self._patches.close()
        self.broadcast_buffers = SharedBuffers()  # Breaks a reference cycle.
        for wrapper, disablers in list(_DISABLED_BY.items()):
            disablers[:] = [disabler for disabler in disablers if disabler is not self]
            if not disablers:
                del _DISABLED_BY[wrapper]
                if getattr(wrapper, private.PYTHON_REDUCER.name, False):
                    private.REGISTER_REDUCER_HOOKS.of(wrapper)()

    def _disable(
        self, wrapper: nn.Module, name: str, module: nn.Module | None, *, is_new: bool = True
    ) -> None:
        """Disable `wrapper` if it is DDP and its submodule `name` has some of the parameters."""
        if not isinstance(wrapper, DistributedDataParallel) or name != "module" or module is None:
            return
        if not self._parameters.isdisjoint(module.parameters()):
            require(*private.DDP_INTERNALS)
            _DISABLED_BY.setdefault(wrapper, []).append(self)
            self._patch(wrapper)
            _deactivate_reducers(wrapper)
            assert wrapper.process_group is not None
            self._on_found(wrapper.process_group.size(), is_new)

    def _patch(self, wrapper: DistributedDataParallel) -> None:
        enter = self._patches.enter_context
        reason = "Keep DDP from averaging gradients, since the method communicates instead"
        for function in (_pre_forward, _post_forward, join, _register_accum_grad_hook):
            # Keep DDP's names: pickle stores a bound method by name, and so restores the original.
            enter(replace(wrapper, function.__name__, function.__get__(wrapper), reason))
        reason = "Lightning and Accelerate call DDP's reducer outside the wrapper's forward pass"
        for entry in private.REDUCER_ENTRIES:
            enter(wrap(dist.Reducer, entry.name, _on_activation, reason, private.disable_dynamo))
        if hasattr(wrapper, "finalize_backward"):  # Since PyTorch 2.16.
            reason = "A disabled DDP wrapper has no all-reduce to wait for"
            enter(wrap(DistributedDataParallel, "finalize_backward", _finalize_backward, reason))
            flag = "should_finalize_after_backward"
            original = getattr(DistributedDataParallel, flag)
            patched = property(functools.partial(_should_finalize_after_backward, original))
            enter(replace(DistributedDataParallel, flag, patched, reason))


def _deactivate_reducers(wrapper: Any) -> None:
    """Keep the wrapper's reducers from averaging in later backward passes."""
    if hasattr(wrapper, "reducer"):  # It stays active after a forward pass without backward.
        private.RESET_STATE.of(wrapper.reducer)()
    while hooks := getattr(wrapper, private.REDUCER_HOOKS.name, None):
        hooks.pop().remove()


def _on_activation(original: Any, reducer: Any, /, *args: Any) -> None:
    """Stand in for a call that activates a reducer. If it is disabled, only report the call."""
    owners = (each for each in _DISABLED_BY if vars(each).get("reducer") is reducer)
    disablers = [disabler for wrapper in owners for disabler in _DISABLED_BY[wrapper]]
    for disabler in disablers:
        disabler.on_forward(True)
    if not disablers:
        original(reducer, *args)


def _finalize_backward(original: Any, wrapper: DistributedDataParallel, /) -> None:
    """Do nothing if the wrapper is disabled, since any averaging ends with the backward pass."""
    if wrapper not in _DISABLED_BY:
        original(wrapper)
    elif private.current_autograd_node() is not None:
        raise RuntimeError(
            "finalize_backward() was called from a backward hook, but inside distribute() the "
            "gradients are not final until backward() returns; call it after backward()"
        )


def _should_finalize_after_backward(original: property, wrapper: Any) -> bool:
    if wrapper in _DISABLED_BY:
        return wrapper.require_manual_backward_finalization
    return original.__get__(wrapper)


def _broadcasts_buffers(wrapper: Any) -> bool:
    name = (
        "forward_sync_buffers" if hasattr(wrapper, "forward_sync_buffers") else "broadcast_buffers"
    )
    return bool(getattr(wrapper, private.MODULES_BUFFERS.name, ()) and getattr(wrapper, name))


def _existing_wrappers() -> list[DistributedDataParallel]:
    """Search the heap, because a module has no reference to its wrapper."""
    if not (dist.is_available() and dist.is_initialized()):
        return []
    was_frozen = gc.get_freeze_count() > 0
    gc.unfreeze()  # `get_referrers` does not search frozen objects.
    kinds = [DistributedDataParallel]
    for kind in kinds:  # The list grows to include all subclasses.
        kinds += kind.__subclasses__()
    wrappers = [item for item in gc.get_referrers(*kinds) if type(item) in kinds]
    if was_frozen:
        gc.freeze()
    return wrappers


def _pre_forward(self: Any, *inputs: Any, **kwargs: Any) -> tuple[Any, Any]:
    """Adopt rank 0's buffers, report the state of `no_sync`, and move the inputs as DDP does."""
    for disabler in _DISABLED_BY.get(self, ()):
        if disabler.broadcast_buffers.pending is not None:
            disabler.broadcast_buffers.adopt()
        if torch.is_grad_enabled():
            disabler.on_forward(self.require_backward_grad_sync)
    if not self.device_ids:
        return inputs, kwargs
    device = torch.device(self.device_type, self.device_ids[0])
    moved_inputs, moved_kwargs = private.to_kwargs(inputs, kwargs, device, False)
    return moved_inputs[0], moved_kwargs[0]


def _post_forward(self: Any, output: Any) -> Any:
    return output


def join(
    self: Any,
    divide_by_initial_world_size: bool = True,
    enable: bool = True,
    throw_on_early_termination: bool = False,
) -> contextlib.AbstractContextManager[None]:
    if throw_on_early_termination or not divide_by_initial_world_size:
        raise ValueError(
            "join() inside distribute() supports only divide_by_initial_world_size=True and "
            "throw_on_early_termination=False; use these defaults"
        )
    return _DISABLED_BY[self][-1].join() if enable else contextlib.nullcontext()


def _register_accum_grad_hook(self: Any) -> None:
    """Do nothing. `restore` registers the hooks of DDP's Python reducer."""
