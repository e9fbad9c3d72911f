"""Tell the user's own problems from the built-in ones."""

from offbeat.problems.objective import Objective
from offbeat.problems.problem import Problem
from offbeat.problems.supervised import Supervised


def is_own_problem(part: object) -> bool:
    """Return whether a part is a problem with the user's own model or data."""
    is_own_class = isinstance(part, Problem) and not type(part).__module__.startswith("offbeat.")
    return is_own_class or isinstance(part, Supervised | Objective)
