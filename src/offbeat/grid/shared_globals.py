"""Keep a global variable and an experiment referring to one object in another process.

That process imports the user's files, but gets a copy of the experiment. A callback that sets a
value on the global `loss` would therefore miss the loss that trains. Such globals are sent in the
same pickle as the experiment, and replace the imported ones.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import FunctionType
from typing import Any

from torch import Tensor

from ..experiments.identity.sent_variables import holder_name
from ..simulator.user_state import UserState, is_resource, variables_named_by
from .tasks import Batch

type SharedGlobals = dict[tuple[str, str], Any]


class _Reach(UserState):
    """Finds objects, and copies no tensor."""

    def _watch_tensor(self, path: str, tensor: Tensor, *, is_weight: bool) -> None:
        pass


def shared_globals(batch: Batch) -> SharedGlobals:
    """Return the variables that share an object with a batch that has callbacks, by their names."""
    shared: SharedGlobals = {}
    for experiment in batch.experiments:
        callbacks = [each for each in experiment.track if callable(each)]
        if not callbacks:
            continue
        parts = [*callbacks, experiment.problem, experiment.method, experiment.optimizer]
        sent = _mutable_objects({"parts": parts})
        for owner, namespace, name, value in variables_named_by([*parts, experiment.schedule]):
            holder = holder_name(owner, namespace)
            if holder and not sent.keys().isdisjoint(_mutable_objects({name: value})):
                shared[holder, name] = value
    return shared


def _mutable_objects(roots: Mapping[str, object]) -> dict[int, object]:
    found = _Reach(roots, []).objects.values()
    constant = FunctionType | type | tuple
    return {
        id(each): each for each in found if not (isinstance(each, constant) or is_resource(each))
    }
