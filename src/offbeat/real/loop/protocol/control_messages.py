"""Control messages between the ranks of a `distribute` job, which `Channel` carries.

They belong to uneven inputs (`operation_counts`), pauses (`quiescence`), the consensus and the end
of training (`departures`). Unlike *node messages*, which the method sends, they are not journaled.
"""

from __future__ import annotations

from torch import Tensor

from ....core.messages import message


@message
class Joined:
    """The sender has run out of data after these steps and all-reduces, and awaits the others."""

    steps: int
    reductions: int


@message
class Overflow:
    """Whether the sender's scaled gradients have overflowed."""

    step: int
    found: bool


@message
class ChangedGradients:
    """The sender's `step()` has refused gradients that its loop changed before averaging."""


@message
class Counts:
    """The node messages that the sender has sent and received. The sender has stopped stepping."""

    pause: int
    """The number of the pause that these counts belong to."""
    sent: Tensor  # (ranks,) int64, by receiver
    received: Tensor  # (ranks,) int64, by sender
    busy: bool
    """Whether a backend collective is in progress on the sender. More messages follow it."""


@message
class Paused:
    """The sender has reached the end of a pause, and waits until all ranks have."""


@message
class Copy:
    """A node's parameters and states, for `consensus`."""

    rank: int
    parameters: Tensor  # (d,)
    states: Tensor  # uint8: encoded


@message
class Copied:
    """The nodes for which the sender has a `Copy`."""

    nodes: Tensor  # int64


@message
class Left:
    """The sender has exited its training loop, and serves the other ranks until they exit too."""

    rounds: int
    """The number of rounds that its worker ran. Slower peers count it as present until then."""


@message
class RequestsDone:
    """The sender will send no more requests to the nodes of a rank that has exited its loop."""


@message
class RepliesDone:
    """The sender has exited its loop and answered every request that preceded a `RequestsDone`."""


@message
class Finished:
    """The sender needs no more messages from the other ranks."""
