"""Recognize the callbacks that keep state, among `progress` and the functions in `track`."""

from __future__ import annotations

from functools import partial
from typing import Any


def state_owner(callback: object) -> Any:
    """Return a callback, or its `self`, if that has `state_dict` and `load_state_dict`."""
    function = _unwrapped(callback)
    owner = getattr(function, "__self__", function)
    has_state = hasattr(type(owner), "state_dict") and hasattr(type(owner), "load_state_dict")
    return owner if has_state else None


def callback_name(callback: object) -> str:
    """Return a name such as "log", "Best.keep" or, for an instance, "Best"."""
    function = _unwrapped(callback)
    name = getattr(function, "__qualname__", type(function).__qualname__)
    return name.rpartition("<locals>.")[2]


def without_state(callback: object) -> object:
    """Return what identifies a callback throughout a run: its class, if it keeps state."""
    owner = state_owner(callback)
    return callback if owner is None else (type(owner), callback_name(callback))


def _unwrapped(callback: object) -> Any:
    return callback.func if isinstance(callback, partial) else callback
