"""Start every run of a sweep or comparison from the state in which the call found its inputs.

A callback may change the loss, a variable that training reads, and what it remembers itself. All of
that is undone after the run, with two exceptions. A library's object that it has created, such as
an open file, stays. What it has added to a container reaches the user, but no later run.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from ..experiments.callbacks import state_owner
from ..experiments.experiment import Experiment
from ..python_state.packing import pack, unpack
from ..python_state.places import Change, Place, undone
from ..util.callers import set_context_var
from .user_state import UserState, is_resource


class Additions:
    """What the runs of one call have added to the user's containers."""

    def __init__(self) -> None:
        self._places: dict[int, Place] = {}
        """By the id of each container that has grown. They remember what it held at first."""
        self._pending: list[tuple[Any, Any]] = []

    def add(self, container: Any, place: Place, items: Any) -> None:
        self._places.setdefault(id(container), place)
        self._pending.append((container, items))

    def hidden_from[T](self, results: Iterator[T]) -> Iterator[T]:
        """Yield the results. The containers hold the additions only while none is computed."""
        while True:
            with self._hidden():
                try:
                    result = next(results)
                except StopIteration:
                    return
            yield result

    @contextmanager
    def _hidden(self) -> Generator[None]:
        shown = [
            Change(place, key, value)
            for place in self._places.values()
            for key, value in place.changes().items()
            if not is_resource(value)
        ]
        try:
            with undone(shown), set_context_var(_ADDITIONS, self):
                yield
        finally:
            for container, items in self._pending:
                _extend(container, items)
            self._pending.clear()


_ADDITIONS = ContextVar[Additions | None]("additions", default=None)
"""It is None in a process that only runs cells for another, where nobody reads the containers."""


@contextmanager
def undoing_callbacks(experiment: Experiment) -> Generator[None]:
    """Undo what the block's run changes of the user's objects, if it has a callback."""
    callbacks = [each for each in experiment.track if callable(each)]
    if not callbacks:
        yield
        return
    start = UserState.with_callbacks(experiment, callbacks)
    owners = [owner for owner in map(state_owner, callbacks) if owner is not None]
    states: list[tuple[Any, Any]] = []
    for owner in owners:  # Only a `state_dict` covers the objects of libraries.
        with suppress(Exception):  # As in a checkpoint, a mistake in it must not cost the run.
            states.append((owner, pack({("", None): owner.state_dict()}, {}, in_memory=True)))
    try:
        yield
    finally:
        changes = start.changes()
        for owner, state in states:
            with suppress(Exception):
                owner.load_state_dict(unpack(state, {"": None})["", None])
        start.undo()
        additions = _ADDITIONS.get()
        for (path, key), value in changes.items():
            if start.holds_hooks(path):
                continue
            container = start.objects[path]
            if is_resource(value):
                start.put({(path, key): value})
            elif additions is not None and (items := added_items(container, key, value)):
                additions.add(container, start.place(path), items)


def added_items(container: object, key: Any, value: Any) -> Any:
    """Return what a change of a `Baseline` would add to a container, if it only adds."""
    if isinstance(container, dict):
        return {} if key in container else {key: value}
    if isinstance(container, set):
        return set(value) - container
    if not isinstance(container, list | deque):
        return None
    has_same_start = all(one is other for one, other in zip(container, value, strict=False))
    return value[len(container) :] if has_same_start else None


def _extend(container: Any, items: Any) -> None:
    if isinstance(container, dict):
        for key, value in items.items():
            # Each run makes its own list in a `defaultdict`.
            if isinstance(value, list | set | dict) and type(container.get(key)) is type(value):
                container[key] = copy.copy(container[key])  # The user may have kept that run's.
                _extend(container[key], value)
            else:
                container[key] = value
    elif isinstance(container, set):
        container.update(items)
    else:
        container.extend(items)
