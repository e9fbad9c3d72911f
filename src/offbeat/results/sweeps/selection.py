"""Select the best values of swept settings, which then count as tuned."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from statistics import fmean

from ...experiments.metrics import higher_is_better
from ...runs.curves import OFF_TARGET, UNUSED_WORK, metric_label
from ...runs.naming import setting_label
from ...runs.outcome import MISSED_TARGET
from ..rows.lines import parse_numbers
from ..rows.target import METRIC_MODES
from .row import OTHER_METRICS, ROW_METRICS, TIME_METRICS, Group, Row


@dataclass(frozen=True)
class Selection:
    """What `Rows.best` selected from.

    Args:
        tuned: all swept values of each selected setting.
        combinations: the values of the other settings, also where no choice remained.
        metric: what selected them, unless it was the accuracy or else the loss.
        along: the linked and inner settings that changed with the selected ones.
    """

    tuned: Mapping[str, Sequence[str]] = field(default_factory=dict[str, Sequence[str]])
    combinations: Sequence[tuple[str, ...]] = ()
    metric: str | None = None
    along: Collection[str] = ()

    @property
    def note(self) -> str:
        """The sentence for captions, or "" if nothing was selected."""
        names = " and ".join(map(setting_label, self.tuned))
        by = f" by {metric_label(self.metric)}" if self.metric else ""
        return names and f"These same runs selected the {names}{by}, so the results are optimistic."

    def values_of(self, row: Row) -> dict[str, str]:
        return {name: row.values[name] for name in self.tuned if row.values[name]}

    def edges_of(self, row: Row) -> list[str]:
        """Return the tuned settings whose value in a row is the lowest or highest swept number.

        Zero is no edge, since a setting such as the momentum has no lower value.
        """
        values = self.values_of(row)
        return [
            name
            for name in values
            if name in self._ends and float(values[name]) in self._ends[name]
        ]

    @cached_property
    def _ends(self) -> dict[str, set[float]]:
        grids = {name: parse_numbers([*filter(None, texts)]) for name, texts in self.tuned.items()}
        return {name: {min(grid), max(grid)} - {0} for name, grid in grids.items() if grid}


def best_rows(choices: Iterable[Group], metric: str | None, mode: str) -> Sequence[Row]:
    """Return the rows of the group with the best mean `metric`, accuracy and loss, in this order.

    `mode` is "min" or "max". The result is empty if no group can win.
    """

    def cost(group: Group) -> tuple[float, ...]:
        if metric is None:
            return _cost(group)
        mean = fmean(row.get(metric) for row in group.rows)
        # As in a comparison, a run that ended short or never averaged does not win by its time.
        can_mislead = any(row.shortfall not in ("", OFF_TARGET, UNUSED_WORK) for row in group.rows)
        return not math.isfinite(mean), can_mislead, -mean if mode == "max" else mean, *_cost(group)

    return min(filter(_can_win, choices), key=cost, default=Group(rows=[])).rows


def known_mode(metric: str) -> str:
    """Return whether "min" or "max" is best, or raise ValueError if that is not known."""
    if mode := METRIC_MODES.get(metric):
        return mode
    if higher_is_better(metric):
        return "max"
    if metric in (*ROW_METRICS, *OTHER_METRICS, *TIME_METRICS):
        return "min"
    raise ValueError(
        f"best: cannot tell whether higher or lower {metric} is better; "
        f'pass by="max {metric}" or by="min {metric}"'
    )


def require_setting(argument: str, name: str, known: Collection[str]) -> None:
    if name not in known:
        choices = ", ".join(known) or "none is left"
        raise ValueError(f"{argument} is {name!r}; choose a swept setting: {choices}")


def _can_win(group: Group) -> bool:
    has_missed = any(row.shortfall == MISSED_TARGET for row in group.rows)
    return not (group.failed or has_missed) and math.isfinite(group.mean)


def _cost(group: Group) -> tuple[float, float]:
    accuracy = fmean(row.accuracy for row in group.rows)
    return 0 if math.isnan(accuracy) else -accuracy, fmean(row.loss for row in group.rows)
