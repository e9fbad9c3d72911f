"""Let a hook on `torch.autograd.backward` see each of the script's backward passes exactly once."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from ...util.callers import set_context_var
from ...util.torch_private import current_autograd_node


def outermost(hook: Callable[..., None]) -> Callable[..., None]:
    """Return a hook for `wrap` that skips `hook` in nested calls.

    Reentrant checkpointing nests passes, which a device runs in another thread. Under a function
    mode, such as that of `torch.set_default_device`, `backward` also calls itself.
    """
    is_running = ContextVar("is_running", default=False)

    def call(original: Any, /, *args: Any, **kwargs: Any) -> None:
        if is_running.get() or current_autograd_node() is not None:
            original(*args, **kwargs)
            return
        with set_context_var(is_running):
            hook(original, *args, **kwargs)

    return call
