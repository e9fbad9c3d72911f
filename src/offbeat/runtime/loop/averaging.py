"""Average `.grad` across ranks before `step()`, so that the loop can read and clip the mean."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator, Sequence
from typing import Any

from torch import Tensor
from torch.autograd import Variable
from torch.utils.hooks import RemovableHandle

from ...collectives.bucketed import reduce_in_buckets
from ...tensors.parameters import PiecewiseVector
from ...util.errors import RunError
from ...util.notices import say
from ..worker.devices import as_in_any_thread
from .protocol.channel import Channel
from .protocol.join import Join
from .trained_parameters import Trained

_KEY = -2
"""Distinguishes these all-reduces from the method's."""


class GradientAverager:
    """Performs the all-reduce of `AllReduceSGD` early, on request or after each backward pass.

    Args:
        applies: Whether the method and the job allow it. If not, all methods do nothing.
        communicating: Returns the context in which to communicate.
    """

    def __init__(
        self,
        trained: Trained,
        channel: Channel,
        join: Join,
        *,
        applies: bool,
        communicating: Callable[[], contextlib.AbstractContextManager[None]],
    ) -> None:
        self._trained, self._channel, self._join = trained, channel, join
        self._applies, self._communicating = applies, communicating
        self.is_averaged = False
        """Whether `.grad` holds the mean."""
        self._automatic = self._paused = self._wrapper_paused = False
        self._hooks: list[RemovableHandle] = []
        self._versions: dict[Tensor, int] | None = None
        """The version of each gradient after backward, while watching for edits."""

    def average(self) -> None:
        """Replace `.grad` with the mean of all ranks, unless it is the mean already."""
        if not self._applies or self.is_averaged:
            return
        self._versions = None
        self._register_hooks()
        tensors = self._trained.gradients()
        with self._communicating():
            self.reduce(tensors)
        self._trained.set_gradients(tensors)
        self.is_averaged = True

    def reduce(self, tensors: Sequence[Tensor]) -> None:
        """Average one tensor per parameter in place."""
        channel, host = self._channel, self._channel.host
        node, layout = host.scheduler.nodes[channel.rank], self._trained.layout
        values = PiecewiseVector(
            layout=layout, tensors=tensors, new=lambda: host.buffer(node.parameters)
        )
        tag = node._next_tag(node.workers, _KEY)

        async def run() -> None:
            try:
                await reduce_in_buckets(
                    node,
                    values,
                    channel.size,
                    lambda x: host.reductions.all_reduce(
                        node, x, node.workers, tag, read_only=True
                    ),
                )
            finally:
                host.changed.notify_all()

        self._join.announce(reductions=1)
        with as_in_any_thread(self._trained.device):
            with host.lock:
                task = host.start(node, "gradient averaging", run())
                host.drain()
            what = "the mean gradient (all ranks must average equally often in each step)"
            _, error = channel.wait(lambda: task.outcome, what)
        if error is not None:
            raise RunError(f"rank {channel.rank} cannot average gradients: {error}")

    def average_after_backward(self) -> None:
        """From now on, average at the end of each backward pass."""
        self._automatic, self._versions = True, None
        self._register_hooks()

    def watch_for_edits(self) -> None:
        """Tell the user if the first step's local gradients are modified, as by clipping."""
        if self._applies and self._channel.rank == 0:
            self._versions = {}
            self._register_hooks()

    def follow_wrapper(self, syncs: bool) -> None:
        """Honor `no_sync` of a disabled DDP wrapper."""
        self._wrapper_paused = not syncs

    @contextlib.contextmanager
    def paused(self) -> Generator[None]:
        before, self._paused = self._paused, True
        try:
            yield
        finally:
            self._paused = before

    def consume(self) -> bool:
        """Return whether the gradients of the step that begins are averaged."""
        if self._versions is not None:
            versions, self._versions = self._versions, None
            self.remove_hooks()
            if any(p.grad is not None and p.grad._version != v for p, v in versions.items()):
                say(
                    "gradients were modified before they were averaged, so clipping acts on each "
                    "rank's own gradient; pass sync_gradients=True to distribute() to clip the "
                    "mean as DDP does, or sync_gradients=False to hide this message"
                )
        averaged, self.is_averaged = self.is_averaged, False
        return averaged

    def remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def _register_hooks(self) -> None:
        if self._applies and not self._hooks:
            for _, parameter in self._trained.named:
                required = parameter.requires_grad  # It may be frozen temporarily.
                parameter.requires_grad_(True)
                self._hooks.append(parameter.register_post_accumulate_grad_hook(self._on_gradient))
                parameter.requires_grad_(required)

    def _on_gradient(self, parameter: Tensor) -> None:
        self.is_averaged = False
        if self._versions is not None and parameter.grad is not None:
            self._versions[parameter] = parameter.grad._version
        if self._automatic and not (self._paused or self._wrapper_paused):
            engine: Any = Variable._execution_engine
            engine.queue_callback(self.average)  # All but the first call return immediately.
