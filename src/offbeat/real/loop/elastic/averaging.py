"""`sync_gradients` for a job with `min_workers`.

The usual averager sends several buckets, and a rank may fail between two of them. This one uses a
single `node.reduce`, which is retried with the remaining ranks after a failure.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from torch import Tensor

from ....collectives.elastic.worker import MAX_CONSECUTIVE_DROPS
from ....tensors.missing import MISSING, missing_tensors
from ....util.errors import Diverged
from ....util.notices import say
from ...host.devices import without_autocast
from ..step.averaging import GradientAverager
from ..step.discarded import all_finite


class ElasticAverager(GradientAverager):
    """Averages all gradients in one reduction after backward, so that it commits atomically."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._reducer = None  # Turn off the buckets of the base class.
        self.is_scaled = False
        """Whether a GradScaler is in use, which has to see the overflows of all ranks."""
        self._consecutive_drops = 0

    def reduce(self, tensors: Sequence[Tensor], *, has_data: bool = False) -> list[int]:
        """Implement `BackwardAverager.reduce` with one all-reduce, run as a task of the worker."""
        channel, host, layout = self._channel, self._channel.host, self._trained.layout
        node = host.scheduler.nodes[channel.rank]
        values = self._contribution(layout.flatten(tensors))

        async def average() -> None:
            mean = await node.reduce(
                partial(node._mean, values), node._next_tag(node.workers, None)
            )
            for tensor, view in zip(tensors, layout.views(mean), strict=True):
                tensor.copy_(view)
            host.changed.notify_all()

        with without_autocast(self._trained.device), host.lock:
            task = host.start(node, "gradient averaging", average())
            host.drain()
        channel.wait(lambda: task.outcome, "the mean gradient")
        return missing_tensors(tensors)

    def _contribution(self, gradient: Tensor) -> Tensor:
        """Return the gradient, or mark it as missing if it is non-finite, so the mean omits it."""
        if self.is_scaled or all_finite([gradient]):
            self._consecutive_drops = 0
            return gradient
        self._consecutive_drops += 1
        text = f"rank {self._channel.rank} has a non-finite gradient"
        if self._consecutive_drops == MAX_CONSECUTIVE_DROPS:
            raise Diverged(
                f"{text} in {MAX_CONSECUTIVE_DROPS} steps in a row; check its data and hardware"
            )
        say(f"{text}, which is dropped")
        return gradient.fill_(MISSING)
