"""Average `.grad` across ranks before `step()`, so that the loop can read and clip the mean.

This implements `sync_gradients` and `average_gradients()`. A hook on each parameter clears
`is_averaged` and, in automatic mode, queues `average` for the end of the backward pass. The next
step calls `consume` to learn whether it can skip its own all-reduce.
"""

from __future__ import annotations

import contextlib
import functools
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from ....tensors.missing import missing_tensors
from ....tensors.parameters import PiecewiseVector
from ....util.torch_private import ACCUMULATION_HOOKS, after_backward, current_autograd_node
from ...host.devices import without_autocast
from ..model.buffers import BufferBroadcast, SharedBuffers
from ..model.dtensors import local
from ..model.trained_parameters import TrainedParameters
from ..protocol.channel import CHANGED_GRADIENTS, Channel
from ..protocol.control_messages import ChangedGradients
from ..protocol.operation_counts import OperationCounts
from ..protocol.torch_collectives import TorchCollectives
from .reducer import Reducer, start_mean, wait_for_mean

FIRST_CHECKED_STEPS = 10
CHECK_EVERY = 100
"""Checksums read all gradients twice and wait for the device, so most steps have none."""
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class BackwardAverager(ABC):
    """Averages `.grad` on request or in each backward pass.

    Args:
        applies: Whether the method and the job allow early averaging. If not, this does nothing.
        communicating: Returns the context in which to communicate.
    """

    def __init__(
        self,
        trained: TrainedParameters,
        reducer: Reducer | None,
        *,
        applies: bool,
        communicating: Callable[[], contextlib.AbstractContextManager[None]],
    ) -> None:
        self._trained, self._reducer = trained, reducer
        self._applies, self._communicating = applies, communicating
        self.is_averaged = False
        """Whether `.grad` holds the mean."""
        self.sample: Tensor | None = None
        """The sum of the last parameter's local gradient, which shows where a NaN came from."""
        self._automatic = self._paused = self._wrapper_paused = False
        self._hooks: list[RemovableHandle] = []
        self._is_watching = False
        self._versions: dict[Tensor, tuple[int, int] | None] = {}
        """The version of each `.grad` that this step's backward passes left, if it is watched."""
        self._checksums: dict[Tensor, Tensor | None] = {}
        """In some steps, also their checksums, since a write to `.grad.data` keeps the version."""
        self._steps = 0
        self.shared_buffers = SharedBuffers()
        """Returns the buffers that DDP would broadcast from rank 0."""
        self._has_begun = False
        self._deferred: int | None = None
        """The index of a parameter that is marked ready later, after its other hooks have run."""

    def average(self) -> None:
        """Replace `.grad` with the mean of all ranks, unless it is the mean already."""
        if not self._applies or self.is_averaged:
            return
        self._forget()
        self._register_hooks()
        tensors = self._trained.gradients()
        self.sample = tensors[-1].sum()
        self._begin_communicating()
        with self._communicating():
            missing = self.reduce(tensors, has_data=True)
        self._trained.set_gradients(tensors, missing)
        self.is_averaged = True

    @abstractmethod
    def reduce(self, tensors: Sequence[Tensor], *, has_data: bool = False) -> list[int]:
        """Average one tensor per parameter in place. With `has_data`, they hold `.grad`.

        Returns:
            The indices of the parameters for which no rank has a gradient.
        """

    def average_after_backward(self) -> None:
        """From now on, average at the end of each backward pass."""
        self._automatic = True
        self._is_watching = False
        self._register_hooks()

    def watch(self) -> None:
        """Until averaging is automatic, `remember` each gradient that a backward pass computes."""
        self._is_watching = True
        self._register_hooks()

    def remember(self, parameters: Iterable[Tensor]) -> None:
        """Let `require_unchanged` check the present gradients of these parameters."""
        is_checked = self._steps < FIRST_CHECKED_STEPS or (self._steps + 1) % CHECK_EVERY == 0
        for parameter in parameters:
            self._versions[parameter] = _gradient_version(parameter)
            if is_checked:
                self._checksums[parameter] = _gradient_checksum(parameter)

    def require_unchanged(self, stepped: object, channel: Channel | None) -> None:
        """Raise ValueError if the loop has changed a gradient that `step()` has yet to average.

        `stepped` is the optimizer that the loop has called, on which a GradScaler sets attributes.
        Through `channel`, the other workers learn why this one is about to leave.
        """
        versions = self._versions.items()
        is_changed = any(_gradient_version(p) not in (None, seen) for p, seen in versions)
        # `GradScaler.unscale_` also keeps the version, and gives the same result on the mean.
        scaler = vars(stepped)
        is_unscaled = "found_inf" in scaler and scaler.get("grad_scale") is None
        if is_changed or (not is_unscaled and self._has_other_values()):
            if channel is not None:
                channel.send_to_others(ChangedGradients())
            raise ValueError(CHANGED_GRADIENTS)

    def _has_other_values(self) -> bool:
        for parameter, seen in self._checksums.items():
            now = _gradient_checksum(parameter)
            if now is not None and seen is not None and not torch.equal(now, seen):
                return True
        return False

    def _forget(self) -> None:
        self._versions.clear()
        self._checksums.clear()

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
        """Return whether this step's gradients are already averaged, and reset the flag."""
        self._forget()
        self._steps += 1
        averaged, self.is_averaged = self.is_averaged, False
        return averaged

    def discard(self) -> bool:
        """Record that the loop clears `.grad`. Return whether averaging was left to `step()`."""
        is_left_to_step = not (self.is_averaged or self._automatic)
        self.is_averaged = False
        self._forget()
        return is_left_to_step or not self._applies

    def remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def _register_hooks(self) -> None:
        if self._applies and not self._hooks:
            for index, parameter in enumerate(self._trained.parameters):
                hook = functools.partial(self._on_gradient, index)
                required = parameter.requires_grad  # The parameter may be frozen temporarily.
                parameter.requires_grad_(True)
                self._hooks.append(parameter.register_post_accumulate_grad_hook(hook))
                parameter.requires_grad_(required)

    def _on_gradient(self, index: int, parameter: Tensor) -> None:
        self.is_averaged = False
        if self._is_watching:
            self.remember([parameter])
        if self._automatic and not (self._paused or self._wrapper_paused):
            after_backward(self._after_backward)
            if self._reducer is not None and self._reducer.overlaps:
                self._report_ready(self._reducer, index, parameter)

    def _report_ready(self, reducer: Reducer, index: int, parameter: Tensor) -> None:
        """Tell the reducer that a gradient is ready, or defer that if other hooks may change it."""
        self._begin_communicating()
        if self._deferred is not None:
            reducer.mark_ready(self._deferred)
        has_other_hooks = len(ACCUMULATION_HOOKS.of(parameter) or ()) > 1
        self._deferred = index if has_other_hooks else None
        if not has_other_hooks:
            reducer.mark_ready(index)

    def _begin_communicating(self) -> None:
        """Begin communicating, so that another rank's `state_dict()` cannot snapshot this rank."""
        if self._reducer is not None and not self._has_begun:
            with self._communicating():
                self._has_begun = True

    def _after_backward(self) -> None:
        """Average now, or after the outer backward pass if this one is nested in it.

        Reentrant checkpointing nests passes. A callback can only be queued on the running pass, so
        a hook on the outer pass's next autograd node queues this method again.
        """
        outer_node: Any = current_autograd_node()
        edges = () if outer_node is None else outer_node.next_functions
        next_node = next((node for node, _ in edges if node is not None), None)
        if next_node is None:
            self._finish_backward()
            return

        def queue_in_outer_pass(_: object) -> None:
            handle.remove()
            after_backward(self._after_backward)

        handle = next_node.register_prehook(queue_in_outer_pass)

    def _finish_backward(self) -> None:
        self.average()  # All but the first call return immediately.


class GradientAverager(BackwardAverager):
    """Averages across workers before `step()`, in place of the all-reduce in `AllReduceSGD`."""

    def __init__(
        self,
        trained: TrainedParameters,
        channel: Channel,
        counts: OperationCounts,
        backends: TorchCollectives | None,
        *,
        applies: bool,
        communicating: Callable[[], contextlib.AbstractContextManager[None]],
    ) -> None:
        reducer = Reducer.if_useful(trained, channel, backends) if applies else None
        super().__init__(trained, reducer, applies=applies, communicating=communicating)
        self._channel, self._counts, self._backends = channel, counts, backends

    def reduce(self, tensors: Sequence[Tensor], *, has_data: bool = False) -> list[int]:
        self._has_begun, self._deferred = False, None
        # Tell ranks without data to take part; see `UnevenInputs`. Do so here and not at the first
        # bucket, because they must serve nested `distribute` blocks in the order of our waits.
        self._counts.announce(reductions=1)
        with without_autocast(self._trained.device):
            buffers = BufferBroadcast(
                self._channel, self._backends, self.shared_buffers, has_data=has_data
            )
            total = None if self._backends is None else self._backends.total
            unused: list[int] = []
            if self._reducer is not None:
                unused = self._reducer.finish(tensors, has_data=has_data, total=total)
            else:
                self._reduce_at_once(tensors)
            buffers.finish()
        return missing_tensors(tensors) if self._backends is None else unused

    def _reduce_at_once(self, tensors: Sequence[Tensor]) -> None:
        channel, host = self._channel, self._channel.host
        node, layout = host.scheduler.nodes[channel.rank], self._trained.layout
        values = PiecewiseVector(
            layout=layout, tensors=tensors, new=lambda: host.buffer(node.parameters)
        )
        wait_for_mean(channel, start_mean(channel, values))


def _gradient_version(parameter: Tensor) -> tuple[int, int] | None:
    """Return a value that changes if `.grad` is written to or replaced, or None without one."""
    gradient = parameter.grad
    return None if gradient is None else (id(gradient), gradient._version)


def _gradient_checksum(parameter: Tensor) -> Tensor | None:
    """Sum the bits of `.grad` as integers, in which no change is lost to rounding."""
    if parameter.grad is None:
        return None
    values = local(parameter.grad)
    values = values.coalesce().values() if values.is_sparse else values
    values = torch.view_as_real(values) if values.is_complex() else values
    return values.view(_INTEGERS[values.itemsize]).sum(dtype=torch.int64)
