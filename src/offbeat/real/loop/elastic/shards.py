"""Make the processes of a sharded worker appear as one member of a job.

Each process exchanges its shard with the matching processes of the other workers. The job sees a
request only once all of them have made it, so a reduction commits for all shards or for none.

`MembershipState` keeps one `Shards` per worker. See `Quorum` for requests, verdicts and epochs.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from ....collectives.algorithm import Tag
from ....collectives.elastic import Request, Verdict


class Endpoint(NamedTuple):
    machine: str
    addresses: str
    """The addresses at which a process listens, separated by spaces."""


@dataclass
class Shards:
    """The events that each of a worker's `count` processes has logged, by shard index."""

    count: int
    endpoints: dict[int, Endpoint] = field(default_factory=dict[int, Endpoint])
    cursors: dict[int, int] = field(default_factory=dict[int, int])
    """The number of log entries that each shard has read."""
    _pending: dict[Any, dict[int, Any]] = field(default_factory=dict[Any, dict[int, Any]])
    """For each key of `gather`, the (epoch, value) of the shards that have logged it."""
    _entered: dict[Tag, list[int]] = field(default_factory=dict[Tag, list[int]])
    """For each reduction, the shards that have entered it and have no verdict yet."""

    def gather(self, key: Any, shard: int, value: Any = None, epoch: int = 0) -> list[Any]:
        """Record a value. Return all shards' values once they are from the same epoch, else []."""
        pending = self._pending.setdefault(key, {})
        pending[shard] = epoch, value
        if len(pending) < self.count or any(other != epoch for other, _ in pending.values()):
            return []
        return [value for _, value in self._pending.pop(key).values()]

    def merge(self, shard: int, request: Request) -> Request | None:
        """Record a shard's request, and return the worker's request once it is complete."""
        if request.kind == "enter":
            self._entered.setdefault(request.tag, []).append(shard)
        if request.kind in ("enter", "suspect"):  # These take effect without the other shards.
            return request
        by_shard = self.gather((request.kind, request.tag), shard, request.unheard, request.epoch)
        unheard = tuple(sorted({rank for ranks in by_shard for rank in ranks}))
        return request._replace(unheard=unheard) if by_shard else None

    def recipient(self, verdict: Verdict) -> int | None:
        """Return the shard that a verdict is for, or None if it is for all.

        Processes can enter a reduction in different epochs, so each "enter" has its own rejection.
        """
        entered = self._entered.pop(verdict.tag, None)
        if verdict.accepted or not entered:
            return None
        if len(entered) > 1:
            self._entered[verdict.tag] = entered[:-1]
        return entered[-1]
