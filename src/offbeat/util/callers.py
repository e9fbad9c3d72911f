"""Let a hook find out whether offbeat, another library or the user's script has called it.

offbeat hooks into optimizer construction and `torch.distributed`, but also uses both itself. It
wraps its own calls in `set_context_var`, so that the hooks can tell them from the script's.
Other libraries are recognized from the call stack.
"""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar

OWN_OPTIMIZERS = ContextVar("own_optimizers", default=False)
"""Whether the optimizers that are being created are a method's, as opposed to the script's."""
OWN_COLLECTIVES = ContextVar("own_collectives", default=False)
"""Whether the calls of `torch.distributed` are offbeat's, as opposed to the script's."""


@contextmanager
def set_context_var[T](variable: ContextVar[T], value: T = True) -> Generator[None]:
    """Set a context variable for the duration of the block."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


def is_called_from(module: str | tuple[str, ...], through: str = "") -> bool:
    """Return whether a module whose name starts with `module` is on the call stack.

    Args:
        through: If given, `module` must have directly called a module with this name prefix.
    """
    callee = ""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        name = str(frame.f_globals.get("__name__"))
        if name.startswith(module) and callee.startswith(through):
            return True
        callee = name
    return False


def user_call_site() -> str:
    """Return `file:line` of the innermost frame outside offbeat and installed packages."""
    for frame, line in traceback.walk_stack(inspect.currentframe()):
        module, file = str(frame.f_globals.get("__name__")), frame.f_code.co_filename
        if not (module.startswith(("offbeat.", "contextlib")) or "-packages/" in file):
            return f"{file}:{line}"
    return "an unknown line"
