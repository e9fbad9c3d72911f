"""Runners execute the runs of a study. Each part (grid) selects one with its `runner` key.

Start with `base.py`.
"""

from __future__ import annotations

import functools
import importlib

from ..schema import unknown
from .base import Runner

RUNNERS = {
    "simulation": "training:SimulationRunner",
    "processes": "training:ProcessRunner",
    "hogwild": "hogwild:HogwildRunner",
    "restarts": "restarts:RestartRunner",
    "memory": "memory:MemoryRunner",
}
"""The module and class of each runner. They are imported on demand."""


@functools.cache
def runner_named(name: str) -> Runner:
    """Return the runner with this name."""
    if name not in RUNNERS:
        raise unknown("runner", name, RUNNERS)
    module, _, class_name = RUNNERS[name].partition(":")
    return getattr(importlib.import_module(f".{module}", __package__), class_name)()
