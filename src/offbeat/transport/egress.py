"""Egress scheduling: send large remote frames one at a time when that costs no throughput.

Connections that send at the same time share the line, so that two models of the same size both
arrive when both are through. In turns the first arrives in half that time, and the second no later:
if it is this host's line that is full. Where the others' lines are slower than this one, more gets
through if they are written to together. Which it is shows in what arrived per second, while one
connection wrote alone and while several did, and that is tried anew every minute. What was written
would not tell: the system takes the first part of every frame at once, whatever the line does.

Whoever has its turn may get little through all the same, for the other end has its turns too. Then
the next one writes along: else both would wait for a third, and their lines be idle.
"""

from __future__ import annotations

import math
import socket
import threading
import time
from collections import deque
from typing import Protocol

LARGE = 1 << 16
"""Bytes of a frame that waits for its turn; shorter ones go at once."""
SOON = 0.01
"""Seconds. What leaves later than that the system is not to have yet, or it would still be sending
when the connection has had its turn."""
LEAST = 1 << 17
"""Bytes that the system may have all the same."""
WORTH = 1.25
"""By this factor more must get through together for turns to be given up."""
ENOUGH = 0.05
"""Seconds of writing that tell how much gets through."""
REMEMBERED = 10
"""So many times of that length."""
BRIEF = 0.01
"""Seconds that tell how much gets through just now."""
LONGEST = 5.0
"""Seconds that anyone waits, who says nothing meanwhile: others take silence for an end."""
VALID = 60.0
"""Seconds after which it is tried anew how much gets through."""


def limit_unsent(sock: socket.socket, bandwidth: float) -> None:
    """Have the system take no more than leaves soon, at so many bytes a second."""
    most = max(LEAST, min(int(SOON * bandwidth), 1 << 30))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, most)


class Writer(Protocol):
    """A connection to another machine."""

    @property
    def written(self) -> int:
        """Bytes so far."""
        ...

    @property
    def arrived(self) -> int:
        """How many of them have arrived; all, if it is gone."""
        ...

    def go_on(self) -> None:
        """Its turn has come: write from now on. In any thread, with no lock held."""
        ...


class _Throughput:
    """The most that arrived per second lately.

    Less says nothing of this host's line: a receiver's may be full of what others send to it.

    Args:
        enough: seconds over which it is measured.
        remembered: how many measurements are lately.
    """

    def __init__(self, enough: float = ENOUGH, remembered: int = REMEMBERED) -> None:
        self._enough = enough
        self._bytes = self._seconds = 0.0
        self._rates: deque[float] = deque(maxlen=remembered)

    def add(self, count: int, seconds: float) -> None:
        self._bytes += count
        self._seconds += seconds
        if self._seconds >= self._enough:
            self._rates.append(self._bytes / self._seconds)
            self._bytes = self._seconds = 0.0

    @property
    def most(self) -> float | None:
        """Bytes per second; None while nobody has written for long enough."""
        return max(self._rates, default=None)


class Turns:
    """Whose turn it is, among the connections of one host.

    Args:
        longest: seconds that anyone waits, or that a turn lasts if others wait; never more than
            `LONGEST`.
        little: so much of what got through lately is little; then the next one's turn begins too.
            What is written is acknowledged by fits and starts.
    """

    def __init__(self, longest: float = math.inf, little: float = 0.5) -> None:
        self._longest, self._little = longest, little
        self._lock = threading.Lock()
        self._writing: dict[Writer, float] = {}
        """Those whose turn it is, with the time at which it began."""
        self._arrived: dict[Writer, int] = {}
        """Of those with something on its way, how much had arrived at the last look."""
        self._waiting: deque[tuple[Writer, float]] = deque()
        """The next one first, with the time at which it came."""
        self._ahead: dict[Writer, int] = {}
        """The same of those who wait: the system may take the beginning of what is not read."""
        self._alone, self._together = _Throughput(), _Throughput()
        self._now = _Throughput(BRIEF, 1)
        self._seen = self._tried = time.monotonic()
        self._over = False

    def take(self, writer: Writer) -> bool:
        """Whether it is its turn; if not, it will be told to go on."""
        now = time.monotonic()
        with self._lock:
            writes = writer in self._writing
            if writes and (not self._waiting or now - self._seen < BRIEF):
                return True
            if not writes and all(waiting is not writer for waiting, _ in self._waiting):
                self._waiting.append((writer, now))
            admitted = self._next(now)
        return self._tell(admitted, writer) or writes

    def leave(self, writer: Writer) -> None:
        """It has nothing more to write, or is gone."""
        now = time.monotonic()
        with self._lock:
            self._look(now)
            self._writing.pop(writer, None)
            self._waiting = deque(entry for entry in self._waiting if entry[0] is not writer)
            admitted = self._next(now)
        self._tell(admitted)

    def look(self, now: float) -> None:
        """Let others write along, if it is time; to be called often."""
        with self._lock:
            admitted = self._next(now)
        self._tell(admitted)

    def end(self) -> None:
        """From now on nobody waits: what is not written soon is lost."""
        self._over = True
        self.look(time.monotonic())

    def _tell(self, admitted: set[Writer], asking: Writer | None = None) -> bool:
        for writer in admitted:
            if writer is not asking:
                writer.go_on()
        return asking in admitted

    def _next(self, now: float) -> set[Writer]:
        """Those whose turn begins now."""
        self._look(now)
        admitted: set[Writer] = set()
        while self._waiting:
            writer, came = self._waiting[0]
            # Whoever has many frames would wait so long for each of them, while one turn goes on.
            since = min([came, *self._writing.values()])
            may_wait = now - since < min(self._longest, LONGEST) and not self._over
            if self._writing and may_wait and self._is_full(now):
                break
            self._waiting.popleft()
            self._writing[writer] = now
            self._arrived.setdefault(writer, writer.arrived)
            admitted.add(writer)
        return admitted

    def _look(self, now: float) -> None:
        """Take in what has arrived since the last time, also of those that have written it all."""
        before = sum(self._arrived.values())
        self._arrived = {writer: writer.arrived for writer in self._arrived}
        count, seconds = sum(self._arrived.values()) - before, now - self._seen
        ahead = {writer: writer.arrived for writer, _ in self._waiting}
        if self._writing:
            how = self._alone if len(self._arrived) == 1 else self._together
            how.add(count, seconds)
            beside = sum(ahead[w] - self._ahead[w] for w in ahead.keys() & self._ahead.keys())
            self._now.add(count + beside, seconds)
        else:
            self._now = _Throughput(BRIEF, 1)
        self._ahead = ahead
        for writer in [w for w, count in self._arrived.items() if count >= w.written]:
            if writer not in self._writing:
                del self._arrived[writer]
        self._seen = now

    def _is_full(self, now: float) -> bool:
        """Whether no more would get through this host's line if another wrote along."""
        if now - self._tried >= VALID:
            self._tried, self._alone, self._together = now, _Throughput(), _Throughput()
        alone, together = self._alone.most, self._together.most
        if together is None or alone is None:
            return together is not None
        if (rate := self._now.most) is not None and rate < self._little * alone:
            return False  # The other end is busy with others, or gone.
        return together < WORTH * alone
