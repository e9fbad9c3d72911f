"""The simulated time that nodes spend stepping, averaging and compressing.

To *charge* work is to keep a node's processor busy for its duration. Times are in nanoseconds.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from torch import Tensor

from ...cluster import Cluster
from ...core.costs import Work
from ...core.node import Node
from ...core.suspensions import Gradient
from ...core.trace import Trace
from ...engine.clock import VirtualClock, nanoseconds
from .sizes import ModelSizes


@dataclass(slots=True)
class Processor:
    """The state of one node's processor."""

    ready: int = 0
    """When the results of all work so far are available."""
    computing: bool = False
    start: int = 0
    """The start of the current or latest gradient."""
    end: int = 0
    """The end of the latest gradient."""
    deferred: int = 0
    """The duration of work that interrupted the current gradient, which is added after it."""
    gradient: Gradient | None = None
    """The latest gradient, until it is all-reduced or its worker waits for something else."""
    gradient_version: int = 0
    """The gradient's version counter when it was computed, to detect later in-place changes."""
    last_step: int = -1
    """`Node.changes` at the latest optimizer step."""


class Costs:
    """Accounts for work on each node.

    A method's code runs at once. Its work delays the node's later messages, collectives and
    gradients instead, so methods need no additional suspension points.

    The cluster states each cost for a whole model, and smaller vectors cost proportionally less.
    """

    def __init__(
        self, cluster: Cluster, model: ModelSizes, clock: VirtualClock, trace: Trace
    ) -> None:
        self.model = model
        self.processors: defaultdict[int, Processor] = defaultdict(Processor)
        self._cluster = cluster
        self._clock = clock
        self._trace = trace
        self._seconds: dict[Work, float] = {
            "optimizer": cluster.optimizer_seconds,
            "average": cluster.average_seconds,
            "compress": cluster.compress_seconds,
            "decompress": cluster.decompress_seconds,
        }

    def ready(self, rank: int) -> int:
        """Return when a node has finished the work charged so far."""
        return max(self._clock.now, self.processors[rank].ready)

    def charge(self, rank: int, work: Work, elements: int) -> None:
        """Charge one pass over `elements` parameters of the trained model."""
        if seconds := self._seconds[work]:
            share = self.model.cost_scale * self.model.elements(elements) / self.model.layout.size
            self._spend(rank, nanoseconds(seconds * share))

    def stepped(self, node: Node) -> None:
        """Charge an optimizer step once, however many gradients contributed to it."""
        processor = self.processors[node.rank]
        if processor.last_step != node.changes:
            processor.last_step = node.changes
            self.charge(node.rank, "optimizer", node.layout.size)

    def received(self, rank: int, nbytes: int) -> None:
        """Charge for adding or copying received data."""
        self._spend(rank, nanoseconds(self._seconds["average"] * self._fraction_of_model(nbytes)))

    def transfer_time(self, nbytes: float) -> int:
        """Return the processor time needed to send or receive `nbytes`."""
        # `transfer_seconds` covers both directions: sending one model and receiving another.
        return nanoseconds(self._cluster.transfer_seconds / 2 * self._fraction_of_model(nbytes))

    def transferred(self, rank: int, nbytes: int, since: int) -> None:
        """Charge for a transfer from `since` until now, as far as it competed with a gradient."""
        processor, now = self.processors[rank], self._clock.now
        needed = min(self.transfer_time(nbytes), now - since)
        if not needed:
            return
        if processor.computing:
            processor.deferred += needed
        elif (overlap := processor.end - max(processor.start, since)) > 0:
            # The last gradient has already ended, so delay the node by the share that overlapped.
            delayed_end = processor.end + needed * overlap // (now - since)
            self._spend(rank, max(0, delayed_end - now))

    def begin_gradient(self, rank: int) -> int:
        """Return when a gradient requested now starts."""
        processor = self.processors[rank]
        processor.computing, processor.start, processor.gradient = True, self.ready(rank), None
        return processor.start

    def end_gradient(self, rank: int, gradient: Gradient | None) -> None:
        """Record that a gradient is complete, or cancelled if None."""
        processor, now = self.processors[rank], self._clock.now
        deferred, processor.deferred = processor.deferred, 0
        processor.computing, processor.end, processor.gradient = False, now, gradient
        if gradient is None:
            return
        if self._cluster.backward:
            # Reading `dense` would build the whole vector of a sparse gradient.
            processor.gradient_version = _inplace_version(gradient._vector)
        if deferred:
            processor.ready = max(processor.ready, now + deferred)
            self._trace.rows["work"].append((rank, now, now + deferred))

    def release_gradient(self, rank: int) -> None:
        """Forget a gradient that was not all-reduced at once, so that its memory can be freed."""
        if rank in self.processors:
            self.processors[rank].gradient = None

    def backward_time(self, rank: int, values: object) -> int:
        """Return the duration of the backward pass that has just produced `values`, or 0."""
        processor = self.processors[rank]
        gradient = processor.gradient
        if not self._cluster.backward or gradient is None or processor.end != self._clock.now:
            return 0
        if values is not gradient.dense or _inplace_version(values) > processor.gradient_version:
            return 0
        processor.gradient = None
        return round((processor.end - processor.start) * self._cluster.backward)

    def _fraction_of_model(self, nbytes: float) -> float:
        return self.model.cost_scale * nbytes / self.model.nbytes

    def _spend(self, rank: int, duration: int) -> None:
        """Occupy a node's processor for `duration`, after the work charged so far."""
        if not duration:
            return
        processor, start = self.processors[rank], self.ready(rank)
        processor.ready = start + duration
        if processor.computing:
            processor.deferred += duration
        else:
            self._trace.rows["work"].append((rank, start, processor.ready))


def _inplace_version(values: object) -> int:
    """Return how often a tensor has been modified in place."""
    return values._version if isinstance(values, Tensor) and not values.is_inference() else 0
