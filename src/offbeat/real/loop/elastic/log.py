"""A totally ordered log in a c10d store, from which every rank derives the job's membership.

The log uses these keys:

entry/N      written once with `claim`, so a writer that dies leaves no gap
floor        the first entry that has not been deleted
snapshot/N   the `MembershipState` before entry N

Each process runs two threads. One appends its events, or an empty entry as a heartbeat. The other
applies all entries in order, detects silent processes, and replaces old entries with a snapshot.
"""

from __future__ import annotations

import json
import queue
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from torch.distributed import Store

from ....encoding import decode, encode
from ....util.errors import RunError
from ...rendezvous.store import claim, discard, follow
from .membership_state import Effect, Entry, MembershipState

SNAPSHOT_INTERVAL = 512
"""Entries between two snapshots."""
MISSED_HEARTBEATS = 30
"""A process is removed after this many heartbeat intervals without an entry."""


class JobLog:
    """Appends this process's events, and applies the entries of all processes to `state`.

    Args:
        connect: Opens a connection to the store.
        state: The state before the first entry.
        token: Identifies this incarnation of the worker.
        lock: Held while `state` changes.
        heartbeat: Seconds between heartbeats.
        on_effects: Called under the lock after each entry since the registration.
        on_error: Called if the log can no longer be used.
    """

    def __init__(
        self,
        connect: Callable[[], Store],
        state: MembershipState,
        rank: int,
        *,
        shard: int,
        token: str,
        lock: threading.RLock,
        heartbeat: float,
        on_effects: Callable[[list[Effect]], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        self.state, self.token, self._shard = state, token, shard
        self._connect, self._rank, self._lock, self._heartbeat = connect, rank, lock, heartbeat
        self._on_effects, self._on_error = on_effects, on_error
        self._events = queue.SimpleQueue[list[Any]]()
        self._missed_heartbeats: dict[tuple[str, int], int] = {}
        """The heartbeat intervals since each process's last entry, by (token, shard)."""
        self._checked_at = time.monotonic()
        self._snapshot: tuple[int, bytes] | None = None
        """The latest snapshot's entry index and encoded state. `_compact` publishes it later."""
        self._threads: list[threading.Thread] = []

    def register(self, machine: str, addresses: str) -> None:
        """Read the log to its end, add this process to the job, and start following the log."""
        store, rank = self._connect(), self._rank
        store.compare_set("floor", "", "0")  # Create the key if it does not exist.
        while True:
            start = self.state.length
            registration = Entry(
                rank, self.token, start, [["register", machine, addresses]], self._shard
            )
            # This returns the entries from `start` on. The last one is the registration.
            entries = claim(store, "entry", start, json.dumps(registration).encode())
            # If older entries were deleted, skip ahead to the snapshot that replaces them.
            while (floor := int(store.get("floor"))) > self.state.length:
                # Unlike `get`, this does not block if the snapshot was deleted meanwhile.
                if (snapshot := store.compare_set(f"snapshot/{floor}", "-", "-")) != b"-":
                    self.state = decode(snapshot)
            if (index := start + len(entries) - 1) >= floor:
                break
            store.delete_key(_entry_key(index))  # No process reads below the floor, so try again.
        effects: list[Effect] = []
        for data in entries[self.state.length - start :]:
            effects = self.state.apply(Entry(*json.loads(data)))
        with self._lock:
            self._on_effects(effects)
        for work, connection in ((self._read, store), (self._write, self._connect())):
            thread = threading.Thread(
                target=self._run, args=(work, connection), name="offbeat-log", daemon=True
            )
            self._threads.append(thread)
            thread.start()

    def append(self, *event: Any) -> None:
        """Queue an event without blocking."""
        self._events.put(list(event))

    def close(self) -> None:
        self.append("exit")
        while self._threads:
            self._threads.pop().join(5.0)

    @property
    def _is_registered(self) -> bool:
        return self.state.find(self._rank, self.token) is not None

    def _is_own(self, entry: Entry) -> bool:
        return (entry.token, entry.shard) == (self.token, self._shard)

    def _run(self, work: Callable[[Store], None], store: Store) -> None:
        try:
            work(store)
        except Exception as error:
            self._on_error(error)

    def _write(self, store: Store) -> None:
        index = 0
        while True:
            try:
                events = [self._events.get(timeout=self._heartbeat)]
            except queue.Empty:
                events = []
            while not self._events.empty():
                events.append(self._events.get())
            if not self._is_registered:
                return
            data = json.dumps(Entry(self._rank, self.token, self.state.length, events, self._shard))
            # Start after this process's last entry, or `claim` could mistake it for this one.
            index = max(index + 1, self.state.length)
            index += len(claim(store, "entry", index, data.encode())) - 1
            if ["exit"] in events:
                return

    def _read(self, store: Store) -> None:
        store.set_timeout(timedelta(days=1))  # The training thread enforces the timeout.
        while self._is_registered:
            index = self.state.length
            *entries, floor = follow(store, "entry", index, "floor")
            if int(floor) > index:
                # Entries that this process has not read were deleted, so it must have been removed.
                raise RunError(
                    f"rank {self._rank} was removed from the job while it was unresponsive; "
                    "restart it to rejoin"
                )
            for data in entries:
                if self._is_registered:
                    self._apply(store, Entry(*json.loads(data)), int(floor))

    def _apply(self, store: Store, entry: Entry, floor: int) -> None:
        with self._lock:
            self._on_effects(self.state.apply(entry))
        self._detect_failures(entry)
        if self.state.length % SNAPSHOT_INTERVAL == 0:
            if self._is_own(entry):  # Exactly one process compacts.
                self._compact(store, floor)
            self._snapshot = self.state.length, encode(self.state)

    def _detect_failures(self, entry: Entry) -> None:
        """Remove the processes that have been silent for too many heartbeat intervals.

        An interval counts only when an entry of this process arrives, so a local pause is harmless.
        """
        self._missed_heartbeats[entry.token, entry.shard] = 0
        if not self._is_own(entry) or time.monotonic() - self._checked_at < 0.9 * self._heartbeat:
            return
        self._checked_at = time.monotonic()
        before, self._missed_heartbeats = self._missed_heartbeats, {}
        for rank, process in self.state.processes.items():
            keys = [(process.token, shard) for shard in range(self.state.shards)]
            self._missed_heartbeats |= {key: before.get(key, 0) + 1 for key in keys}
            if any(self._missed_heartbeats[key] > MISSED_HEARTBEATS for key in keys):
                reason = f"it sent no heartbeat for {MISSED_HEARTBEATS * self._heartbeat:g} s"
                self.append("remove", rank, process.incarnation, reason)

    def _compact(self, store: Store, floor: int) -> None:
        """Delete the entries before the previous snapshot, if every live process has read them."""
        index, snapshot = self._snapshot or (0, b"")
        cursors = (c for p in self.state.processes.values() for c in p.shards.cursors.values())
        if index <= floor or any(cursor < index for cursor in cursors):
            return
        store.set(f"snapshot/{index}", snapshot)  # pyright: ignore[reportArgumentType]
        if int(store.compare_set("floor", str(floor), str(index))) == index:
            discard(store, [f"snapshot/{floor}", *map(_entry_key, range(floor, index))])


def _entry_key(index: int) -> str:
    return f"entry/{index}"
