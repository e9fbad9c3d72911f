"""One stream with its graphs, which computes one job after another."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...problems.batch import leaves
from ...util.devices import pinned
from ..gradient_backends import PendingGradient
from ..loading import augment_seed
from .capture import capturing, default_generator, warm_up
from .computations import Computation, Recorded
from .inputs import Inputs

IS_ROCM = torch.version.hip is not None
_IDLE_STREAMS = defaultdict[torch.device, list[torch.Stream]](list)
"""The streams of closed lanes. PyTorch has only 32, and keeps a cuBLAS workspace for each."""


class Started(NamedTuple):
    """A gradient that is queued on a lane. Its tensors hold values once `done` has occurred."""

    done: torch.Event
    gradient: Tensor
    reports: list[Tensor]
    """That of each pass, on the CPU."""
    generator_state: Tensor
    """The state in which the serial backend would leave the device's generator."""


class _Captured(NamedTuple):
    graph: Any
    inputs: list[Tensor]
    outputs: Recorded
    computation: Computation
    """Keeps the model alive, whose buffers the graph reads."""


class Lane:
    """A graph for each form of batch. They share memory, since they never run at the same time."""

    def __init__(self, computation: Computation) -> None:
        buffer = computation.buffer
        self._flat = buffer.flat.new_empty(buffer.layout.size)
        self._sums = computation.new_sums(self._flat)
        self._device = self._flat.device
        generator: Any = default_generator(self._device)
        self._for_augment = generator.clone_state()
        self._for_model = generator.clone_state()
        idle = _IDLE_STREAMS[self._device]
        self.stream = idle.pop() if idle else torch.Stream(self._device)
        self._graphs: list[Any] = []
        """Also those whose capture has failed."""
        self._captured: list[_Captured] = []

    def capture(self, computation: Computation, inputs: Inputs) -> None:
        """Add a graph for the form of these inputs. Graphs are numbered in this order."""
        accelerator: Any = torch.get_device_module(self._device)
        generator: Any = default_generator(self._device)
        values = inputs.copy_on(self._device)
        tensors = [leaf for leaf in leaves(values) if isinstance(leaf, Tensor)]
        if IS_ROCM:
            self._create_handles(computation, inputs)
        pool = self._graphs[0].pool() if self._graphs else None
        graph = accelerator.CUDAGraph()
        self._graphs.append(graph)
        self.stream.wait_stream(torch.accelerator.current_stream(self._device))
        states = self._for_augment, self._for_model
        with self.stream, capturing(graph, self._device, states, pool):
            batch = inputs.batch_from(values)
            generator.graphsafe_set_state(self._for_model)
            computation.buffer.bind(self._flat)  # Any copy that this makes belongs to the graph.
            outputs = computation.record(self._flat, self._sums, (batch, inputs.samples))
        self._captured.append(_Captured(graph, tensors, outputs, computation))

    def _create_handles(self, computation: Computation, inputs: Inputs) -> None:
        """Compute once on this stream. On ROCm, its first matrix product would end a capture."""

        def work() -> None:
            batch = inputs.batch_from(inputs.copy_on(self._device))
            computation.record(flat, self._sums, (batch, inputs.samples))

        flat = torch.zeros_like(self._flat)
        self.stream.wait_stream(torch.accelerator.current_stream(self._device))
        with self.stream:
            warm_up(work, self._device)
        self.stream.synchronize()
        accelerator: Any = torch.get_device_module(self._device)
        accelerator.empty_cache()

    def start(self, job: PendingGradient, passes: Sequence[tuple[int, Inputs]]) -> Started:
        """Queue a job behind the lane's earlier ones. Keep its tensors alive until it is done.

        Each of the `passes` has the number of its graph.
        """
        self._for_model.manual_seed(job.seed)
        # The caller's stream will use the gradient, so it allocates the memory.
        gradient = torch.empty_like(job.snapshot)
        self.stream.wait_stream(torch.accelerator.current_stream(self._device.index))
        with self.stream:
            self._flat.copy_(job.snapshot)
            for tensor in self._sums:
                tensor.zero_()
            reports = [self._replay(self._captured[number], inputs) for number, inputs in passes]
            gradient.copy_(self._captured[passes[-1][0]].outputs.gradient)
        return Started(self.stream.record_event(), gradient, reports, self._for_model.get_state())

    def _replay(self, captured: _Captured, inputs: Inputs) -> Tensor:
        if inputs.augment is not None:
            self._for_augment.manual_seed(augment_seed(inputs.seed))
        for static, tensor in zip(captured.inputs, inputs.tensors, strict=True):
            static.copy_(pinned(tensor) if tensor.is_cpu else tensor, non_blocking=True)
        captured.graph.replay()
        return captured.outputs.report.to("cpu", non_blocking=True)

    def close(self) -> None:
        """Destroy the graphs, whose jobs must have ended.

        That frees the stream's cuBLAS workspace. So no graph is destroyed alone, and none is left
        to the garbage collector, which could free the workspace of a newer one.
        """
        self._captured.clear()
        while self._graphs:
            self._graphs.pop().reset()
        _IDLE_STREAMS[self._device].append(self.stream)
