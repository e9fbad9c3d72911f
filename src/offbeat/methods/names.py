"""Look up methods by the names in their papers, in any letter case."""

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

_NAME = re.compile(r"""(^|\b(?:inner|class_path)['"]?\s*[=:]\s*['"]?)(\w[\w !-]*)(?=[(,)}'"]|$)""")


def class_name_of(name: str) -> str:
    """Return the class name of the built-in method that `name` means, or else `name` itself.

    Case, hyphens, underscores and spaces are ignored, so "ad-psgd" gives "ADPSGD". The exact name
    of any imported method takes precedence.
    """
    own = importlib.import_module("offbeat.methods").METHODS  # The package imports this module.
    if any(made.__name__ == name for made in _subclasses(Method)):
        return name
    known = {_plain(key): value for key, value in (ALIASES | {n: n for n in own}).items()}
    return known.get(_plain(name), name)


def with_class_names(method: Any) -> Any:
    """Apply `class_name_of` to a method and its inner methods, as a name, a call or a mapping."""
    if isinstance(method, str):
        return _NAME.sub(lambda match: match[1] + class_name_of(match[2]), method)
    if isinstance(method, dict):
        named = method.keys() & {"class_path", "init_args", "inner"}
        return method | {key: with_class_names(method[key]) for key in named}
    return method


def _plain(name: str) -> str:
    return re.sub(r"[ _!-]", "", name).lower()


def _subclasses(base: type) -> Iterator[type]:
    for made in base.__subclasses__():
        yield made
        yield from _subclasses(made)
