"""Choose the seeds with which a comparison tunes. A directory remembers them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Sized
from numbers import Integral
from typing import NamedTuple

from ...grid.cell_names import MAX_CELLS
from ...grid.search import MIN_TUNING_SEEDS
from ...util.arguments import quoted
from ...util.numeric import as_integers, as_number
from .search import tuning_seeds

DEFAULT_SEEDS = (0, 1, 2)
"""The seeds of the final runs. An interval needs three."""


class TuningSeeds(NamedTuple):
    """The seeds of the trials, and the seed of Optuna's sampler."""

    trials: list[int]
    sampler: int


def listed_seeds(name: str, seeds: Iterable[int]) -> list[int]:
    """Return seeds as Python integers, or raise ValueError if they are too many or fractions."""
    if isinstance(seeds, Sized) and len(seeds) > MAX_CELLS:
        raise ValueError(
            f"there are {len(seeds):,} {name}; the limit is {MAX_CELLS:,}, so use fewer"
        )
    return [as_integers(f"one of the {name}", as_number(seed)) for seed in seeds]


def default_seeds(seeds: Sequence[int], *, is_refined: bool) -> TuningSeeds:
    """Return the tuning seeds of a new comparison. A refined grid spends its trials on rates."""
    trials = tuning_seeds(seeds)
    return TuningSeeds(trials[:MIN_TUNING_SEEDS] if is_refined else trials, seeds[0])


def choose_seeds(
    seeds: Sequence[int], given: Iterable[int] | int | None, tune: str, default: TuningSeeds
) -> TuningSeeds:
    """Return the `given` tuning seeds, or else the `default`.

    Raises:
        ValueError: if they are invalid, or include one of the final `seeds`.
    """
    chosen = default
    if tune == "none":
        return chosen
    if given is not None:
        listed = listed_seeds("tuning_seeds", given) if isinstance(given, Iterable) else []
        are_valid = all(isinstance(seed, Integral) and seed >= 0 for seed in listed)
        if not (listed and are_valid) or len(set(listed)) < len(listed):
            raise ValueError(
                f"tuning_seeds is {quoted(given)}; list distinct whole numbers that are not "
                "negative, such as 1000, 1001 and 1002"
            )
        chosen = chosen._replace(trials=list(map(int, listed)))
    if shared := set(seeds) & set(chosen.trials):
        raise ValueError(
            f"seed {min(shared)} is in both seeds and tuning_seeds, which are {chosen.trials}; "
            "use other seeds, since a seed that selected the settings would bias the result"
        )
    return chosen
