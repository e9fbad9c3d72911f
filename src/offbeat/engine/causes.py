"""The events that resume a suspended coroutine, as recorded in journals.

The scheduler passes a `Cause` to the executor whenever it resumes a task. A real run writes it to
the node's journal (`recording/journal.py`), from which replay repeats the same events.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple


class Kind(IntEnum):
    """The kind of event that resolved a suspension, as stored in a journal.

    Kinds that end in NOW were resolved immediately, without suspending the role.
    """

    GRADIENT = 1
    MESSAGE = 2
    MESSAGE_NOW = 3
    LOST = 4
    """A wait for a message ended with `PeerLost`."""
    LOST_NOW = 5
    CANCELLED = 6
    """A message cancelled a gradient request."""
    CANCELLED_NOW = 7
    WOKEN = 8
    """A sleep ended."""
    POLL = 9
    """The role polled its mailbox. `source` is -1 if no message matched."""
    CLOCK = 10
    """The role read the clock. The reading is the time of the journal entry."""
    DEPARTURE = 11
    """The node learned that a peer has failed or left. `sequence` is its round count, if known."""
    PARKED = 12
    """The worker stopped permanently at the start of a round."""
    RETUNED = 13
    """The optimizer's hyperparameters changed. `sequence` is the number of the change."""
    PAUSED = 14
    """The worker paused between two rounds, as for a checkpoint, until PROCEEDED."""
    PROCEEDED = 15
    ABSENT = 16
    """A departure that was known before the node started."""
    UNREAD = 17
    """A message was in the mailbox. If it is never read, it counts toward the final model."""
    RECONNECTED = 18
    """A new process took over a peer's rank. `sequence` is its incarnation."""


class Cause(NamedTuple):
    """The event that resumes a role. For a message, it includes the sender and sequence number.

    For a gradient, `sequence` is the number of gradients granted to all workers before it, if
    known.
    """

    kind: Kind
    source: int = -1
    sequence: int = -1


WOKEN = Cause(Kind.WOKEN)
CANCELLED = Cause(Kind.CANCELLED)
