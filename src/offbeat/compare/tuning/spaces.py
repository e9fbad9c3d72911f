"""Read the argument `over`: the other settings to tune, each with its values or a distribution."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ...grid.search import Range
from ...grid.value_names import with_plain_values
from ...results.ranking.results import Tune

_EXAMPLE = "optuna.distributions.FloatDistribution(1e-5, 0.1, log=True)"


def tuned_values(over: Mapping[str, Any], tune: Tune) -> dict[str, Sequence[Any] | Range]:
    """Return the values of each setting, with a list or a `Range` in place of a distribution.

    Raises:
        ValueError: if they are neither listed nor a distribution that the search can sample.
    """
    return {
        name: values if _is_listed(values) else _from_distribution(name, values, tune)
        for name, values in with_plain_values(over).items()
    }


def _is_listed(values: object) -> bool:
    is_sequence = isinstance(values, Sequence) and not isinstance(values, str | bytes)
    return is_sequence or getattr(values, "ndim", 0) > 0


def _from_distribution(name: str, given: object, tune: Tune) -> list[Any] | Range:
    # Optuna takes a second to import.
    from optuna.distributions import CategoricalDistribution, FloatDistribution, IntDistribution

    if not isinstance(given, CategoricalDistribution | FloatDistribution | IntDistribution):
        raise ValueError(
            f"the values of {name} in over have the type {type(given).__name__}; pass a list, or "
            f'with tune="optuna" a distribution such as {_EXAMPLE}'
        )
    if tune != "optuna":
        raise ValueError(
            f'{name} in over is a distribution, which only tune="optuna" samples; pass that, or '
            "list the values"
        )
    if isinstance(given, CategoricalDistribution):
        return list(given.choices)
    return Range(given.low, given.high, given.log, given.step)
