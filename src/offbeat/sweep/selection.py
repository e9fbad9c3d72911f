"""Select the best values of swept settings, which then count as tuned."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean

from ..experiments.naming import setting_label
from ..experiments.outcome import MISSED_TARGET
from .results import Group, Row, parse_numbers

NONE_REMAINS = "every choice has a run that failed or missed its target"


@dataclass(frozen=True)
class Selection:
    """What `Rows.best` selected from.

    Args:
        tuned: all swept values of each selected setting.
        combinations: the values of the other settings, also where no choice remained.
    """

    tuned: Mapping[str, Sequence[str]] = field(default_factory=dict[str, Sequence[str]])
    combinations: Sequence[tuple[str, ...]] = ()

    @property
    def note(self) -> str:
        """The sentence for captions, or "" if nothing was selected."""
        names = " and ".join(map(setting_label, self.tuned))
        return names and f"These same runs selected the {names}, so the results are optimistic."

    def values_of(self, row: Row) -> dict[str, str]:
        return {name: row.values[name] for name in self.tuned}

    def edges_of(self, row: Row) -> list[str]:
        """Return the tuned settings whose value in a row is the lowest or highest swept number.

        Zero is no edge, since a setting such as the momentum has no lower value.
        """
        grids = {name: parse_numbers(texts) for name, texts in self.tuned.items()}
        return [
            name
            for name, grid in grids.items()
            if grid and float(row.values[name]) in {min(grid), max(grid)} - {0}
        ]


def best_rows(choices: Iterable[Group]) -> Sequence[Row]:
    """Return the rows of the group with the best mean accuracy and then loss, if any can win."""
    return min(filter(_can_win, choices), key=_cost, default=Group(rows=[])).rows


def _can_win(group: Group) -> bool:
    has_missed = any(row.shortfall == MISSED_TARGET for row in group.rows)
    return not (group.failed or has_missed) and math.isfinite(group.mean)


def _cost(group: Group) -> tuple[float, float]:
    accuracy = fmean(row.accuracy for row in group.rows)
    return 0 if math.isnan(accuracy) else -accuracy, fmean(row.loss for row in group.rows)
