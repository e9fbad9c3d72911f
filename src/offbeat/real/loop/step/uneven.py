"""Take steps without data until all ranks of a synchronous method have run out of it.

Ranks that still train need every rank in their reductions. A rank without data therefore waits in
`join`, and repeats each operation that they announce through `OperationCounts`, without a gradient.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from dataclasses import dataclass, replace

import torch

from ..model.trained_parameters import TrainedParameters
from ..protocol.channel import POLL_INTERVAL, Channel
from ..protocol.operation_counts import OperationCounts
from ..protocol.transfer import broadcast, receive_values, send_values
from .averaging import GradientAverager
from .gradients import UserGradients
from .hyperparameters import Hyperparameters
from .nodes import applies_mean_gradient
from .own_optimizer import OwnOptimizer
from .stepping import Stepper

_THREAD_OF: dict[UnevenInputs, threading.Thread] = {}
"""The thread of each open `with distribute()` block with a synchronous method, outermost first."""


@dataclass(kw_only=True, eq=False)
class UnevenInputs:
    """The equivalent of `DistributedDataParallel.join` for one `with distribute()` block."""

    channel: Channel
    counts: OperationCounts
    trained: TrainedParameters
    stepper: Stepper
    averager: GradientAverager
    settings: Hyperparameters
    gradients: UserGradients
    communicating: Callable[[], contextlib.AbstractContextManager[None]]
    last: int | None = None
    """The last rank to run out of data in the latest join, if inputs were uneven."""

    def open(self) -> None:
        if self.channel.size > 1 and self.channel.host.scheduler.method.synchronous:
            _THREAD_OF[self] = threading.current_thread()

    def close(self) -> None:
        _THREAD_OF.pop(self, None)

    def join(self, timeout: float | None = None) -> None:
        """Return when all ranks have called this.

        Nested blocks join together, because another rank may be waiting in any of them.
        """
        if self not in _THREAD_OF:
            return
        blocks = [block for block, thread in list(_THREAD_OF.items()) if thread is _THREAD_OF[self]]

        def blocks_behind() -> list[UnevenInputs] | None:
            """Return the blocks that must catch up, [] if the join is over, or None to wait."""
            is_complete = all(block.counts.is_complete() for block in blocks)
            lagging = [block for block in blocks if block.counts.ahead() is not None]
            return lagging if lagging or is_complete else None

        what = "the other ranks to finish their steps and reach the same call"
        poll = POLL_INTERVAL if len(blocks) > 1 else None  # Other blocks' messages do not wake us.
        with contextlib.ExitStack() as stack:
            # Skip the blocks that are inside consensus().
            training = [block for block in blocks if block.trained.binding.is_in_use]
            for block in training:
                block.stepper.take_writes()
            for block in blocks:
                stack.enter_context(block.communicating())
                block.counts.begin()
            while lagging := self.channel.wait(blocks_behind, what, poll, timeout):
                for block in lagging:
                    block._follow_one_operation()
            for block in blocks:
                block._finish()
            for block in training:
                block.stepper.load()

    def _follow_one_operation(self) -> None:
        """Take part in one operation of the ranks that still train."""
        progress = self.counts.ahead()
        assert progress is not None
        self.settings.adopt(progress.settings)
        if progress.reductions > self.counts.reductions:
            self.averager.reduce(self.trained.missing_gradients())
        else:
            self.stepper.step_without_data()

    def _finish(self) -> None:
        """End the join. If ranks hold identical replicas, copy that of the last rank with data."""
        self.last, missed_steps = self.counts.end()
        self.gradients.scaled_steps = 0
        has_equal_replicas = applies_mean_gradient(self.channel.host.scheduler.method)
        if self.last is not None and has_equal_replicas and self.stepper.own is not None:
            # Broadcast, because only ranks with data saw the loop's writes to the parameters.
            broadcast(self.channel, self.last, [self.stepper.node.parameters], "a replica")
            if missed_steps:
                self._copy_progress(self.last, self.stepper.own)

    def _copy_progress(self, source: int, optimizer: OwnOptimizer) -> None:
        """Give all ranks the counters and optimizer state of `source`, which missed no step."""
        channel, node, what = self.channel, self.stepper.node, f"rank {source}'s optimizer state"
        counters = torch.tensor([node.round, node.requests, node.samples, node.versions[0]])
        broadcast(channel, source, [counters], what)
        node.round, node.requests, node.samples, node.versions[0] = counters.tolist()
        if channel.rank == source:
            state = optimizer.capture()
            send_values(channel, [replace(state, buffers=()), *state.buffers], what)
            return
        state, *buffers = receive_values(channel, source, what, device=self.trained.device)
        optimizer.restore(replace(state, buffers=tuple(buffers)))
        optimizer.commit()
