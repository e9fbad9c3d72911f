"""The hyperparameter search of comparisons and studies.

A search tries a grid, descends by coordinates, or samples with Optuna's tree-structured Parzen
estimator (TPE). It proposes values in rounds. The proposals depend only on the scores of earlier
rounds, so a resumed search proposes the same trials and reuses their saved results.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from numbers import Integral, Real
from typing import Any, Self

FIRST_TUNING_SEED = 1000
"""The offset of tuning seeds. Reusing them for the reported runs would bias the result."""
MIN_TUNING_SEEDS = 3
"""The minimum number of tuning seeds. With fewer, a value that usually diverges often wins."""
MAX_TRIALS = 100_000
EDGE_FRACTION = 0.05
"""The fraction of a range, at each end, that counts as its edge."""
DESCENT_TRIALS_PER_SETTING = 4
"""An estimate of the trials that coordinate descent takes for each setting."""

Values = dict[str, Any]
"""The settings of one trial, such as `{"lr": 0.1}`."""


@dataclass(frozen=True)
class Range:
    """An interval to sample from. Two integer bounds give integers."""

    low: float
    high: float
    log: bool = False
    step: float | None = None

    def is_edge(self, value: float) -> bool:
        """Return whether a value is close to a bound other than zero."""
        scale = math.log if self.log else float
        margin = EDGE_FRACTION * (scale(self.high) - scale(self.low))
        bounds = (self.low, self.high) if margin else ()
        return any(abs(scale(value) - scale(bound)) <= margin for bound in bounds if bound)


@dataclass(frozen=True, order=True)
class Score:
    """A trial's result over its seeds. Lower is better, and the fields are compared in order.

    Args:
        failed: the number of seeds that diverged or failed.
        missed: the number or share of seeds without a finite cost, as when they miss a target.
        costs: the mean cost of the other seeds, if there are any, followed by tie-breakers.
    """

    failed: int
    missed: float
    costs: tuple[float, ...]

    @classmethod
    def of(cls, costs: Sequence[float], failed: int, ties: Sequence[float] = ()) -> Self:
        """Summarize one cost per seed."""
        finite = [cost for cost in costs if cost < math.inf]
        mean = [statistics.fmean(finite)] if finite else []
        return cls(failed, len(costs) - len(finite), (*mean, *ties))

    def __float__(self) -> float:
        """Return a number that preserves the order of scores, which is all that TPE uses."""
        if self.failed or not self.costs:
            return math.inf
        # One missed seed outweighs any cost, because |asinh| < 711 for finite floats.
        return 2000 * self.missed + math.asinh(self.costs[0])


@dataclass(kw_only=True)
class Search:
    """The state of one search.

    Args:
        space: the values of each setting. A range requires `samples`.
        samples: the number of TPE trials; None tries the whole grid.
        extend: how many more times a list may be continued past a best value at its end.
        refinements: how many last rounds of a grid try the midpoints around the best rate.
        rate: the setting that is refined, normally the learning rate.
        seed: the seed of the TPE sampler.
        startup: the number of initial TPE trials that are drawn at random.
        coordinates: whether to search the lists one at a time. `samples` then limits the trials.
        points: what an earlier search sampled, which is tried again in place of `samples`.
        scores: the trials so far.

    Raises:
        ValueError: if there are more than `MAX_TRIALS` trials.
    """

    space: dict[str, list[Any] | Range]
    samples: int | None = None
    extend: int = 0
    refinements: int = 0
    rate: str = "rate"
    seed: int = 0
    startup: int = 6
    coordinates: bool = False
    points: Sequence[Values] = ()
    scores: list[tuple[Values, Score]] = field(default_factory=list[tuple[Values, Score]])

    def __post_init__(self) -> None:
        if self.size > MAX_TRIALS:
            raise ValueError(
                f"the tuning grid has {self.size:,} points; the limit is {MAX_TRIALS:,}, so list "
                "fewer values or sample a smaller number of trials"
            )

    @property
    def size(self) -> int:
        """The number of trials before extension and refinement; an estimate for `coordinates`."""
        points = math.prod(map(len, self._lists.values())) if self.space else 0
        if self.coordinates:
            return min(points, self.samples or points, DESCENT_TRIALS_PER_SETTING * len(self.space))
        return (self.samples or points) if points else 0

    @property
    def planned(self) -> int:
        """The number of trials with the midpoints, but before any grid extension."""
        return self.size + 2 * self.refinements

    @property
    def selected(self) -> Values:
        """The values of the best trial so far; the first wins ties."""
        return min(self.scores, key=lambda trial: trial[1])[0] if self.scores else {}

    @property
    def edges(self) -> list[str]:
        """The settings for which a better value may lie outside the values searched."""
        if self.coordinates:
            return [name for name in self.selected if not self._is_bracketed(name)]
        return [name for name, value in self.selected.items() if at_edge(value, self.space[name])]

    def rounds(self) -> Iterator[list[Values]]:
        """Yield the values to try in each round. The caller appends the results to `scores`."""
        if not self.space:
            return
        if self.points:
            yield from ([point] for point in self.points)
            return
        if self.samples or self.coordinates:
            yield from self._descend() if self.coordinates else self._sample()
            return
        yield self._untried_grid()
        yield from self._grow()
        for _ in range(self.refinements):
            yield self.midpoints()

    def along_rate(self) -> dict[float, int]:
        """Return the index in `scores` of each rate tried with the other selected values."""
        best = self.selected
        return {
            values[self.rate]: index
            for index, (values, _) in enumerate(self.scores)
            # `repr`, because the other values need not support `==`.
            if repr(values | {self.rate: best[self.rate]}) == repr(best)
        }

    def midpoints(self) -> list[Values]:
        """Return the best point with the rates halfway to its tried neighbors, on a log scale."""
        if all(score.failed for _, score in self.scores):
            return []
        best = self.selected
        near = itertools.pairwise(with_neighbors(best[self.rate], self.along_rate()))
        midpoints = ((low, self.midpoint(low, high), high) for low, high in near if low > 0)
        return [best | {self.rate: rate} for low, rate, high in midpoints if low < rate < high]

    def midpoint(self, low: float, high: float) -> float:
        """Return the rate to try between two others."""
        return log_midpoint(low, high)

    def extend_lists(self) -> None:
        """Add a value to each list whose best value is at an end."""
        for name in self.edges:
            self.space[name] = _extend_list(self._lists[name], self.selected[name])

    @property
    def _lists(self) -> dict[str, list[Any]]:
        return {name: values for name, values in self.space.items() if isinstance(values, list)}

    def _untried_grid(self) -> list[Values]:
        tried = {repr(values) for values, _ in self.scores}
        rows = itertools.product(*self._lists.values())
        grid = (dict(zip(self.space, row, strict=True)) for row in rows)
        return [values for values in grid if repr(values) not in tried]

    def _grow(self) -> Iterator[list[Values]]:
        """Yield the points that each extension adds, until none is needed or allowed."""
        while self.extend > 0:
            self.extend_lists()
            untried = self._untried_grid()
            if not untried:
                return
            self.extend -= 1
            yield untried

    def _descend(self) -> Iterator[list[Values]]:
        """Start from the middle of each list, and step along one at a time while that helps."""
        yield [{name: values[(len(values) - 1) // 2] for name, values in self._lists.items()}]
        while any(map(self._untried_neighbors, self.space)):
            for name in self.space:
                while untried := self._untried_neighbors(name):
                    if len(self.scores) == self.samples:
                        return
                    yield untried[:1]

    def _untried_neighbors(self, name: str) -> list[Values]:
        """Return the untried points that are next to the best one in a setting's list."""
        values, best = self._lists[name], self.selected
        tried = [point for point, _ in self.scores]
        k = values.index(best[name])
        near = (best | {name: value} for value in values[max(0, k - 1) : k + 2])
        return [point for point in near if point not in tried]

    def _is_bracketed(self, name: str) -> bool:
        """Return whether a setting was searched, and its best value is not at an edge."""
        tried = [values[name] for values, _ in self.scores]
        is_varied = any(value != tried[0] for value in tried) or len(self._lists[name]) == 1
        return is_varied and not at_edge(self.selected[name], tried)

    def _sample(self) -> Iterator[list[Values]]:
        """Yield one trial per round from Optuna's TPE sampler, and report its score back."""
        import optuna  # Takes a second to import.

        def quietly(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            verbosity = optuna.logging.get_verbosity()
            optuna.logging.set_verbosity(optuna.logging.WARNING)
            try:
                return function(*args, **kwargs)
            finally:
                optuna.logging.set_verbosity(verbosity)

        sampler = optuna.samplers.TPESampler(seed=self.seed, n_startup_trials=self.startup)
        study = quietly(optuna.create_study, sampler=sampler)
        for _ in range(self.size):
            trial = study.ask()
            yield [{name: _suggest(trial, name, values) for name, values in self.space.items()}]
            quietly(study.tell, trial, float(self.scores[-1][1]))


def run_searches[S: Search](
    searches: Sequence[S], score: Callable[[list[tuple[S, Values]]], Sequence[Score]]
) -> None:
    """Advance all searches together, so that the trials of a round can run in parallel."""
    for proposals in itertools.zip_longest(*(search.rounds() for search in searches)):
        by_search = zip(searches, proposals, strict=True)  # A finished search proposes None.
        trials = [(search, values) for search, proposed in by_search for values in proposed or ()]
        for (search, values), result in zip(trials, score(trials), strict=True):
            search.scores.append((values, result))


def listed_or_bounds(values: Sequence[Any] | Range) -> Sequence[Any]:
    """Return the values of a list, or the bounds of a range."""
    return [values.low, values.high] if isinstance(values, Range) else values


def at_edge(value: Any, space: Sequence[Any] | Range) -> bool:
    """Return whether a number is at an end of the values searched. Zero is a natural limit."""
    if isinstance(space, Range):
        return space.is_edge(value)
    is_varied = are_numbers(space) and len(set(space)) > 1
    return is_varied and value != 0 and value in (min(space), max(space))


def with_neighbors(rate: float, tried: Iterable[float]) -> list[float]:
    """Return one of the tried rates with the next lower and higher ones, in ascending order."""
    rates = sorted(tried)
    k = rates.index(rate)
    return rates[max(0, k - 1) : k + 2]


def log_midpoint(low: float, high: float) -> float:
    """Return the geometric mean of two rates, rounded to two digits."""
    return float(f"{math.sqrt(low * high):.2g}")


def are_numbers(values: Sequence[Any]) -> bool:
    """Return whether all values are real numbers other than booleans."""
    return all(not isinstance(value, bool) and isinstance(value, Real) for value in values)


def _extend_list(values: list[float], edge: float) -> list[float]:
    """Return the values with one more beyond `edge`, at the same ratio as the last step."""
    next_to_edge = sorted(set(values), reverse=bool(edge == max(values)))[1]
    if edge <= 0 or next_to_edge <= 0:
        return values
    value = edge * edge / next_to_edge
    are_integers = all(isinstance(v, Integral) for v in values)
    return sorted({*values, max(1, round(value)) if are_integers else _round_off(value)})


def _suggest(trial: Any, name: str, values: list[Any] | Range) -> Any:
    if isinstance(values, list):
        return values[trial.suggest_categorical(name, range(len(values)))]
    low, high = values.low, values.high
    if isinstance(low, int) and isinstance(high, int):
        return trial.suggest_int(name, low, high, log=values.log, step=values.step or 1)
    drawn = trial.suggest_float(name, low, high, log=values.log, step=values.step)
    if values.step:
        return float(f"{drawn:.12g}")  # Three steps of 0.1 are 0.30000000000000004.
    # The values of a narrow range, such as 0.999 to 0.9999, differ only after their first digits.
    shared_digits = int(math.log10(max(abs(low), abs(high)) / (high - low))) if low < high else 0
    value = _round_off(drawn, shared_digits)
    return min(max(value, low), high)


def _round_off(value: float, extra_digits: int = 0) -> float:
    """Round to three digits by default, so that the value in a table is the one that ran."""
    return float(f"{value:.{3 + extra_digits}g}")
