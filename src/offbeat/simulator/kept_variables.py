"""Undo what a check does to the user's variables, such as a step counter or a list of losses."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from operator import setitem

from ..experiments.experiment import Experiment
from ..experiments.identity.variables import experiment_variables
from ..python_state.baseline import Baseline


@contextmanager
def keeping_variables(experiment: Experiment) -> Generator[None]:
    """Restore the small variables that an experiment's code reads after the block."""
    variables = list(experiment_variables(experiment))
    with ExitStack() as stack:
        stack.callback(Baseline({str(k): each.value for k, each in enumerate(variables)}).undo)
        for owner, namespace, name, value, _ in variables:
            if namespace is not None:
                stack.callback(setitem, namespace, name, value)
            elif isinstance(owner, type):
                stack.callback(_restore_attribute, owner, name, value)
            elif name in owner.__code__.co_freevars and owner.__closure__:
                cell = owner.__closure__[owner.__code__.co_freevars.index(name)]
                stack.callback(setattr, cell, "cell_contents", value)
        yield


def _restore_attribute(cls: type, name: str, value: object) -> None:
    if vars(cls).get(name, value) is not value:  # Some cannot be assigned, as those of an enum.
        setattr(cls, name, value)
