"""Refuse a directory for a sweep, comparison or study whose runs could not be saved there."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from ..experiments.experiment import Experiment
from ..experiments.identity.inputs import distinct_parts
from ..experiments.identity.reachable import keeping_generators
from ..experiments.model_state import refuse_unsavable, unsavable_entry
from ..problems.own import is_own_problem
from ..problems.seeding import GlobalRandomState
from ..util.devices import using_threads


def require_savable(experiments: Iterable[Experiment]) -> None:
    """Raise ValueError if the state of one of the user's models cannot be saved."""
    parts = (part for _, part in distinct_parts(experiments))
    for problem in filter(is_own_problem, parts):
        entry = None
        with (
            suppress(Exception),  # The user's code may raise anything; each run reports it.
            keeping_generators(problem),
            GlobalRandomState(0).active(),
            using_threads(1),
        ):
            entry = unsavable_entry(problem.model().state_dict())
        refuse_unsavable(entry)
