"""Recognize the callbacks that steer training, such as one that anneals a weight of the loss."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ..experiments.callbacks import callback_name
from ..experiments.experiment import Experiment
from ..experiments.identity.definitions import is_users_function, reached
from ..experiments.identity.digest import operations_of
from ..experiments.identity.variables import _code_in, experiment_variables
from .user_state import UserState, variables_named_by


def steers_training(experiment: Experiment) -> bool:
    """Return whether a function in `track` assigns a variable or attribute that training has."""
    callbacks = [each for each in experiment.track if callable(each)]
    operations = list(_operations_in(callbacks))
    variables = {name for kind, name in operations if kind in ("STORE_GLOBAL", "STORE_DEREF")}
    if variables and any(each.name in variables for each in experiment_variables(experiment)):
        return True
    attributes = {str(name) for kind, name in operations if kind == "STORE_ATTR"}
    if not attributes:
        return False
    roots = {f"callback {k}": each for k, each in enumerate(callbacks)}
    own = UserState(roots, variables_named_by(callbacks))
    training = UserState.of_training(experiment).objects.values()
    shared = [each for each in training if id(each) in own.paths]
    return any(_has_value(each, name) for each in shared for name in attributes)


def _has_value(owner: object, name: str) -> bool:
    return name in dir(owner) and not callable(getattr(type(owner), name, None))


def _operations_in(callbacks: Sequence[object]) -> Iterator[tuple[str, object]]:
    """Yield the instructions of the callbacks, and of the user's functions that they name."""
    functions = list(filter(is_users_function, reached(list(callbacks), _code_in)))
    names = {callback_name(each).rpartition(".")[2] for each in callbacks} | {"__call__"}
    while called := [each for each in functions if each.__name__ in names]:
        functions = [each for each in functions if each not in called]
        for function in called:
            names.update(function.__code__.co_names, function.__code__.co_freevars)
            yield from operations_of(function.__code__)
