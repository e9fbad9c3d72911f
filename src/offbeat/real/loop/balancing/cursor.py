"""Tell which batch a backward pass belongs to, although the script may have drawn later ones.

`Balancer` weights each gradient by the size of its batch, but sees only two kinds of events: draws
(calls of `next`) and backward passes. Batches are numbered from zero. For example, with D a draw
and B a backward pass:

- A plain loop is D B D B, for batches 0 and 1.
- Accelerate's loader is D D B D B, also for batches 0 and 1. Its lag is one.
- A loop that fetches two micro-batches at once is D D B B D D B B, for batches 0 to 3.

A script that resumes by skipping a batch is also D D B D B, but for batches 1 and 2. So a lag
counts only if it is expected.
"""

from __future__ import annotations

import threading

MAX_THREAD_LEAD = 16
"""A prefetching thread is assumed to hold at most this many batches."""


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
        self.has_ended = self.is_in_doubt = self._is_threaded = False
        """`is_in_doubt` says whether the script may have skipped batches."""
        self._draws = self._draws_at_last_pass = 0
        self._group_passes = self._max_group_passes = 0
        """The number of backward passes in the current group, and the most in any earlier one."""
        self._position, self._lag = -1, None
        """The batch of the latest backward pass, and the lag once the second group has shown it."""

    def on_draw(self, *, has_ended: bool) -> None:
        """Count a call of `next`, including the one that raises `StopIteration`."""
        if not self.has_ended:
            self._draws += 1
        self.has_ended |= has_ended
        self._is_threaded |= threading.current_thread() is not threading.main_thread()

    @property
    def latest(self) -> int:
        """The number of the batch that was drawn last."""
        return self._draws - 1

    @property
    def has_unused_batches(self) -> bool:
        """Whether the epoch has ended, but backward passes for its last batches are to come."""
        draws_ahead = self._is_threaded or (self._lag is not None and self.first_draws > 1)
        # The final draw returned no batch, so the last batch has the number `_draws - 2`.
        has_unused = self.has_ended and self._position < self._draws - 2
        return has_unused and draws_ahead and not self.is_in_doubt

    def check_lead(self, usual_first_draws: int | None, usual_lag: int) -> None:
        """Set `is_in_doubt` if the draws are further ahead of the backward passes than expected.

        Args:
            usual_first_draws: The previous epoch's `first_draws`, or None in the first epoch.
            usual_lag: The lag to expect in the first epoch.
        """
        if self._is_threaded:
            self.is_in_doubt |= self.latest - self._position > MAX_THREAD_LEAD
        elif usual_first_draws is None:
            self.is_in_doubt |= (self._lag or 0) > usual_lag
        else:
            self.is_in_doubt |= self.first_draws > usual_first_draws

    def on_backward(self) -> int | None:
        """Count a backward pass. Return the number of its batch, or None if all are used up."""
        position = self._position + 1  # Within a group, each pass is for the next batch.
        new_draws = self._draws - self._draws_at_last_pass
        if new_draws and not self._draws_at_last_pass:  # The first group begins.
            self.first_draws = 0 if self._is_threaded else new_draws
        elif new_draws and not self._is_threaded:  # A later group begins.
            if self._lag is None:
                self._lag = self._infer_lag(new_draws)
            position = self._draws_at_last_pass - self._lag  # The first batch of this group.
            if self.has_ended and position == self._draws - 1:  # That draw raised StopIteration.
                return None
            self._max_group_passes = max(self._max_group_passes, self._group_passes)
            self._group_passes = 0
        self._draws_at_last_pass, lag = self._draws, self._lag or 0
        self._group_passes += 1
        # Once a group has had more passes than batches, the rest are for its last batch.
        last_available = self._draws - 2 if self.has_ended else self._draws - 1 - lag
        self._position = min(position, last_available)
        # After the end, at most `lag + 1` groups remain. Any passes beyond theirs are for batches
        # from elsewhere, such as those that `itertools.cycle` has stored.
        max_final_passes = self._max_group_passes * (lag + 1)
        is_used_up = self._group_passes > max_final_passes and position > last_available
        return None if self.has_ended and is_used_up else self._position

    def _infer_lag(self, new_draws: int) -> int:
        """Return how many drawn batches the first group left unused, as the second one begins."""
        # The first group used one batch per pass, but no more than the second group has drawn,
        # since a batch may get several passes. That limit fails if the epoch has ended early.
        used = self._group_passes if self.has_ended else min(self._group_passes, new_draws)
        return max(0, self._draws_at_last_pass - used)
