"""The per-worker counters that the runtime always maintains."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from torch.optim import Optimizer

from ....core.node import Recorded, mean_recorded
from ....util.patches import Patch, wrap
from ...host.host import Host

STEP_OBSERVERS: list[Callable[[Optimizer, int, int, dict[str, float]], None]] = []
"""Called after each step with the optimizer and the result of `Counters.after_step`."""


class WaitClock:
    """Measures waits for other ranks, as wall time minus the thread's CPU time. Reentrant."""

    def __init__(self) -> None:
        self.seconds, self.depth, self._start = 0.0, 0, 0.0

    def __enter__(self) -> None:
        self.depth += 1
        if self.depth == 1:
            self._start = time.monotonic() - time.thread_time()

    def __exit__(self, *_: object) -> None:
        self.depth -= 1
        if self.depth == 0:
            self.seconds += max(0.0, time.monotonic() - time.thread_time() - self._start)


WAITING = WaitClock()


def count_script_collectives() -> Patch:
    """Also count the main thread's waits for `torch.distributed` operations."""
    return wrap(dist.Work, "wait", _wait, "Measure how long the script waits for other ranks")


def _wait(original: Any, /, *args: Any, **kwargs: Any) -> bool:
    if threading.current_thread() is not threading.main_thread():
        return original(*args, **kwargs)
    with WAITING:
        return original(*args, **kwargs)


def _recorded(host: Host) -> dict[str, float]:
    if not any(Recorded in node.states for node in host.scheduler.nodes.values()):
        return {}
    with host.lock:
        return mean_recorded(host.scheduler.nodes.values())


class Counters:
    def __init__(self) -> None:
        self._start, self._waited = time.monotonic(), WAITING.seconds
        self._sent = self._version = self._sent_earlier = 0

    def carry_over(self, ended: Host) -> None:
        """Keep counting the bytes of a host that another has replaced."""
        self._sent_earlier += ended.records.bytes_sent
        self._sent, self._version = self._sent - ended.records.bytes_sent, 0

    def before_step(self, host: Host) -> None:
        self._version = self._version or min(host.scheduler.nodes[host.index].versions)

    def after_step(self, host: Host) -> tuple[int, int, dict[str, float]]:
        """Return the bytes sent since the last call, the step's staleness and recorded values."""
        records, version = host.records, min(host.scheduler.nodes[host.index].versions)
        # A server that applies the gradient replies with its version, which counts that step too.
        behind = max(0, version - self._version - 1)
        sent = max(0, records.bytes_sent - self._sent)
        self._sent, self._version = records.bytes_sent, version
        return sent, records.staleness.get(host.index, behind), _recorded(host)

    def totals(self, host: Host | None) -> dict[str, float]:
        return (
            ({} if host is None else _recorded(host))
            | {
                "seconds": time.monotonic() - self._start,
                "wait_seconds": WAITING.seconds - self._waited,
                "bytes": math.nan if host is None else self._sent_earlier + host.records.bytes_sent,
            }
            | dict.fromkeys(("loss", "staleness", "consensus"), math.nan)
        )
