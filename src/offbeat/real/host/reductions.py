"""Selection of the all-reduce algorithm or backend for each group of nodes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any

from torch import Tensor

from ...collectives import (
    BACKENDS,
    SHARED,
    Algorithm,
    algorithm_for,
    is_unchunked,
    shared_all_reduce,
)
from ...core.node import Node
from ...core.suspensions import Group
from ...tensors.parameters import Dense, as_flat_tensor
from .records import Records

if TYPE_CHECKING:
    from .process_groups import ProcessGroups


class Reductions:
    """Dispatches the all-reduce calls of one host.

    Args:
        name: An algorithm from `offbeat.collectives.ALGORITHMS`.
        placement: The host of each node.
        records: Counts the bytes that a backend sends.
        make_groups: Creates the process groups if `name` is a backend. They reduce large vectors.
    """

    def __init__(
        self,
        name: str,
        placement: Sequence[int],
        records: Records,
        make_groups: Callable[[], ProcessGroups],
    ) -> None:
        self._name, self._placement, self._records = name, placement, records
        self._machines: Sequence[int] = ()
        self._algorithms: dict[Group, Algorithm] = {}
        self._groups = make_groups() if name in BACKENDS else None

    def locate(self, machines: Sequence[int]) -> None:
        """Set the machine ID of each host. The IDs are arbitrary."""
        self._machines = machines
        self._algorithms.clear()

    def all_reduce(
        self, node: Node, values: Dense, group: Group, tag: tuple[int, int], *, read_only: bool
    ) -> Awaitable[Tensor]:
        """Return the mean of `values` over a group. They must not change until it completes."""
        algorithm = self._algorithms.get(group)
        if algorithm is None:
            machines = {self._machines[self._placement[rank]] for rank in group}
            algorithm = algorithm_for(self._name, on_one_machine=len(machines) == 1)
            self._algorithms[group] = algorithm
        groups = self._groups
        if groups and not is_unchunked(len(group), values.nbytes) and groups.can_run(group, tag):
            # The backend bypasses the transport, so count what its two exchanges send.
            self._records.bytes_sent += 2 * values.nbytes * (len(group) - 1) // len(group)
            return groups.all_reduce(node, as_flat_tensor(values), group, tag)
        if algorithm is SHARED:  # This algorithm accepts a vector in pieces, without joining them.
            return shared_all_reduce(node, values, group, tag, read_only=read_only)
        return algorithm.run(node, as_flat_tensor(values), group, tag)

    @property
    def uses_backend(self) -> bool:
        """Whether large vectors are reduced by Gloo or NCCL."""
        return self._groups is not None

    @property
    def busy(self) -> bool:
        """Whether a backend reduction is in progress."""
        return self._groups is not None and self._groups.busy

    def handle(self, message: Any) -> bool:
        """Pass a control message to the backend, and return whether it was handled."""
        return self._groups is not None and self._groups.handle(message)

    def reset(self) -> None:
        """Abort all backend reductions in progress."""
        if self._groups is not None:
            self._groups.reset()
