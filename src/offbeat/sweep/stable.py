"""Find the largest stable learning rate in a sweep."""

from __future__ import annotations

from collections.abc import Sequence

from ..experiments.experiment import Experiment
from ..results.sweeps.row import SEED, Row, swept_values
from ..util.errors import Failure, failure_of

ACCURACY_MARGIN = 0.1
"""Default margin by which a stable run must exceed chance accuracy."""


def stable_rates(
    results: Sequence[Row], rate: str, chance: float, margin: float = ACCURACY_MARGIN
) -> list[tuple[dict[str, str], str | None]]:
    """Return the largest stable learning rate per combination of the other non-seed settings.

    A learning rate is stable if no run failed and every run's accuracy exceeds `chance` by more
    than `margin`. Each result is a pair such as `({"delay": "4"}, "0.1")`, with None if no learning
    rate is stable. If the largest value tried is stable, larger values may be too.

    Args:
        rate: name of the learning rate setting, such as "optimizer.lr".
        chance: accuracy of the best constant prediction.

    Raises:
        ValueError: if `rate` is not a swept setting with numeric values.
    """
    if any(failure_of(row.error) is Failure.STOPPED for row in results):
        raise ValueError("stability needs complete runs; rerun the sweep without early stopping")
    swept = swept_values(results)
    if rate not in swept:
        raise ValueError(f"--stable {rate} is not a swept setting; choose from {', '.join(swept)}")
    try:
        ascending = sorted(swept[rate], key=float)
    except ValueError:
        raise ValueError(f"--stable {rate}: its values are not all numbers") from None
    groups: dict[tuple[str, ...], dict[str, list[Row]]] = {}
    others = [name for name in swept if name not in (rate, SEED)]
    for row in results:
        key = tuple(row.values[name] for name in others)
        groups.setdefault(key, {}).setdefault(row.values[rate], []).append(row)
    return [
        (
            dict(zip(others, key, strict=True)),
            next((r for r in reversed(ascending) if _is_stable(by_rate[r], chance + margin)), None),
        )
        for key, by_rate in groups.items()
    ]


def _is_stable(rows: Sequence[Row], threshold: float) -> bool:
    return all(row.error is None and row.accuracy > threshold for row in rows)


def chance_accuracy(experiment: Experiment) -> float:
    """Return chance accuracy: the frequency of the most common class.

    Raises:
        ValueError: if the problem is not a classification problem.
    """
    targets = getattr(experiment.problem.data(), experiment.evaluate_on).labels()
    if targets.is_floating_point():
        raise ValueError(f"--stable: {type(experiment.problem).__name__} has no accuracy")
    return targets.flatten().bincount().max().item() / targets.numel()
