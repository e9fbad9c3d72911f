"""Checks of a cluster description's values. Each raises a ValueError that names `what`."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Mapping
from typing import Any

from ..util.arguments import quoted


def require_positive(what: str, value: float) -> None:
    if not value > 0 or not math.isfinite(value):
        raise ValueError(f"{what} is {value:g}; it must be a positive number")


def require_seconds(what: str, value: float) -> None:
    if not value >= 0 or not math.isfinite(value):
        raise ValueError(f"{what} is {value:g} s; it must be finite and at least 0")


def require_bandwidth(what: str, value: float) -> None:
    if not value >= 1:
        raise ValueError(
            f"{what} is {value:g} bytes/s; it must be at least 1 (.inf for unlimited bandwidth)"
        )


def require_fields(what: str, value: object, cls: Any) -> None:
    """Check that a value has the fields of a dataclass, unlike the dict of a cluster file."""
    names = [field.name for field in dataclasses.fields(cls)]
    if not all(hasattr(value, name) for name in names):
        arguments = ", ".join(f"{name}=..." for name in names[:3])
        raise ValueError(
            f"{what} is {quoted(value)}; pass offbeat.cluster.{cls.__name__}({arguments})"
        )


def require_items(what: str, values: object, cls: type) -> None:
    if not isinstance(values, Collection) or (isinstance(values, Mapping) and values):
        raise ValueError(
            f"{what} is {quoted(values)}; pass a tuple of offbeat.cluster.{cls.__name__} objects"
        )
    for index, value in enumerate(values):
        require_fields(f"{what}[{index}]", value, cls)


def require_distinct(what: str, nodes: tuple[int, ...] | int) -> None:
    if not isinstance(nodes, Collection):
        raise ValueError(f"{what} has the nodes {quoted(nodes)}; pass a tuple of ranks, as in (0,)")
    if not nodes:
        raise ValueError(f"{what} must list at least one node")
    for node in nodes:
        if node < 0:
            raise ValueError(f"{what} lists node {node}; nodes are numbered from 0")
        if nodes.count(node) > 1:
            raise ValueError(f"{what} lists node {node} twice")
