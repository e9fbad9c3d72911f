"""An all-gather through the job's store that runs in the background and cannot hang.

Each rank has a key, whose first value is final, because `compare_set(key, "", value)` writes only a
missing key. A rank that times out fills the missing keys with `ABSENT`, so all ranks read the same
values, no matter when they arrive.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Sequence
from typing import Any

from ...rendezvous.torchrun import Rank

ABSENT = b"absent"
_MAX_POLL_SECONDS = 0.02


class Exchange:
    """Posts this rank's value, and collects those of all ranks.

    Args:
        stale: Keys of earlier exchanges. They are deleted if all ranks have posted to this one,
            since no rank can then still be reading them.
    """

    def __init__(self, job: Rank, name: str, value: bytes, stale: Sequence[str] = ()) -> None:
        self._store: Any = job.store
        self._keys = [f"{name}/{rank}" for rank in range(job.size)]
        self.key = self._keys[job.rank]
        self._values = [ABSENT] * job.size
        self._stop_waiting, self._is_collected = threading.Event(), threading.Event()
        """The caller sets the first to give up on missing values. The thread sets the second."""
        self._is_cancelled = False
        self.thread = threading.Thread(
            target=self._run, args=(value, stale), name="offbeat-balance", daemon=True
        )
        self.thread.start()

    def result(self, timeout: float) -> list[bytes]:
        """Return all values, with `ABSENT` for the ranks that have not posted theirs in time."""
        self._is_collected.wait(timeout)
        self._stop_waiting.set()
        self._is_collected.wait()
        return self._values

    def cancel(self) -> None:
        """Stop collecting. This rank's value is still posted, since other ranks may need it."""
        self._is_cancelled = True
        self._stop_waiting.set()

    def _run(self, value: bytes, stale: Sequence[str]) -> None:
        try:
            with contextlib.suppress(RuntimeError, OSError):  # The store ends with rank 0.
                self._store.compare_set(self.key, "", value)
                self._collect()
                if ABSENT not in self._values:
                    for key in stale:
                        self._store.delete_key(key)
        finally:
            self._is_collected.set()

    def _collect(self) -> None:
        # Poll, because a blocking wait would hold the connection that the script's own calls need.
        pause = 0.001
        while not (self._is_cancelled or self._store.check(self._keys)):
            if self._stop_waiting.wait(pause) and not self._is_cancelled:
                for key in self._keys:
                    self._store.compare_set(key, "", ABSENT)
            pause = min(1.5 * pause, _MAX_POLL_SECONDS)
        if not self._is_cancelled:
            self._values = self._store.multi_get(self._keys)
            self._is_collected.set()
