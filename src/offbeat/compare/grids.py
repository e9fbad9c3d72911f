"""Choose the learning rates that each row of a comparison tries."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from ..experiments.description import learning_rate
from ..results.ranking.results import Tune
from ..results.rows.settings import Candidate, Space, count_points, equal_grids
from ..training.schedulers import overrides_learning_rate
from ..util.labels import optimizer_class
from ..util.signatures import signature_of
from .tuning.search import HALF_DECADES, HalfDecadeSearch, RateSearch, default_rates, rate_search

DEFAULT_EXTENSIONS = 8
"""How many times the default grid may grow."""
DEFAULT_EXTRA_RATES = 6
"""How many learning rates may be added to a given grid if the optimizer varies."""
RACE_START = slice(1, 4)
"""The part of the default grid with which a race or a walk starts."""
REFINEMENTS = 2
"""The rounds of midpoints that end the default grid. They reduce its steps to about 1.33."""


@dataclass(frozen=True, kw_only=True)
class Grids:
    """The starting grids of a comparison's rows, and the rules by which they grow.

    Args:
        rates_of: each row's starting grid.
        is_default: whether the rates were not given.
        untunable: the one learning rate of each row whose scheduler overrides it.
    """

    tune: Tune
    rates_of: Mapping[str, Sequence[float]]
    extend: int
    is_default: bool
    untunable: Mapping[str, float]

    @property
    def is_refined(self) -> bool:
        """Whether this is the default grid that always ends with midpoints."""
        return self.tune == "grid" and self.is_default

    @property
    def rates(self) -> tuple[float, ...]:
        """The union of the starting grids."""
        return tuple(sorted({rate for grid in self.rates_of.values() for rate in grid}))

    def searches(
        self, others: Mapping[str, Space], *, trials: int, seed: int
    ) -> dict[str, RateSearch]:
        """Return each row's search. `others` has the settings that it tunes with the rate."""
        grids = equal_grids(self.rates_of, others) if self.tune == "grid" else self.rates_of
        plain = functools.partial(rate_search, trials=trials, extend=self.extend, seed=seed)
        searches: dict[str, RateSearch] = {}
        for name, rates in grids.items():
            if name in self.untunable:
                # Optuna is needed only if the other settings have more combinations than trials.
                tune = self.tune if count_points(others[name]) > trials else "grid"
                searches[name] = plain(name, tune, [self.untunable[name]], others=others[name])
                searches[name].startup = trials  # On lists alone, TPE mostly repeats a trial.
            elif self.is_refined:
                searches[name] = HalfDecadeSearch(
                    label=name,
                    space={**others[name], "rate": list(rates)},
                    extend=self.extend,
                    refinements=REFINEMENTS,
                )
            else:
                searches[name] = plain(name, self.tune, rates, others=others[name])
        return searches


def choose_grids(
    rows: Mapping[str, Candidate],
    tune: Tune,
    rates: Iterable[float] | None,
    extend: int | None,
    remembered: int | None,
) -> Grids:
    """Return the grids for the arguments of `compare_methods`. Its directory may have
    `remembered` a value of `extend`.

    Raises:
        ValueError: if the learning rates cannot be tuned, or `rates` or `extend` is invalid.
    """
    given = HALF_DECADES if rates is None else sorted(set(rates))
    if tune == "walk" and rates is not None:
        raise ValueError(
            "cannot use rates when tune is walk, which starts from the optimizer's learning rate; "
            "omit rates, or set tune to grid"
        )
    start = RACE_START if tune in ("race", "walk") else slice(None)
    tune = "grid" if tune in ("race", "walk") else tune
    is_default = rates is None and tune != "none"
    rates_of = {
        name: default_rates(row.experiment, tune)[start] if is_default else given
        for name, row in rows.items()
    }
    if tune != "none":
        _require_tunable(rows.values(), given)
    can_extend = tune == "grid" and len(given) > 1
    if extend is None:
        varies_optimizer = any("optimizer" in row.values for row in rows.values())
        most = DEFAULT_EXTENSIONS if is_default else DEFAULT_EXTRA_RATES if varies_optimizer else 0
        extend = 0 if not can_extend else most if remembered is None else remembered
    if extend < 0 or (extend and not can_extend):
        raise ValueError(
            f"extend is {extend}; it must not be negative, and needs a grid of two or more rates"
        )
    untunable = {
        name: rate if (rate := learning_rate(row.experiment)) > 0 else rates_of[name][0]
        for name, row in rows.items()
        if is_default and overrides_learning_rate(row.experiment.schedule)
    }
    return Grids(
        tune=tune,
        rates_of=rates_of,
        extend=extend,
        is_default=is_default,
        untunable=untunable,
    )


def _require_tunable(rows: Iterable[Candidate], rates: Sequence[float]) -> None:
    if not rates or not all(0 < rate < math.inf for rate in rates):
        raise ValueError(f"rates are {', '.join(map(str, rates))}; learning rates must be positive")
    for optimizer in (optimizer_class(row.experiment.optimizer) for row in rows):
        try:
            signature_of(optimizer).bind_partial(lr=1.0)
        except TypeError:
            raise ValueError(
                "cannot tune the learning rate, since the optimizer has no argument lr; add one, "
                "as in `lambda params, lr: Adam(params, lr=lr)`, or set tune to none"
            ) from None
