"""The one mechanism by which offbeat replaces attributes of PyTorch, Python and other libraries.

`replace` sets an attribute and `wrap` intercepts a function. Both return a `Patch` that undoes it.
`patches.md` in this folder lists every patch, and a test compares that list with the source.
"""

from __future__ import annotations

import functools
import inspect
import os
import threading
import weakref
from collections.abc import Callable
from typing import Any, Self

_MISSING: Any = object()
_LOCK = threading.RLock()
_ACTIVE = weakref.WeakKeyDictionary["Patch", None]()
"""The active patches, in the order in which they were applied."""
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_LOCK.acquire, after_in_parent=_LOCK.release, after_in_child=_LOCK.release
    )


class Patch:
    """A replaced attribute. It stays until each user has called `remove` or left a `with` block.

    Patches of one attribute may nest, and may end in any order.
    """

    def __init__(self, owner: object, name: str, reason: str, hook: Any = None) -> None:
        self.owner, self.name, self.reason = owner, name, reason
        # A patch from `wrap` has a hook, and counts the calls of `wrap` that share it.
        self._hook, self._users = hook, 1
        # `_previous` is the stored value to restore, and `_value` is our replacement. `_original`
        # is the function that a wrapper calls, which may be inherited.
        self._previous, self._value = _stored_value(owner, name), _MISSING
        self._original: Any = getattr(owner, name) if hook else None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.remove()

    def remove(self) -> None:
        """Restore the attribute if this is the last user.

        If another library has replaced it since, that replacement stays. It may still call our
        wrapper, which from now on only calls the original.
        """
        with _LOCK:
            self._users -= 1
            if self._users:
                return
            layers = _patches_of(self.owner, self.name)
            later = layers[layers.index(self) + 1 :]
            del _ACTIVE[self]
            self._hook = None
            covering = next((patch for patch in later if patch._previous is self._value), None)
            if covering:
                # A later patch covers this one. Unlink this one, as from a linked list.
                covering._previous, covering._original = self._previous, self._original
            elif _stored_value(self.owner, self.name) is not self._value:
                return  # Another library has replaced the attribute.
            elif self._previous is _MISSING:
                delattr(self.owner, self.name)
            else:
                setattr(self.owner, self.name, self._previous)

    def _apply(self, value: object) -> Self:
        setattr(self.owner, self.name, value)
        self._value = value
        _ACTIVE[self] = None
        return self


def replace(owner: object, name: str, value: object, reason: str) -> Patch:
    """Set an attribute until the returned patch is removed.

    To keep the value for good, discard the patch, which would otherwise keep `owner` alive.
    """
    with _LOCK:
        return Patch(owner, name, reason)._apply(value)


def wrap(
    owner: object,
    name: str,
    hook: Callable[..., Any],
    reason: str,
    decorator: Callable[[Any], Any] = lambda wrapper: wrapper,
) -> Patch:
    """Make a function call `hook(original, *args, **kwargs)`. Users of one hook share its patch.

    Args:
        decorator: Applied to the wrapper, for example to hide it from the compiler.
    """
    with _LOCK:
        for existing in _patches_of(owner, name):
            if existing._hook == hook:
                existing._users += 1
                return existing
        patch = Patch(owner, name, reason, hook)

        @functools.wraps(patch._original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if patch._hook is None:
                return patch._original(*args, **kwargs)
            return hook(patch._original, *args, **kwargs)

        return patch._apply(decorator(wrapper))


def active() -> list[Patch]:
    """Return the patches that are in place, except for dropped results of `replace`."""
    with _LOCK:
        return list(_ACTIVE)


def classes_defining(base: type, name: str) -> list[type]:
    """Return the classes among `base` and its subclasses that define method `name` themselves."""
    classes = [base]
    for cls in classes:  # The list grows during the loop, until it has all descendants.
        classes += [child for child in type.__subclasses__(cls) if child not in classes]
    return [cls for cls in classes if inspect.isfunction(vars(cls).get(name))]


def _patches_of(owner: object, name: str) -> list[Patch]:
    return [patch for patch in _ACTIVE if patch.owner is owner and patch.name == name]


def _stored_value(owner: object, name: str) -> Any:
    """Return what `setattr` would overwrite. An inherited attribute counts as missing."""
    if inspect.isdatadescriptor(inspect.getattr_static(type(owner), name, None)):
        return getattr(owner, name)
    return vars(owner).get(name, _MISSING)
