"""Tell which batch a backward pass belongs to, although the script may have drawn later ones."""

from __future__ import annotations

import threading


class Cursor:
    """Follows the calls of an iterator's `next` and the backward passes between them.

    A loop draws a *group* of batches, usually one, and then runs their backward passes in order.
    The last batch of a group may get several. Each group lies the same number of batches behind the
    latest draw: none in a plain loop, and one behind Accelerate's loaders. The first two groups
    show that lag. A prefetching thread has no fixed lag, so its batches count as one group.
    """

    def __init__(self) -> None:
        self.first_draws = 0
        """The number of draws before the first backward pass."""
        self.has_ended = self._is_threaded = False
        self._draws = self._seen_draws = self._passes = self._most_passes = 0
        self._position, self._lag = -1, None

    def on_draw(self, *, has_ended: bool) -> None:
        """Count a call of `next`, including the one that raises `StopIteration`."""
        self._draws += not self.has_ended
        self.has_ended |= has_ended
        self._is_threaded |= threading.current_thread() is not threading.main_thread()

    @property
    def latest(self) -> int:
        """The number of the batch that was drawn last."""
        return self._draws - 1

    @property
    def has_unused_batches(self) -> bool:
        """Whether the epoch has ended, but backward passes for its last batches are to come."""
        return self.has_ended and self._position < self._draws - 2

    def on_backward(self) -> int | None:
        """Count a backward pass. Return the number of its batch, or None if all are used up."""
        position, drawn = self._position + 1, self._draws - self._seen_draws
        if drawn and not self._seen_draws:
            self.first_draws = 0 if self._is_threaded else drawn
        elif drawn and not self._is_threaded:
            if self._lag is None:
                used = self._passes if self.has_ended else min(self._passes, drawn)
                self._lag = max(0, self._seen_draws - used)
            position = self._seen_draws - self._lag
            if self.has_ended and position == self._draws - 1:
                return None
            self._most_passes, self._passes = max(self._most_passes, self._passes), 0
        self._seen_draws, self._passes, lag = self._draws, self._passes + 1, self._lag or 0
        last = self._draws - 2 if self.has_ended else self._draws - 1 - lag
        self._position = min(position, last)
        is_replayed = self._passes > self._most_passes * (lag + 1) and position > last
        return None if self.has_ended and is_replayed else self._position
