"""Measure how long a rank works between two points, without its waits for other ranks.

`Monitor` and `Balancer` end one lap per step, to learn how fast a rank computes.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Iterator
from typing import Any

import torch

from .counters import WAITING, counting_waits


class BusyClock[T]:
    """A stopwatch with labeled laps that pauses during waits for other ranks. Runs until `close`.

    Kernels and NCCL calls are asynchronous. On an accelerator, the clock therefore records events
    on the current stream, and reads them once the device has reached them.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = None if device.type == "cpu" else device
        self._lap_start = time.monotonic() - WAITING.seconds
        """The start of the current lap, on a clock that stands still during waits."""
        self._events: list[Any] = []
        """The beginning and the end of each period of work in the current lap."""
        self._laps = deque[tuple[T, float, list[Any]]]()
        """The label, the seconds measured on the CPU and the device events of each unread lap."""
        self._cleanup = contextlib.ExitStack()
        self._cleanup.enter_context(counting_waits(on_device=self._device is not None))
        if self._device is not None:
            self._record_event()
            WAITING.listeners.append(self._record_event)
            self._cleanup.callback(WAITING.listeners.remove, self._record_event)

    def _record_event(self) -> None:
        assert self._device is not None
        if not self._is_capturing():
            self._events.append(event := torch.Event(self._device, enable_timing=True))
            event.record(torch.accelerator.current_stream(self._device))

    def _is_capturing(self) -> bool:
        is_cuda = self._device is not None and self._device.type == "cuda"
        return is_cuda and torch.cuda.is_current_stream_capturing()

    def lap(self, label: T) -> None:
        """End the current lap and begin the next. `finished` later yields it with this label."""
        start, self._lap_start = self._lap_start, time.monotonic() - WAITING.seconds
        if self._device is not None:
            self._record_event()
        self._laps.append((label, self._lap_start - start, self._events))
        self._events = self._events[-1:]  # The event that ends one lap begins the next.

    def finished(self, *, wait: bool = False) -> Iterator[tuple[T, float]]:
        """Yield the label and the busy seconds of each lap that the device has completed."""
        while self._laps and not self._is_capturing():
            label, seconds, events = self._laps[0]
            if events and wait:
                events[-1].synchronize()
            if not all(event.query() for event in events):
                return
            if events:
                periods = zip(events[::2], events[1::2], strict=False)
                seconds = sum(begin.elapsed_time(end) for begin, end in periods) / 1000
            self._laps.popleft()
            yield label, max(seconds, 1e-9)

    def close(self) -> None:
        self._laps.clear()
        self._cleanup.close()
