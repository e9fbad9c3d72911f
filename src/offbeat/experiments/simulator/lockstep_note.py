"""Tell the author of a method whose workers keep in step to declare `synchronous`."""

from __future__ import annotations

from ...core.method import Method
from ...core.node import Node
from ...core.suspensions import Group

MIN_ALL_REDUCES = 2
"""The number of all-reduces from which equal gradient counts get a note."""
_DECLARATIONS = {"synchronous", "keeps_pace"}


def declares_pace(method: Method) -> bool:
    """Return whether the method, or a class below `Method`, sets `synchronous` or `keeps_pace`."""
    owners = [method, *(base for base in type(method).__mro__ if base is not Method)]
    return any(_DECLARATIONS & getattr(owner, "__dict__", {}).keys() for owner in owners)


def undeclared_note(method: Method) -> str:
    return (
        f"{type(method).__name__} keeps its workers in step but does not declare `synchronous`, so "
        "its runs end like those of an asynchronous method, possibly within a round; if its "
        "workers always compute equally many gradients, set `synchronous = True` in the class, "
        "and otherwise False, and use a new directory"
    )


class LockstepWatch:
    """Sees whether all workers have computed equally many gradients at each all-reduce.

    Checkpoints do not store this, so a resumed run is judged by its later part.
    """

    def __init__(self, method: Method, workers: int) -> None:
        self._method, self._workers = method, workers
        self.is_active = workers > 1 and not declares_pace(method)
        """False once no note is possible."""
        self._open: dict[tuple[int, int], list[int]] = {}
        """By tag, the gradient counts of the workers that have entered an all-reduce."""
        self._completed = 0

    def enter(self, node: Node, group: Group, tag: tuple[int, int]) -> None:
        if len(group) != self._workers:
            return
        counts = self._open.setdefault(tag, [])
        counts.append(node.requests)
        if len(counts) == self._workers:
            del self._open[tag]
            self._completed += 1
            self.is_active = len(set(counts)) == 1

    @property
    def notes(self) -> list[str]:
        is_due = self.is_active and self._completed >= MIN_ALL_REDUCES
        return [undeclared_note(self._method)] if is_due else []
