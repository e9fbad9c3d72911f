"""The ranks that share loops, and the keys of one loop in the job's store."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable
from dataclasses import dataclass

from torch.distributed import PrefixStore

from ....core.method import Method
from ....util.errors import RunError
from ....util.notices import say
from ...rendezvous.rendezvous import Rendezvous

EARLY_EXIT = "early exit"
_MISSING = "?"


def require_shareable(method: Method) -> None:
    if not method.can_share_batches:
        raise ValueError(
            f"{type(method).__name__} cannot share batches, because its workers wait for each "
            "other; use an asynchronous method such as AsyncSGD or ADPSGD, or do not share"
        )


@dataclass(kw_only=True, eq=False)
class SharingJob:
    """One rank's view of a job whose loops may be shared.

    Args:
        ranks: All ranks of the job, or None if the method has `min_workers`.
    """

    method: Method
    ranks: Rendezvous | None
    worker: int
    workers: int
    loops: int = 0
    """The number of shared loops that have begun."""
    could_share: bool = False
    """Whether any of them was long enough to share, and ran to its end."""
    advice: str | None = None
    """Why a loop was not shared, for `report`."""

    @property
    def worker_size(self) -> int:
        return 1 if self.ranks is None else self.ranks.size // self.workers

    def open(self) -> LoopStore:
        """Return the store of the next loop. All ranks must run the same loops in order."""
        assert self.ranks is not None
        if self.ranks.rank // self.worker_size != self.worker:
            raise ValueError(
                f"rank {self.ranks.rank} belongs to worker {self.worker}, but sharing batches "
                "needs workers of consecutive ranks; shard over the last dimension of the mesh"
            )
        self.loops += 1
        return LoopStore(self, self.ranks)

    def report(self) -> None:
        """Tell the user, at the end of training, if sharing could not save time."""
        if self.advice is None and self.loops and not self.could_share:
            self.advice = "no batches were shared, because each loop had at most one step per rank"
        if self.advice is not None and self.ranks is not None and self.ranks.rank == 0:
            say(self.advice)
        self.loops, self.advice = 0, None


class LoopStore:
    """Atomic operations on the keys `name/index` of one loop. No worker waits for another.

    The first rank of a worker performs each operation and passes the result to the worker's other
    ranks, so that they all take the same decisions.
    """

    def __init__(self, job: SharingJob, ranks: Rendezvous) -> None:
        self.worker, self.workers, self.worker_size = job.worker, job.workers, job.worker_size
        self._store, self._rank = PrefixStore(f"share/{job.loops}", ranks.store), ranks.rank
        self.is_first_rank = ranks.rank % job.worker_size == 0
        self._names, self._operations = set[str](), itertools.count()

    def next_number(self, name: str) -> int:
        """Return the number of earlier calls with this name by all workers."""
        return int(self._perform(name, 0, lambda key: str(self._store.add(key, 1)))) - 1

    def compare_set(self, name: str, index: int, expected: str, desired: str) -> str:
        """Set a key if it holds `expected`, or is missing and that is empty. Returns its value."""
        compare_set = self._store.compare_set
        return self._perform(name, index, lambda key: compare_set(key, expected, desired).decode())

    def get(self, name: str, index: int = 0) -> str:
        """Return a key's value, or an empty string if it is missing."""
        value = self.compare_set(name, index, _MISSING, _MISSING)
        return "" if value == _MISSING else value

    def _perform(self, name: str, index: int, operation: Callable[[str], str]) -> str:
        self._names.add(name)
        number, store = next(self._operations), self._store
        try:
            if not self.is_first_rank:
                result = store.get(key := f"result/{self._rank}/{number}").decode()
                store.delete_key(key)
                return result
            result = operation(f"{name}/{index}")
            for sibling in range(self._rank + 1, self._rank + self.worker_size):
                store.set(f"result/{sibling}/{number}", result)
            return result
        except RuntimeError as error:
            raise RunError(
                f"rank {self._rank} cannot claim batches, because the job's store at MASTER_ADDR "
                "does not answer; check for an error on rank 0's machine"
            ) from error

    def note_early_exit(self) -> None:
        with contextlib.suppress(RuntimeError):  # After an error, the store may be gone.
            if self.is_first_rank:
                self._store.set(f"{EARLY_EXIT}/0", str(self.worker))

    def close(self) -> None:
        """Leave the loop. The last worker to do so deletes its keys."""
        with contextlib.suppress(RuntimeError):  # After an error, the store may be gone.
            if not self.is_first_rank or self._store.add("left/0", 1) < self.workers:
                return
            for name in (*self._names, "left", EARLY_EXIT):
                index = 0
                while self._store.delete_key(f"{name}/{index}"):
                    index += 1
