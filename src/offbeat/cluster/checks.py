"""Checks of a cluster description's values. Each raises a ValueError that names `what`."""

from __future__ import annotations

import math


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


def require_distinct(what: str, nodes: tuple[int, ...]) -> None:
    if not nodes:
        raise ValueError(f"{what} must list at least one node")
    for node in nodes:
        if node < 0:
            raise ValueError(f"{what} lists node {node}; nodes are numbered from 0")
        if nodes.count(node) > 1:
            raise ValueError(f"{what} lists node {node} twice")
