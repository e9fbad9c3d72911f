"""Tell the user of an asynchronous job how much time sharing batches would save."""

from __future__ import annotations

import os
import statistics
import time
from collections import deque

from ....core.messages import message
from ....util.notices import say
from ..protocol.channel import Channel

FIRST_REPORT_STEP = 8
"""Workers report their speed after this many steps, and whenever that number has doubled."""
MIN_SAVED_FRACTION, MIN_SAVED_SECONDS = 0.2, 1.0
"""The minimum savings that justify a notice: as a fraction of the time, and in seconds so far."""


def is_sharing_requested() -> bool:
    """Return whether the job was launched with `--share-batches`, which prints its own notices."""
    return bool(os.environ.get("OFFBEAT_LAUNCH_SHARES_BATCHES"))


@message
class Speed:
    steps: int
    seconds_per_step: float


class Speeds:
    """Collects the step times of all workers on rank 0. No rank waits for this."""

    def __init__(self, channel: Channel) -> None:
        self._channel, self._steps, self._last_step_at = channel, 0, time.monotonic()
        self._recent_seconds = deque[float](maxlen=32)
        self._speeds: dict[int, Speed] = {}
        self._is_silenced = is_sharing_requested()
        channel.subscribe(Speed, self._record)

    def count_step(self) -> None:
        now, self._steps = time.monotonic(), self._steps + 1
        self._recent_seconds.append(now - self._last_step_at)
        self._last_step_at = now
        if self._steps >= FIRST_REPORT_STEP and self._steps.bit_count() == 1:  # A power of two.
            # The median leaves out validation and the barrier after an epoch.
            speed = Speed(self._steps, statistics.median(self._recent_seconds))
            if self._channel.rank == 0:
                with self._channel.host.lock:
                    self._record(0, speed)
            else:
                self._channel.host.router.send_control(0, speed)

    def _record(self, rank: int, speed: Speed) -> None:
        """On rank 0, store a worker's speed, and print the notice once if sharing would pay."""
        self._speeds[rank] = speed
        if self._is_silenced or len(self._speeds) < self._channel.size:
            return
        seconds = {worker: each.seconds_per_step for worker, each in self._speeds.items()}
        slowest = max(seconds, key=seconds.__getitem__)
        # With sharing, the workers' rates add up, so a step takes the harmonic mean of the times.
        saved = seconds[slowest] - statistics.harmonic_mean(seconds.values())
        gain = saved / seconds[slowest]
        if gain >= MIN_SAVED_FRACTION and saved * self._speeds[slowest].steps >= MIN_SAVED_SECONDS:
            self._is_silenced = True
            say(
                f"worker {slowest} takes {seconds[slowest] / min(seconds.values()):.1f} times as "
                f"long per step as the fastest; sharing batches would save about {gain:.0%} of the "
                "time; see --share-batches of offbeat launch, and optimizer.share()"
            )
