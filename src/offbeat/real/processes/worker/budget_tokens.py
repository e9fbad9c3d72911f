"""Tokens that enforce the gradient budget shared by all workers of a run.

A worker takes one token for each gradient, when it is completed or, with `budget.counts="begun"`,
before it begins. It computes no more when none is left. On one machine, the workers share a
`BudgetTokens` counter. On several, the coordinator owns that counter, and each process requests
tokens from it through `LeasedTokens`.
"""

from __future__ import annotations

import array
import math
import mmap
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from typing import Any

from ....system import shared_files

_CELLS = 512
"""The number of 8-byte cells in the counter. The count is the sum of all but the first."""
_IN_USE = 0
"""The index of the cell that holds the number of cells in use."""
_SHARED = 1
"""The index of the cell that any process may increment. Each later cell has a single owner."""


class BudgetTokens:
    """A counter of budget tokens, shared by the processes of one machine.

    The counter is in an anonymous file, which exists while any process holds it. Passing
    the object to a `multiprocessing.Process` shares the counter with the child. With an unlimited
    budget, each process increments its own cell. Otherwise, updates take a file lock, which the
    kernel releases if its holder is killed.
    """

    def __init__(self, allowed: float, taken: int = 0) -> None:
        fd = shared_files.create("offbeat-tickets", _CELLS * 8)
        self._map(fd, allowed)
        self._cells[_IN_USE] = 2
        self._own_cell = _SHARED
        self.set(taken)

    def _map(self, fd: int, allowed: float) -> None:
        self._fd, self._allowed = fd, allowed
        self._memory = mmap.mmap(fd, _CELLS * 8)
        self._cells = memoryview(self._memory).cast("q")

    def __reduce__(self) -> tuple[Callable[..., BudgetTokens], tuple[Any, ...]]:
        return _attach, (shared_files.for_child(self._fd), self._allowed)

    def take(self) -> int | None:
        """Take a token. Return the number taken before it, or None if the budget is exhausted."""
        if self._own_cell > _SHARED and self._allowed == math.inf:
            before = self.taken
            self._cells[self._own_cell] += 1
            return before
        with self._locked():
            before = self.taken
            if before >= self._allowed:
                return None
            self._cells[_SHARED] += 1
            return before

    def set(self, taken: int) -> None:
        """Set the number of tokens taken. No process may call `take` concurrently."""
        with self._locked():
            in_use = self._cells[_IN_USE]
            counts = [taken, *[0] * (in_use - 2)]  # The shared cell, and then the private ones.
            self._cells[_SHARED:in_use] = memoryview(array.array("q", counts))

    @property
    def taken(self) -> int:
        return sum(self._cells[_SHARED : self._cells[_IN_USE]])

    @property
    def spent(self) -> bool:
        return self.taken >= self._allowed

    def close(self) -> None:
        self._cells.release()
        self._memory.close()
        os.close(self._fd)

    @contextmanager
    def _locked(self) -> Generator[None]:
        shared_files.lock(self._fd)
        try:
            yield
        finally:
            shared_files.unlock(self._fd)

    def _claim_cell(self) -> None:
        """Claim a private cell, or use the shared one if none is free."""
        with self._locked():
            self._own_cell = _SHARED
            if self._cells[_IN_USE] < _CELLS:
                self._own_cell = self._cells[_IN_USE]
                self._cells[_IN_USE] += 1


def _attach(fd: int, allowed: float) -> BudgetTokens:
    """Attach to the counter in a process that has received its file descriptor."""
    tokens = BudgetTokens.__new__(BudgetTokens)
    tokens._map(fd, allowed)
    tokens._claim_cell()
    return tokens


class LeasedTokens:
    """Budget tokens granted by a remote coordinator and prefetched by this process.

    Args:
        request: Requests the given number of tokens.
        on_wait: Called before this thread blocks for a token and stops polling the transport.
    """

    PREFETCH_SECONDS = 0.1
    """Prefetch enough tokens for this many seconds."""

    def __init__(self, request: Callable[[int], None], on_wait: Callable[[], None]) -> None:
        self._request, self._on_wait = request, on_wait
        self._changed = threading.Condition()
        self._prefetched: deque[int] = deque()
        """The numbers of the prefetched tokens."""
        self._requested = 0
        self._is_exhausted = False
        self._take_times: deque[float] = deque(maxlen=64)

    def take(self) -> int | None:
        """Wait for a token. Return the number granted before it, or None if there are no more."""
        with self._changed:
            now = time.monotonic()
            self._take_times.append(now)
            # Request one token for now, plus as many as were taken in the last `PREFETCH_SECONDS`.
            recent = sum(now - then < self.PREFETCH_SECONDS for then in self._take_times)
            needed = 1 + recent - len(self._prefetched) - self._requested
            if needed > 0 and not self._is_exhausted:
                self._requested += needed
                self._request(needed)
            if not self._prefetched and not self._is_exhausted:
                self._on_wait()
                self._changed.wait_for(lambda: self._prefetched or self._is_exhausted)
            return self._prefetched.popleft() if self._prefetched else None

    @property
    def spent(self) -> bool:
        return self._is_exhausted and not self._prefetched

    def granted(self, numbers: Sequence[int], *, last: bool) -> None:
        """Add tokens that the coordinator sent. `last` means that no more will follow."""
        with self._changed:
            self._requested = max(0, self._requested - len(numbers))
            self._prefetched += numbers
            self._is_exhausted |= last
            self._changed.notify_all()

    def reset(self) -> None:
        """Discard the prefetched tokens and the end-of-budget flag after a rollback."""
        with self._changed:
            self._prefetched.clear()
            self._requested = 0
            self._is_exhausted = False

    def end(self) -> None:
        """Unblock `take` and stop requesting tokens."""
        self.granted((), last=True)
