"""Look up methods by the names in their papers, in any letter case.

The command line and config files pass method names through here before parsing them, so that
"dc-asgd" selects `DelayCompensatedSGD`.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Iterator
from typing import Any

from ..core.method import Method

ALIASES = {
    "ASGD": "AsyncSGD",
    "DC-ASGD": "DelayCompensatedSGD",
    "DC-ASGD-a": "AdaptiveDelayCompensatedSGD",
    "DC-ASGD-c": "DelayCompensatedSGD",
    "Downpour SGD": "Downpour",
    "EASGD": "ElasticAveragingSGD",
    "Federated Averaging": "FedAvg",
    "n-softsync": "SoftsyncSGD",
    "Ringmaster ASGD": "RingmasterSGD",
    "SGP": "StochasticGradientPush",
    "SSP": "StaleSynchronousSGD",
}
"""The class name for each paper name that differs from it in more than case and punctuation."""

_METHOD_NAME = re.compile(
    r"""(^|\b(?:inner|class_path)['"]?\s*[=:]\s*['"]?)(\w[\w !-]*)(?=[(,)}'"]|$)"""
)
"""Matches each name in "slowmo(inner=sgp)" or "{class_path: sgp}". Group 1 is any key before it."""


def class_name_of(name: str) -> str:
    """Return the class name of the built-in method that `name` means, or else `name` itself.

    Case, hyphens, underscores and spaces are ignored, so "ad-psgd" gives "ADPSGD". The exact name
    of any imported method takes precedence.
    """
    # Import here, because the package imports this module.
    built_in = importlib.import_module("offbeat.methods").METHODS
    if any(subclass.__name__ == name for subclass in _subclasses(Method)):
        return name
    class_names = ALIASES | {n: n for n in built_in}
    known = {_normalized(key): value for key, value in class_names.items()}
    return known.get(_normalized(name), name)


def with_class_names(method: Any) -> Any:
    """Apply `class_name_of` to the names of a method and its inner methods.

    `method` may be "sgp", "slowmo(inner=sgp)" or {"class_path": "sgp", "init_args": {...}}.
    """
    if isinstance(method, str):
        return _METHOD_NAME.sub(lambda match: match[1] + class_name_of(match[2]), method)
    if isinstance(method, dict):
        nested_keys = method.keys() & {"class_path", "init_args", "inner"}
        return method | {key: with_class_names(method[key]) for key in nested_keys}
    return method


def _normalized(name: str) -> str:
    return re.sub(r"[ _!-]", "", name).lower()


def _subclasses(base: type) -> Iterator[type]:
    for subclass in base.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)
