"""Compare methods with equal budgets and equal learning rate tuning."""

from types import ModuleType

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


def __getattr__(name: str) -> ModuleType:
    return submodule(__name__, name)
