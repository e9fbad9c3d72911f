"""All-reduce gradients in buckets while the backward pass is still running.

A bucket is copied when its last gradient is ready, and the copy is reduced in the background.
After backward, one small all-reduce tells all ranks which buckets changed after they were copied,
and must be reduced again, and in which order to start the buckets next time. The contents of the
buckets are fixed, so the result does not depend on that order.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from ....collectives.bucketed import BUCKETS_IN_FLIGHT, gradient_bucket_size, reduce_in_buckets
from ....core.node import Node
from ....engine.tasks import Task
from ....tensors.missing import MISSING, to_dense
from ....tensors.parameters import Dense
from ....tensors.vectors import concatenate
from ....util.errors import RunError
from ...host.devices import without_autocast
from ..model.trained_parameters import TrainedParameters
from ..protocol.backends import Backends
from ..protocol.channel import Channel
from ..protocol.torch_collectives import TorchCollectives

_TAG_KEY = -2
"""Distinguishes these all-reduces from the method's."""
Total = Callable[[list[int]], list[int]]
"""Sums numbers over all ranks, on the CPU."""


def start_mean(channel: Channel, values: Dense, after: Task | None = None) -> Task:
    """Start averaging `values` in place. All ranks must make these calls in the same order."""
    host = channel.host
    node = host.scheduler.nodes[channel.rank]
    tag = node._next_tag(node.workers, _TAG_KEY)

    async def run() -> None:
        try:
            if after is not None:
                await after
            await reduce_in_buckets(
                node,
                values,
                channel.size,
                lambda x: host.reductions.all_reduce(node, x, node.workers, tag, read_only=True),
            )
        finally:
            host.changed.notify_all()

    with host.lock:
        task = host.start(node, "gradient averaging", run())
        host.drain()
    host.transport.hand_over()
    return task


def wait_for_mean(channel: Channel, task: Task) -> None:
    """Wait for a task from `start_mean`. Raises RunError if a rank fails or times out."""
    what = "the mean gradient (all ranks must average equally often in each step)"
    _, error = channel.wait(lambda: task.outcome, what)
    if error is not None:
        raise RunError(f"rank {channel.rank} cannot average gradients: {error}")


def assign_buckets(sizes: Sequence[int], capacity: int) -> list[list[int]]:
    """Group indices, last first, closing each bucket once its sizes add up to `capacity`."""
    buckets: list[list[int]] = []
    filled = capacity
    for index in reversed(range(len(sizes))):
        if not sizes[index]:
            continue
        if filled >= capacity:
            buckets.append([])
            filled = 0
        buckets[-1].append(index)
        filled += sizes[index]
    return buckets


@dataclass
class _Reduction:
    """The progress of one mean gradient. Buckets are identified by their index."""

    node: Node | None
    awaited: list[set[int]]
    """The parameters of each bucket whose gradients are not ready."""
    ready: list[int] = field(default_factory=list[int])
    """The buckets in the order in which their gradients became ready."""
    tasks: list[Task] = field(default_factory=list[Task])
    waits: list[Callable[[], None]] = field(default_factory=list[Callable[[], None]])
    """For each all-reduce that was started, a function that waits for its end."""
    started: dict[int, tuple[int, Tensor]] = field(default_factory=dict[int, tuple[int, Tensor]])
    """The index in `waits` and the values of each bucket's latest all-reduce."""
    copied: list[tuple[int, Tensor | None, int]] = field(
        default_factory=list[tuple[int, Tensor | None, int]]
    )
    """The parameter index, `.grad` and its version for each copy made during backward."""


class Reducer:
    """Averages the gradients of a model bucket by bucket, with `backends` or else `channel`."""

    def __init__(
        self, trained: TrainedParameters, channel: Channel | None, backends: Backends | None
    ) -> None:
        self._trained, self._channel, self._backends = trained, channel, backends
        uses_backend = channel is not None and channel.host.reductions.uses_backend
        # If the channel's all-reduce calls torch.distributed, only one can run at a time.
        self._in_flight = 1 if uses_backend else BUCKETS_IN_FLIGHT
        self._sizes = [span.stop - span.start for span in trained.layout.spans]
        self._buckets = assign_buckets(
            [size * trained.dtype.itemsize for size in self._sizes],
            gradient_bucket_size(trained.nbytes, on_backend=uses_backend or backends is not None),
        )
        self._bucket_of = {i: b for b, indices in enumerate(self._buckets) for i in indices}
        self._order = list(range(len(self._buckets)))
        self._current: _Reduction | None = None
        self.overlaps = len(self._buckets) > 1 and trained.mesh is None
        """Whether to call `mark_ready` during backward."""

    @classmethod
    def if_useful(
        cls, trained: TrainedParameters, channel: Channel, backends: TorchCollectives | None
    ) -> Reducer | None:
        """Return a reducer if there is a backend or a transfer to overlap, on all ranks or none."""
        host, reducer = channel.host, cls(trained, channel, backends)
        uses_shared_memory = len(set(host.machines)) == 1 and not host.reductions.uses_backend
        is_useful = backends is not None or (reducer.overlaps and not uses_shared_memory)
        return reducer if is_useful else None

    def mark_ready(self, index: int) -> None:
        """Record that a parameter has its gradient, and start the buckets that are due."""
        reduction, bucket = self._current_reduction(), self._bucket_of.get(index)
        if bucket is None or index not in reduction.awaited[bucket]:
            return
        reduction.awaited[bucket].remove(index)
        if reduction.awaited[bucket]:
            return
        reduction.ready.append(bucket)
        with without_autocast(self._trained.device), torch.no_grad():
            for due in self._order[len(reduction.started) :]:
                if reduction.awaited[due]:
                    break
                self._start(reduction, due, self._copy_gradients(reduction, due))

    def finish(
        self, tensors: Sequence[Tensor], *, has_data: bool, total: Total | None = None
    ) -> list[int]:
        """Average one tensor per parameter in place.

        Args:
            has_data: Whether the tensors hold `.grad`, so that copies of it can be used.
            total: Sums numbers over all ranks. It is required with a backend, and called once.

        Returns:
            With a backend, the indices of the parameters for which no rank has a gradient.
        """
        reduction, self._current = self._current_reduction(), None

        def start(buckets: Sequence[int]) -> None:
            for bucket in buckets:
                parts = [tensors[index] for index in self._buckets[bucket]]
                self._start(reduction, bucket, concatenate(parts, sum(map(torch.numel, parts))))

        start(self._order[len(reduction.started) :])
        stale, positions, ranks_with_gradient = self._sum_votes(reduction, total, has_data=has_data)
        start([bucket for bucket in self._order if stale[bucket]])
        waits = dict(enumerate(reduction.waits))
        reduction.waits.clear()  # The wait functions keep the buckets in memory.
        for bucket in self._order:
            wait_index, mean = reduction.started.pop(bucket)
            waits.pop(wait_index)()
            for index, view in self._views(bucket, mean):
                tensors[index].copy_(view)
        for wait in waits.values():  # The remaining all-reduces are of stale copies.
            wait()
        # Next time, start the buckets in the order in which they became ready on average.
        self._order.sort(key=positions.__getitem__)
        return [index for index, count in enumerate(ranks_with_gradient) if not count]

    def _current_reduction(self) -> _Reduction:
        """Return the current reduction, resuming one that an exception in backward interrupted."""
        channel = self._channel
        # Loading a checkpoint replaces the node, and makes an interrupted reduction obsolete.
        node = None if channel is None else channel.host.scheduler.nodes[channel.rank]
        if self._current is None or self._current.node is not node:
            self._current = _Reduction(node, [set(indices) for indices in self._buckets])
        return self._current

    def _start(self, reduction: _Reduction, bucket: int, values: Tensor) -> None:
        """Start a bucket's all-reduce. Over the channel, at most `_in_flight` run at a time."""
        reduction.started[bucket] = len(reduction.waits), values
        if self._backends is not None:
            reduction.waits.append(self._backends.start_mean(values))
            return
        assert self._channel is not None
        tasks = reduction.tasks
        after = tasks[-self._in_flight] if len(tasks) >= self._in_flight else None
        tasks.append(start_mean(self._channel, values, after))
        reduction.waits.append(functools.partial(wait_for_mean, self._channel, tasks[-1]))

    def _sum_votes(
        self, reduction: _Reduction, total: Total | None, *, has_data: bool
    ) -> Sequence[Sequence[float]]:
        """Return three lists, each summed over all ranks.

        They say whether each bucket changed after it was copied, at which position it became ready
        and, only with a backend, whether each parameter has a gradient.
        """
        count = len(self._buckets)
        stale, positions = [0] * count, [count] * count
        for index, copied, version in reduction.copied:
            gradient = self._trained.parameters[index].grad if has_data else None
            if gradient is not copied or _version(gradient) != version:
                stale[self._bucket_of[index]] = 1
        for position, bucket in enumerate(reduction.ready):
            positions[bucket] = position
        if total is not None:
            used = [int(has_data and p.grad is not None) for p in self._trained.parameters]
            sums = total(stale + positions + used)
            return sums[:count], sums[count : 2 * count], sums[2 * count :]
        assert self._channel is not None
        votes = torch.tensor([stale, positions], dtype=torch.float32, device=self._trained.device)
        wait_for_mean(self._channel, start_mean(self._channel, votes))
        return [*votes.tolist(), ()]

    def _copy_gradients(self, reduction: _Reduction, bucket: int) -> Tensor:
        trained, size = self._trained, sum(self._sizes[i] for i in self._buckets[bucket])
        values = torch.empty(size, dtype=trained.dtype, device=trained.device)
        for index, view in self._views(bucket, values):
            gradient = trained.parameters[index].grad
            reduction.copied.append((index, gradient, _version(gradient)))
            if gradient is None:
                view.fill_(MISSING)
            elif gradient.is_sparse:
                view.copy_(to_dense(gradient))
            else:
                torch.add(gradient, 0.0, out=view)  # Turns -0.0, which means missing, into 0.0.
        return values

    def _views(self, bucket: int, values: Tensor) -> list[tuple[int, Tensor]]:
        indices, shapes = self._buckets[bucket], self._trained.layout.shapes
        parts = values.split([self._sizes[index] for index in indices])
        return [(i, part.view(shapes[i])) for i, part in zip(indices, parts, strict=True)]


def _version(gradient: Tensor | None) -> int:
    return 0 if gradient is None else gradient._version
