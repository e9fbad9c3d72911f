"""Requests to the job's store. If its latency is high, they run ahead in a background thread.

Shared loops coordinate only through this key-value store: they claim batches and publish learning
rates in it. With a slow store, `ahead` tells them how many steps early to `submit` a request, so
that no step waits for it.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import statistics
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from torch.distributed import PrefixStore

from ....util.errors import RunError
from ...rendezvous.rendezvous import Rendezvous

NEAR, NEGLIGIBLE_FRACTION = 0.001, 0.01
"""Requests do not run ahead if a round trip is below `NEAR` seconds, or this fraction of a step."""
ROUND_TRIPS_PER_REQUEST = 8
"""The number of round trips that a request may take, including its time in the queue."""
_MISSING = "?"


class JobStore:
    """Atomic operations on the keys of a job. No worker waits for another.

    The first rank of a worker performs each operation and passes the result to the worker's other
    ranks, so that they all take the same decisions. Their requests therefore always block.

    Raises:
        RunError: If the store lacks an operation.
    """

    def __init__(self, ranks: Rendezvous, workers: int) -> None:
        self.workers, self.worker_size = workers, ranks.size // workers
        self.worker, rank_in_worker = divmod(ranks.rank, self.worker_size)
        self.is_first_rank = rank_in_worker == 0
        self._store: Any = PrefixStore("share", ranks.store)  # Its stubs lack `append`.
        self._rank = ranks.rank
        self._operation_numbers, self._round_trip = itertools.count(), self._probe()
        self._thread, self._pending = ThreadPoolExecutor(1, "offbeat-sharing"), deque[Future[Any]]()
        self._step_starts = deque[float](maxlen=6)
        """The start times of the latest steps."""

    def _probe(self) -> float:
        """Check that the store has all required operations, and return its round-trip time."""
        store, key, times = self._store, f"probe/{self._rank}", list[float]()
        try:
            store.append(key, "0")
            store.add(key, 1)
            for _ in range(3):
                start = time.monotonic()
                store.compare_set(key, _MISSING, _MISSING)
                times.append(time.monotonic() - start)
            store.delete_key(key)
        except RuntimeError as error:
            raise RunError(
                "sharing batches needs a store with add, append, compare_set and delete_key, but "
                f"the job's failed ({str(error).partition(chr(10))[0]}); use the default TCPStore"
            ) from None
        return min(times)

    # Running ahead

    def begin_step(self) -> None:
        self._step_starts.append(time.monotonic())

    @property
    def _step_seconds(self) -> float:
        gaps = [b - a for a, b in itertools.pairwise(self._step_starts)]
        return statistics.median(gaps) + 1e-4 if gaps else math.inf

    @property
    def ahead(self) -> int:
        """The number of steps by which a request must precede its use, or zero if it blocks."""
        if self._round_trip < NEAR or self.worker_size > 1:
            return 0
        ratio = self._round_trip / self._step_seconds
        return math.ceil(ROUND_TRIPS_PER_REQUEST * ratio) if ratio >= NEGLIGIBLE_FRACTION else 0

    def is_outdated(self, read_at: float) -> bool:
        """Return whether a reply is much older than one step, because this rank has paused."""
        age = time.monotonic() - read_at
        return age > 2 * (ROUND_TRIPS_PER_REQUEST * self._round_trip + self._step_seconds)

    def submit[T](self, task: Callable[[], T]) -> Future[T]:
        """Run a task after all earlier ones, in the background if `ahead`. Raise their errors."""
        if self.ahead:
            while self._pending and self._pending[0].done():
                self._pending.popleft().result()
            self._pending.append(future := self._thread.submit(task))
            return future
        self.wait()
        (done := Future[T]()).set_result(task())
        return done

    def wait(self) -> None:
        while self._pending:
            self._pending.popleft().result()

    def submit_cleanup(self, task: Callable[[], object]) -> None:
        """Run a task that nothing waits for. It may fail, since the store may end with the job."""
        with contextlib.suppress(RuntimeError, RunError):
            if self._round_trip >= NEAR:
                self._thread.submit(task)
            else:
                task()

    def close(self) -> None:
        self._thread.shutdown(wait=False, cancel_futures=True)

    # Operations

    def add(self, key: str, amount: int) -> int:
        return int(self._perform(lambda: str(self._store.add(key, amount))))

    def compare_set(self, key: str, expected: str, desired: str) -> str:
        """Set a key if it holds `expected`, where "" matches a missing key. Return its value."""
        return self._perform(lambda: self._store.compare_set(key, expected, desired).decode())

    def get(self, key: str) -> str:
        """Return a key's value, or an empty string if it is missing."""
        # The store's `get` blocks on a missing key, whereas its `compare_set` returns `expected`.
        value = self.compare_set(key, _MISSING, _MISSING)
        return "" if value == _MISSING else value

    def note(self, loop: int, event: str) -> None:
        """Append an event, such as "left 2", to a loop's log. `events` reads the whole log."""
        with contextlib.suppress(RuntimeError):  # After an error, the store may be gone.
            if self.is_first_rank:
                self._store.append(f"{loop}/events", f"{event}\n")

    def events(self, loop: int) -> set[str]:
        return set(self.get(f"{loop}/events").splitlines())

    def leave(self, loop: int, names: Sequence[str]) -> None:
        """Leave a loop. The last worker to do so deletes its keys, which have these names."""
        self.note(loop, f"left {self.worker}")
        if self.is_first_rank and self._store.add(f"{loop}/left", 1) == self.workers:
            keys = [f"{loop}/{name}" for name in (*names, "left", "events")]
            if self._round_trip < NEAR:
                for key in keys:
                    self._store.delete_key(key)
            else:
                self._delete_one_by_one(keys)

    def _delete_one_by_one(self, keys: list[str]) -> None:
        """Delete one key per task, so that the next loop's requests do not wait for all of them."""
        self._store.delete_key(keys.pop())
        if keys:
            self.submit_cleanup(lambda: self._delete_one_by_one(keys))

    def _perform(self, operation: Callable[[], str]) -> str:
        """Run an operation on the worker's first rank, and return the result on all its ranks."""
        number, store = next(self._operation_numbers), self._store
        try:
            if not self.is_first_rank:
                result = store.get(key := f"result/{self._rank}/{number}").decode()
                store.delete_key(key)
                return result
            result = operation()
            for sibling in range(self._rank + 1, self._rank + self.worker_size):
                store.set(f"result/{sibling}/{number}", result)
            return result
        except RuntimeError as error:
            raise RunError(
                f"rank {self._rank} cannot claim batches, because the job's store at MASTER_ADDR "
                "does not answer; check for an error on rank 0's machine"
            ) from error
