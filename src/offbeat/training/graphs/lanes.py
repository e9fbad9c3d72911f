"""Capture lanes, check them against the serial backend, and start gradients on them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from ...problems.batch import are_identical
from ...tensors.batch_norm import drop_running_statistics
from ..determinism import seeded
from ..gradient_backends import PendingGradient
from ..loading import augment_seed
from .capture import (
    SHORT_MEMORY,
    NoGraph,
    default_generator,
    explaining_failure,
    free_bytes,
    warm_up,
)
from .computations import Computation, Pass
from .inputs import Inputs
from .lane import Lane, Started

MEMORY_SHARE = 0.5
"""The share of the spare memory that the lanes may take."""


class Lanes:
    """Up to `wanted` lanes for one model, which take jobs in turn.

    They share the model of `computation`, since only a capture runs it. `job` and its `passes` are
    an example, of which each lane must give the serial backend's gradient.

    Args:
        reserved: the bytes that the rest of the run is expected to allocate.

    Raises:
        NoGraph: if not even one lane can be used.
    """

    def __init__(
        self,
        computation: Computation,
        job: PendingGradient,
        passes: Sequence[Inputs],
        wanted: int,
        reserved: int,
    ) -> None:
        self.forms: list[object] = []
        """The forms of batch for which every lane has a graph."""
        self.shortage: str | None = None
        """The reason for having fewer lanes than were wanted."""
        self._device = job.snapshot.device
        self._accelerator: Any = torch.get_device_module(self._device)
        self._lanes: list[Lane] = []
        self._turn = 0
        try:
            self._add_lanes(_Example(computation, job, passes, self.forms), wanted, reserved)
        except NoGraph as error:
            self.shortage = str(error)
        except BaseException:
            self.close()
            raise
        if self.shortage is not None:
            self._accelerator.empty_cache()  # Return the memory of a lane that was not kept.
        if not self._lanes:
            raise NoGraph(self.shortage)

    def __len__(self) -> int:
        return len(self._lanes)

    def add_forms(
        self, computation: Computation, job: PendingGradient, passes: Sequence[Inputs]
    ) -> None:
        """Capture graphs for another example. If this raises `NoGraph`, close the lanes."""
        example = _Example(computation, job, passes, self.forms)
        for lane in self._lanes:
            example.capture_on(lane)
        self.forms = example.forms

    def start(self, job: PendingGradient, passes: Sequence[Inputs]) -> Started:
        self._turn = (self._turn + 1) % len(self._lanes)
        return self._lanes[self._turn].start(job, _numbered(passes, self.forms))

    def settle(self) -> None:
        """Make later work on the current stream follow all queued jobs. The host does not wait."""
        for lane in self._lanes:
            torch.accelerator.current_stream(self._device).wait_stream(lane.stream)

    def close(self) -> None:
        self.settle()
        torch.accelerator.current_stream(self._device).synchronize()
        while self._lanes:
            self._lanes.pop().close()

    def _add_lanes(self, example: _Example, wanted: int, reserved: int) -> None:
        self.forms = example.forms
        # Other processes change the free memory, so measure a lane by this process's own.
        before = self._accelerator.memory_reserved(self._device)
        self._add_lane(example)
        size = self._accelerator.memory_reserved(self._device) - before
        if not self._fit(1, size, reserved):
            self.close()
        while 0 < len(self) < wanted and self._fit(len(self) + 1, size, reserved):
            self._add_lane(example)
        if len(self) < wanted:
            raise NoGraph(SHORT_MEMORY)

    def _fit(self, count: int, size: int, reserved: int) -> bool:
        spare = free_bytes(self._device) + len(self) * size - reserved
        return count * size <= MEMORY_SHARE * spare

    def _add_lane(self, example: _Example) -> None:
        with explaining_failure():
            lane = Lane(example.computation)
        try:
            example.capture_on(lane)
        except BaseException:
            lane.stream.synchronize()
            lane.close()
            raise
        self._lanes.append(lane)


class _Example:
    """A job with its serial gradient. Creating it shows whether a capture can succeed."""

    def __init__(
        self,
        computation: Computation,
        job: PendingGradient,
        passes: Sequence[Inputs],
        known_forms: Sequence[object],
    ) -> None:
        self.computation = computation
        self._job = job
        self._device = job.snapshot.device
        self.forms = list(known_forms)
        self._new: list[Inputs] = []
        """One pass of each form that has no graph yet."""
        for inputs in passes:
            if inputs.form not in self.forms:
                self.forms.append(inputs.form)
                self._new.append(inputs)
        # A second pass checks the accumulation, and further ones would only take time.
        self._passes = [*self._new, *passes[1:2]]
        accelerator: Any = torch.get_device_module(self._device)
        accelerator.empty_cache()  # A capture cannot use or free cached memory.
        self._expected = self._serial_gradient()
        # All lanes would write to these statistics at once, and training does not read them.
        drop_running_statistics(computation.buffer.module)
        for inputs in self._new:
            self._warm_up(inputs)

    def capture_on(self, lane: Lane) -> None:
        with explaining_failure():
            for inputs in self._new:
                lane.capture(self.computation, inputs)
            started = lane.start(self._job, _numbered(self._passes, self.forms))
            torch.accelerator.current_stream(self._device).wait_event(started.done)
            if not are_identical(started.gradient, self._expected):
                raise NoGraph("a graph's gradient differs from the serial one")

    def _serial_gradient(self) -> Tensor:
        job = PendingGradient(self._job.snapshot, self._job.samples, self._job.seed)
        with explaining_failure(), seeded(0, self._device):
            self.computation.eagerly(job, [self._made(inputs) for inputs in self._passes])
        assert isinstance(job.vector, Tensor)
        return job.vector

    def _made(self, inputs: Inputs) -> Pass:
        default_generator(self._device).manual_seed(augment_seed(inputs.seed))
        return inputs.batch_from(inputs.copy_on(self._device)), inputs.samples

    def _warm_up(self, inputs: Inputs) -> None:
        snapshot = self._job.snapshot
        with explaining_failure():
            values = inputs.copy_on(self._device)
            sums = self.computation.new_sums(snapshot)

        def work() -> None:
            self.computation.record(snapshot, sums, (inputs.batch_from(values), inputs.samples))

        warm_up(work, self._device)


def _numbered(passes: Sequence[Inputs], forms: Sequence[object]) -> list[tuple[int, Inputs]]:
    return [(forms.index(inputs.form), inputs) for inputs in passes]
