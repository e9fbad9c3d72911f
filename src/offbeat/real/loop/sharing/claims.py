"""Decide which worker gets each batch of an epoch, so that each is used exactly once.

A shard's owner claims its batches from the front, and other workers claim them from the back. Each
claim is one compare-and-set of the shard's key in the store. The value of that key is
"front back tail worker checksum": the `Unclaimed` range, the last worker to change it, and a
checksum of the shard's batches. A missing key means that no batch has been claimed.

A *shard* is the list of one worker's batches. A *window* is the batches of one optimizer step, and
the *tail* is an incomplete last window. `BatchLoop` makes its claims through a `Reserve`.

Workers also publish events for each loop: "empty N" when worker N's shard has no window left to
take over, and "left N" when worker N has left the loop.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, NamedTuple

from ....util.errors import RunError
from .loading import Shards, checksum
from .store import JobStore


class Unclaimed(NamedTuple):
    """The unclaimed batches `front:back` of a shard. Batches from `tail` on stay with its owner."""

    front: int
    back: int
    tail: int


class Shard:
    """One worker's batches, and the `value` of their key in the store, as last seen."""

    def __init__(
        self, store: JobStore, loop: int, owner: int, batches: list[Any], value: str = ""
    ) -> None:
        self.batches, self.owner = batches, owner
        self._store, self._loop, self._value = store, loop, value
        self._checksum = checksum(batches)

    @property
    def unclaimed(self) -> Unclaimed:
        """The unclaimed batches, as of this worker's last claim."""
        if not self._value:
            return Unclaimed(0, len(self.batches), len(self.batches))
        front, back, tail, _, stored_checksum = map(int, self._value.split())
        # Only the first ranks of workers publish checksums, so only they compare them.
        if stored_checksum != self._checksum and self._store.is_first_rank:
            raise RunError(
                f"the ranks disagree on the batches of worker {self.owner}; the sampler's order "
                "must follow from its seed, epoch and rank alone, or see --balance-batches"
            )
        return Unclaimed(front, back, tail)

    def claim_front(self, count: int) -> range:
        """Claim up to `count` batches as the owner."""
        before, after = self._change(lambda u: u._replace(front=min(u.front + count, u.back)))
        if after.front > before.front and after.front == after.back:  # It took the last batch.
            self._store.note(self._loop, f"empty {self.owner}")
        return range(before.front, after.front)

    def claim_back(self, count: int, window: int, shareable: range) -> range:
        """Claim up to `count` batches, in whole windows, from the end of `shareable`."""

        def after_claim(now: Unclaimed) -> Unclaimed:
            # The first claim from the back sets the tail, and later ones keep it.
            tail = shareable.stop if now.back == len(self.batches) else now.tail
            back = min(now.back, tail)
            available = back - max(now.front, shareable.start)
            taken = min(count, available) // window * window
            return Unclaimed(now.front, back - taken, tail) if taken > 0 else now

        before, after = self._change(after_claim)
        return range(after.back, min(before.back, after.tail)) if after != before else range(0)

    def _change(self, change: Callable[[Unclaimed], Unclaimed]) -> tuple[Unclaimed, Unclaimed]:
        """Apply `change` atomically, retrying after a race. Return the old and the new range."""
        while True:
            before = self.unclaimed
            after = change(before)
            if after == before:
                break
            # The worker's index distinguishes its claim from an identical one by another worker.
            claim = f"{after.front} {after.back} {after.tail} {self._store.worker} "
            key, desired = f"{self._loop}/shard/{self.owner}", f"{claim}{self._checksum}"
            self._value = self._store.compare_set(key, self._value, desired)
            if self._value.startswith(claim):
                break
        return before, after


class ShardSearch:
    """Claims batches from other workers' shards, skipping those that were reported as empty.

    Args:
        shareable: The batches after a shard's first window and before its tail.
    """

    def __init__(
        self, store: JobStore, loop: int, shards: Shards, window: int, shareable: range
    ) -> None:
        self._store, self._loop, self._shards = store, loop, shards
        self._window, self._shareable = window, shareable
        self._candidates = [(store.worker + n) % store.workers for n in range(1, store.workers)]
        self._shard: Shard | None = None
        self._allowed = shareable
        """The batches of `_shard` that may be claimed, which can include its first window."""
        self.remaining = 0
        """The number of batches that remained in the shard after the last claim."""

    def claim(self, count: int) -> list[Any]:
        """Return up to `count` batches, or none if no worker has a window left."""
        while (shard := self._shard or self._next_shard()) is not None:
            if claimed := shard.claim_back(count, self._window, self._allowed):
                self._shard = shard
                self.remaining = claimed.start - max(shard.unclaimed.front, self._allowed.start)
                return shard.batches[claimed.start : claimed.stop]
            self._shard = None
            self._store.note(self._loop, f"empty {shard.owner}")
        return []

    def _next_shard(self) -> Shard | None:
        """Return the next worker's shard that may have an unclaimed window, or None."""
        store, shards = self._store, self._shards
        while self._candidates:
            events = store.events(self._loop)
            self._candidates = [
                owner for owner in self._candidates if f"empty {owner}" not in events
            ]
            if not self._candidates:
                break
            owner = self._candidates.pop(0)
            value = store.get(f"{self._loop}/shard/{owner}")
            front, back = map(int, value.split()[:2]) if value else (0, self._window)
            if back - front < self._window:  # Never true of a shard without claims.
                store.note(self._loop, f"empty {owner}")
                continue
            # A worker that has yet to leave the previous loop does not keep its first window.
            previous = store.events(self._loop - 1) if front == 0 else ()
            is_late = f"left {store.worker}" in previous and f"left {owner}" not in previous
            takes_first = is_late and self._shareable.start == self._window
            self._allowed = range(self._shareable.stop) if takes_first else self._shareable
            # If each rank of a worker has its own shard, take that of the owner's matching rank.
            per_worker = shards.count // store.workers
            batches = shards.batches(owner * per_worker + shards.index % per_worker)
            return Shard(store, self._loop, owner, batches, value)
        return None


class Reserve[T]:
    """Items that this rank has claimed but not used. It claims ahead if store requests are slow.

    Args:
        claim: Returns up to that many items, and none only if there will be no more.
        on_claim: Called with each result, in the training thread.
    """

    def __init__(
        self,
        store: JobStore,
        claim: Callable[[int], list[T]],
        on_claim: Callable[[list[T]], None] = lambda items: None,
    ) -> None:
        self._store, self._claim, self._on_claim = store, claim, on_claim
        self._pending: Future[list[T]] | None = None
        self._is_exhausted = False
        self.items: list[T] = []

    def take(self, window: int, spare: Callable[[], int] = lambda: 0) -> list[T]:
        """Return the items of one step, or fewer if there are no more.

        Args:
            spare: Returns the number of extra items to claim ahead, even if requests are fast.
        """
        self._store.begin_step()
        items_ahead = window * self._store.ahead
        while not self._is_exhausted and len(self.items) < max(window + items_ahead, spare() + 1):
            count = max(window, items_ahead)
            self._pending = self._pending or self._store.submit(lambda n=count: self._claim(n))
            if len(self.items) >= window and not self._pending.done():
                break  # This step has its items, so leave the claim running in the background.
            claimed, self._pending = self._pending.result(), None
            self.items, self._is_exhausted = self.items + claimed, not claimed
            self._on_claim(claimed)
        taken, self.items = self.items[:window], self.items[window:]
        return taken
