"""Undo what a check does to the user's variables, such as a step counter or a list of losses."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from ..experiments.experiment import Experiment
from ..experiments.identity.variables import experiment_variables
from .user_state import UserState


@contextmanager
def keeping_variables(experiment: Experiment) -> Generator[None]:
    """Restore the small variables that an experiment's code reads after the block."""
    start = UserState({}, [each[:4] for each in experiment_variables(experiment)])
    try:
        yield
    finally:
        start.undo()
