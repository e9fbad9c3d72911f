"""Capture lanes, check them against the serial backend, and start gradients on them."""

from __future__ import annotations

import copy
import math
from collections import defaultdict
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...problems.batch import are_identical, leaves
from ...tensors.batch_norm import drop_running_statistics
from ...util.devices import pinned, send
from ..determinism import fork_generators
from ..gradient_backends import PendingGradient, SerialEvaluator, wide_sum
from ..loading import augment_seed
from .capture import (
    NoGraph,
    capturing,
    default_generator,
    explaining_failure,
    free_bytes,
    warm_up,
)
from .inputs import Inputs

MEMORY_SHARE = 0.5
"""The share of the spare memory that the lanes may take."""
_IDLE_STREAMS = defaultdict[torch.device, list[torch.Stream]](list)
"""The streams of closed lanes. PyTorch has only 32, and keeps a cuBLAS workspace for each."""


class Started(NamedTuple):
    """A gradient that is queued on a lane. Its tensors hold values once `done` has occurred."""

    done: torch.Event
    gradient: Tensor
    report: Tensor
    """The loss and the sum of the gradient, on the CPU."""
    generator_state: Tensor
    """The state in which the serial backend would leave the device's generator."""


class Lane:
    """One graph of `serial.compute`, for inputs of one form."""

    def __init__(self, serial: SerialEvaluator, inputs: Inputs) -> None:
        self._flat = serial.buffer.flat.new_empty(serial.buffer.layout.size)
        self._device = self._flat.device
        self._values = _copy_on(self._device, inputs)
        self._tensors = [leaf for leaf in leaves(self._values) if isinstance(leaf, Tensor)]
        generator: Any = default_generator(self._device)
        self._for_augment = generator.clone_state()
        self._for_model = generator.clone_state()
        idle = _IDLE_STREAMS[self._device]
        self.stream = idle.pop() if idle else torch.Stream(self._device)
        accelerator: Any = torch.get_device_module(self._device)
        self._graph = accelerator.CUDAGraph()
        self._outputs: list[Tensor] = []

    def capture(self, serial: SerialEvaluator, inputs: Inputs) -> None:
        generator: Any = default_generator(self._device)
        self.stream.wait_stream(torch.accelerator.current_stream(self._device))
        states = self._for_augment, self._for_model
        with self.stream, capturing(self._graph, self._device, states):
            batch = _batch_from(self._values, inputs)
            generator.graphsafe_set_state(self._for_model)
            serial.buffer.bind(self._flat)
            loss, gradient = serial.compute(self._flat, batch)
            assert isinstance(gradient, Tensor)
            self._outputs = [gradient, torch.stack([loss, wide_sum(gradient)])]

    def start(self, job: PendingGradient, inputs: Inputs) -> Started:
        """Queue a job behind the lane's earlier ones. Keep its tensors alive until it is done."""
        if inputs.augment is not None:
            self._for_augment.manual_seed(augment_seed(job.seed))
        self._for_model.manual_seed(job.seed)
        # The caller's stream will use the gradient, so it allocates the memory.
        gradient = torch.empty_like(job.snapshot)
        self.stream.wait_stream(torch.accelerator.current_stream(self._device))
        with self.stream:
            self._flat.copy_(job.snapshot)
            for static, tensor in zip(self._tensors, inputs.tensors, strict=True):
                static.copy_(pinned(tensor) if tensor.is_cpu else tensor, non_blocking=True)
            self._graph.replay()
            gradient.copy_(self._outputs[0])
            report = self._outputs[1].to("cpu", non_blocking=True)
        return Started(self.stream.record_event(), gradient, report, self._for_model.get_state())

    def close(self) -> None:
        """Destroy the graph, whose jobs must have ended.

        Left to the garbage collector, that could free the cuBLAS workspace of a newer graph.
        """
        self._outputs.clear()
        self._graph.reset()
        _IDLE_STREAMS[self._device].append(self.stream)


class Lanes:
    """Up to `wanted` lanes for one model, which take jobs in turn.

    They share the model of `serial`, since only a capture runs it. `job` and `inputs` are an
    example, of which each lane must give the serial backend's gradient.

    Args:
        reserved: the bytes that the rest of the run is expected to allocate.

    Raises:
        NoGraph: if not even one lane can be used.
    """

    def __init__(
        self,
        serial: SerialEvaluator,
        job: PendingGradient,
        inputs: Inputs,
        wanted: int,
        reserved: int,
    ) -> None:
        self.serial = serial
        self.form = inputs.form
        self.shortage: str | None = None
        """The reason for having fewer lanes than were wanted."""
        self._device = job.snapshot.device
        self._lanes: list[Lane] = []
        self._turn = 0
        try:
            self._add_lanes(job, inputs, wanted, reserved)
        except NoGraph as error:
            self.shortage = str(error)
        except BaseException:
            self.close()
            raise
        if self.shortage is not None:
            self._empty_cache()  # Return the memory of a lane that was not kept.
        if not self._lanes:
            raise NoGraph(self.shortage)

    def __len__(self) -> int:
        return len(self._lanes)

    def start(self, job: PendingGradient, inputs: Inputs) -> Started:
        self._turn = (self._turn + 1) % len(self._lanes)
        return self._lanes[self._turn].start(job, inputs)

    def settle(self) -> None:
        """Make later work on the current stream follow all queued jobs. The host does not wait."""
        for lane in self._lanes:
            torch.accelerator.current_stream(self._device).wait_stream(lane.stream)

    def close(self) -> None:
        self.settle()
        torch.accelerator.current_stream(self._device).synchronize()
        while self._lanes:
            self._lanes.pop().close()

    def _add_lanes(self, job: PendingGradient, inputs: Inputs, wanted: int, reserved: int) -> None:
        self._empty_cache()  # A capture cannot use or free cached memory.
        expected = self._serial_result(job, inputs)
        # All lanes would write to these statistics at once, and training does not read them.
        drop_running_statistics(self.serial.buffer.module)
        values = _copy_on(self._device, inputs)
        warm_up(
            lambda: self.serial.compute(job.snapshot, _batch_from(values, inputs)), self._device
        )
        free = free_bytes(self._device)
        allowed = MEMORY_SHARE * (free - reserved)
        self._add_lane(job, inputs, expected)
        fitting = math.floor(allowed / max(1, free - free_bytes(self._device)))
        if fitting < 1:
            self.close()
        while len(self._lanes) < min(wanted, fitting):
            self._add_lane(job, inputs, expected)
        if fitting < wanted:
            raise NoGraph("memory is short")

    def _serial_result(self, job: PendingGradient, inputs: Inputs) -> PendingGradient:
        with explaining_failure(), fork_generators(self._device):
            default_generator(self._device).manual_seed(augment_seed(job.seed))
            batch = _batch_from(_copy_on(self._device, inputs), inputs)
            expected = PendingGradient(job.snapshot, job.samples, job.seed, batch)
            self.serial.answer(expected)
        return expected

    def _add_lane(self, job: PendingGradient, inputs: Inputs, expected: PendingGradient) -> None:
        with explaining_failure():
            lane = Lane(self.serial, inputs)
            try:
                lane.capture(self.serial, inputs)
                started = lane.start(job, inputs)
                torch.accelerator.current_stream(self._device).wait_event(started.done)
                if not are_identical(started.gradient, expected.vector):
                    raise NoGraph("a graph's gradient differs from the serial one")
            except BaseException:
                lane.stream.synchronize()
                lane.close()
                raise
        self._lanes.append(lane)

    def _empty_cache(self) -> None:
        accelerator: Any = torch.get_device_module(self._device)
        accelerator.empty_cache()


def _copy_on(device: torch.device, inputs: Inputs) -> Any:
    """Copy the values, since a model may modify them. Tensors that share memory still do so."""
    if inputs.gather is None:
        return copy.deepcopy(inputs.values)
    return send(inputs.values.clone(), device)


def _batch_from(values: Any, inputs: Inputs) -> Any:
    batch = values if inputs.gather is None else inputs.gather(values)
    return batch if inputs.augment is None else inputs.augment(*batch)
