"""Decide what kind of loss a script has, from the terms that all ranks have read."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from ....util.notices import Routine
from .settings import Balance, CannotBalance
from .terms import Kind, Term, classify


class Reading(NamedTuple):
    """The terms of one rank's loss in one backward pass."""

    batch_size: int
    terms: list[Term]

    @property
    def operations(self) -> tuple[str, ...]:
        return tuple(term.operation for term in self.terms)


def kind_of_loss(
    passes: Sequence[Sequence[Reading]], settings: Balance, known: Kind | None = None
) -> Kind:
    """Return the kind of a loss, given each rank's reading of some backward passes.

    Args:
        known: The result for earlier passes.

    Raises:
        CannotBalance: If no weight for a rank's gradient suits all terms.
    """
    if settings.loss is not None:
        return Kind[settings.loss.upper()]
    if known is Kind.MASKED:  # Its counts can look like those of a mean or a sum by chance.
        return known
    kinds: dict[tuple[tuple[str, ...], int], Kind] = {}
    for readings in passes:
        if len({reading.operations for reading in readings}) > 1:
            continue  # The terms of different ranks cannot be paired.
        sizes = [reading.batch_size for reading in readings]
        for number, terms in enumerate(zip(*(reading.terms for reading in readings), strict=True)):
            key = readings[0].operations, number
            kinds[key] = max(kinds.get(key, Kind.MEAN), classify(terms, sizes))
    found = {*kinds.values()} if known is None else {*kinds.values(), known}
    _require_one_weight(found, settings)
    return max(found, default=Kind.UNKNOWN)


def _require_one_weight(kinds: Collection[Kind], settings: Balance) -> None:
    if Kind.NONLINEAR in kinds:
        problem = "the loss is neither a mean nor a sum over the samples"
    elif Kind.SUM in kinds and len(kinds) > 1:
        problem = "the loss seems to mix means and sums over the samples"
    else:
        return
    raise CannotBalance(f"{problem} (if it is one of the two, say so with {settings.name('loss')})")


def describe(kind: Kind, settings: Balance) -> str:
    """Return the notice that says how a loss of this kind is balanced."""
    if kind is Kind.MASKED:
        return (
            f"with {settings.name()}, the update differs from DDP's, because the loss is a mean "
            "over a varying count, such as that of unmasked tokens; each rank's mean now counts "
            "by its number of samples, while DDP counts all ranks equally"
        )
    if kind is Kind.UNKNOWN:
        text = (
            "balancing batches, which assumes that the loss is a mean over the batch; if it is a "
            f"sum, {settings.summed_loss_advice}"
        )
    else:
        text = f"balancing batches for a loss that is a {kind.name.lower()} over the samples"
    return Routine(
        f"{text}; the update differs from DDP's if a sample's output depends on the rest of its "
        "batch, as with batch norm or unmasked padding"
    )
