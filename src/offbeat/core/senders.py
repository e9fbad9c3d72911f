"""Which worker caused a server's step, from the messages that the server has read."""

from __future__ import annotations

import sys
from dataclasses import dataclass

from torch import Tensor

from .messages import codec_of

NO_WORKER = -1
"""The worker of a step that several workers or none caused."""


@dataclass(kw_only=True)
class Senders:
    """The senders of the messages that a server has read since its previous step.

    A step belongs to a worker if all of them came from that worker, and at least one did. Messages
    without a tensor element, such as requests for the parameters, do not count.

    Args:
        first: the sender of the first message.
        count: the number of messages.
        leading: how many of them came from `first`, before any came from another node.
    """

    first: int = NO_WORKER
    count: int = 0
    leading: int = 0

    @classmethod
    def unknown(cls) -> Senders:
        """Return senders that give the next step no worker, however many messages are dropped."""
        return cls(count=sys.maxsize)

    def add[M](self, received: tuple[int, M]) -> tuple[int, M]:
        """Count a result of `recv` or `poll`, and return it."""
        sender, message = received
        values = vars(message)
        if any(map(Tensor.numel, map(values.__getitem__, codec_of(type(message)).tensors))):
            if self.count == 0:
                self.first = sender
            if sender == self.first and self.leading == self.count:
                self.leading += 1
            self.count += 1
        return received

    def take_back(self) -> None:
        """Forget the latest message, because its gradient was dropped."""
        self.count = max(0, self.count - 1)
        self.leading = min(self.leading, self.count)

    def end_step(self, workers: range) -> int:
        """Return the worker that sent every message, or `NO_WORKER`, and forget the messages."""
        is_alone = 0 < self.count == self.leading
        self.count = self.leading = 0
        return self.first if is_alone and self.first in workers else NO_WORKER
