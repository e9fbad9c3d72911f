"""Whether higher values are better, for metrics that declare it as those of torchmetrics do."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress

from ..experiments.metrics import has_known_direction, higher_is_better
from ..problems import Problem
from ..problems.own import is_own_problem


def declared_directions(problem: Problem) -> dict[str, bool]:
    """Return the `higher_is_better` of each of the problem's accumulators that has one."""
    with suppress(Exception):  # The run has reported the error, and must still be saved.
        metrics = problem.accumulators() if is_own_problem(problem) else {}
        declared = {name: getattr(each, "higher_is_better", None) for name, each in metrics.items()}
        return {name: value for name, value in declared.items() if isinstance(value, bool)}
    return {}


def is_maximized(column: str, declared: Mapping[str, bool]) -> bool:
    """Return the direction of a column, which may be NAME_0 for one class, or judge by its name."""
    return declared.get(_declaring_name(column, declared), higher_is_better(column))


def require_direction(column: str, declared: Mapping[str, bool]) -> None:
    """Raise ValueError if `is_maximized` would have to guess."""
    if _declaring_name(column, declared) not in declared and not has_known_direction(column):
        raise ValueError(
            f"cannot tell whether higher or lower {column} is better; "
            f'pass "max {column}" or "min {column}"'
        )


def _declaring_name(column: str, declared: Mapping[str, bool]) -> str:
    return column if column in declared else re.sub(r"_\d+$", "", column)
