"""Compare methods with equal budgets and equal learning rate tuning."""

from functools import partial
from typing import TYPE_CHECKING

from ..util.moved import submodule
from .methods import compare
from .ranking.results import Comparison, Entry, Trial
from .saved import compare_runs
from .tuning.search import HALF_DECADES, best_rate

__all__ = [
    "HALF_DECADES",
    "Comparison",
    "Entry",
    "Trial",
    "best_rate",
    "compare",
    "compare_runs",
]

if not TYPE_CHECKING:  # Otherwise, type checkers would accept any misspelled name.
    __getattr__ = partial(submodule, __name__)
