"""The per-worker counters that the runtime always maintains.

`Counters` supplies `optimizer.stats()`. The process-wide `WAITING` clock is entered wherever a rank
may wait for others, so that monitoring and batch balancing can tell waiting from computing.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, ClassVar

import torch.distributed as dist
from torch.optim import Optimizer

from ....core.node import Recorded, mean_recorded
from ....util.patches import wrap
from ....util.torch_private import current_autograd_node, disable_dynamo
from ...host.host import Host
from ..collective_calls import communicating_methods

STEP_OBSERVERS: list[Callable[[Optimizer, int, int, dict[str, float]], None]] = []
"""Called after each step with the optimizer and the result of `Counters.after_step`."""


class WaitClock:
    """Measures waits for other ranks, as wall time minus the thread's CPU time. Reentrant."""

    def __init__(self) -> None:
        self.seconds, self.depth, self._start = 0.0, 0, 0.0
        self.listeners: list[Callable[[], None]] = []
        """Called when a wait begins and when it ends."""

    def __enter__(self) -> None:
        self.depth += 1
        if self.depth == 1:
            self._start = time.monotonic() - time.thread_time()
            for listener in self.listeners:
                listener()

    def __exit__(self, *_: object) -> None:
        self.depth -= 1
        if self.depth == 0:
            self.seconds += max(0.0, time.monotonic() - time.thread_time() - self._start)
            for listener in self.listeners:
                listener()


WAITING = WaitClock()


class BalancingStatus:
    """The state that batch balancing publishes for the status line and the record."""

    sizes: ClassVar[Sequence[int] | None] = None
    """Each rank's batch size: None unless batches are balanced, and empty if they cannot be."""
    divided_share: ClassVar[float] = 0.0
    """The fraction of the steps so far in which the ranks' batches were really unequal."""
    loss_weight: ClassVar[float] = 1.0
    """The weight of this worker's latest loss in the mean over all workers."""


def wait_context() -> AbstractContextManager[None]:
    """Return `WAITING` in the main thread or a backward pass, and a no-op context elsewhere."""
    is_main = threading.current_thread() is threading.main_thread()
    return WAITING if is_main or current_autograd_node() is not None else nullcontext()


@contextmanager
def counting_waits(*, on_device: bool) -> Generator[None]:
    """Also count the script's waits for `torch.distributed` operations."""
    reason = "Measure how long the script waits for other ranks"
    with ExitStack() as stack:
        stack.enter_context(wrap(dist.Work, "wait", _as_wait, reason))
        for name in communicating_methods() if on_device else ():  # NCCL may return no `Work`.
            stack.enter_context(wrap(dist.ProcessGroup, name, _as_wait, reason, disable_dynamo))
        yield


def _as_wait(original: Any, /, *args: Any, **kwargs: Any) -> Any:
    with wait_context():
        return original(*args, **kwargs)


def _recorded_values(host: Host) -> dict[str, float]:
    """Return the values that the method has reported with `node.record`."""
    if not any(Recorded in node.states for node in host.scheduler.nodes.values()):
        return {}
    with host.lock:
        return mean_recorded(host.scheduler.nodes.values())


class Counters:
    """Tracks one worker's time, traffic and staleness, for `stats()` and `STEP_OBSERVERS`."""

    def __init__(self) -> None:
        self._start, self._waited = time.monotonic(), WAITING.seconds
        self._sent_at_last_step = self._version = self._sent_earlier = 0

    def carry_over(self, ended: Host) -> None:
        """Keep the bytes of a host in the totals after a restart has replaced it."""
        self._sent_earlier += ended.records.bytes_sent
        self._sent_at_last_step -= ended.records.bytes_sent  # The new host counts from zero.
        self._version = 0

    def before_step(self, host: Host) -> None:
        """Read the parameters' version before the first step. `after_step` tracks it from there."""
        self._version = self._version or min(host.scheduler.nodes[host.index].versions)

    def after_step(self, host: Host) -> tuple[int, int, dict[str, float]]:
        """Return the bytes sent since the last call, the step's staleness and recorded values."""
        records, version = host.records, min(host.scheduler.nodes[host.index].versions)
        # Without a recorded staleness, count the server's steps since the last reply, except the
        # one that applied this worker's gradient.
        behind = max(0, version - self._version - 1)
        sent = max(0, records.bytes_sent - self._sent_at_last_step)
        self._sent_at_last_step, self._version = records.bytes_sent, version
        return sent, records.staleness.get(host.index, behind), _recorded_values(host)

    def totals(self, host: Host | None) -> dict[str, float]:
        """Return the entries of `stats()`, with NaN for those that this class does not measure."""
        recorded = {} if host is None else _recorded_values(host)
        measured = {
            "seconds": time.monotonic() - self._start,
            "wait_seconds": WAITING.seconds - self._waited,
            "bytes": math.nan if host is None else self._sent_earlier + host.records.bytes_sent,
        }
        return recorded | measured | dict.fromkeys(("loss", "staleness", "consensus"), math.nan)
