"""What a sweep or comparison records about each of its rows, for all readers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

Values = dict[str, str]
"""The values of settings as text, by their dotted names."""


@dataclass(frozen=True, kw_only=True)
class Request:
    """What the call of a comparison asked for. Readers may rank its runs by another target.

    Args:
        metric: the metric that its trials were scored on.
        timed_for: the target in words, if the time to it selected the learning rates.
        tune: the search, as the argument of `compare_methods` names it.
        is_inherited: whether an earlier comparison selected the tuned values.
        first_seed: the seed that was listed first, if the runs may be in another order.
        evaluator: the gradient backend, if the runs were saved with the one that "auto" selected.
    """

    metric: str = ""
    timed_for: str = ""
    tune: str = ""
    is_inherited: bool = False
    first_seed: int | None = None
    evaluator: str = ""


@dataclass(frozen=True, kw_only=True)
class Record:
    """The facts that a row's runs do not show. It is empty for loose runs.

    Args:
        varied: the settings that define the row, as the user named them.
        free: the settings that `compare_runs` allowed to differ.
        tuned: the values that were selected for it.
        edges: the tuned settings whose values are at the edge of their grids.
        position: a key that sorts the rows in the order in which the user listed them.
        index: the row's place in `Comparison.entries` when that was built.
        label: its label then. With `index`, it shows if the user has renamed or reordered rows.
        is_swept: whether the row is from a sweep, which has no baseline method.
        is_searched: whether trials selected its values from several.
        is_baseline: whether the user chose the row as the one that speedups refer to.
        errors: those of a sweep's cells that left no run.
        notes: warnings on the row or its sweep.
    """

    varied: Values = field(default_factory=Values)
    free: Sequence[str] = ()
    tuned: Values = field(default_factory=Values)
    edges: Sequence[str] = ()
    position: tuple[int, ...] = ()
    index: int = 0
    label: str = ""
    is_swept: bool = False
    is_searched: bool = False
    is_baseline: bool = False
    errors: Sequence[str] = ()
    notes: Sequence[str] = ()
    request: Request = Request()

    @property
    def is_selected(self) -> bool:
        """Whether trials selected its values, here or in an earlier comparison."""
        return self.is_searched or self.request.is_inherited
