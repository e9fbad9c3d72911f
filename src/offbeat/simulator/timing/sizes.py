"""Message sizes of the timed model, for which the trained model is a proxy.

A simulation can train a small model while timing its messages as those of a large one, which
`cluster.parameters`, `cluster.shapes` and `cluster.dtype` describe. Tensors are scaled by the ratio
of the two sizes, unless a method declares their timed size itself.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from itertools import cycle
from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

from ...cluster import Cluster
from ...collectives import Chunk, CompressedVector
from ...collectives.elastic import PeerState
from ...compression import Compressed
from ...core.messages import Codec
from ...tensors.parameters import Layout

ASPECT_RATIO = 128
"""Width per layer of the assumed transformer: 4,096 for 32 layers."""

_COMPRESSED_FIELD_SUFFIXES = (".coded", ".side")
"""How the tensor names of a `Compressed` end if it is a field of another message."""


def transformer_shapes(parameters: int) -> tuple[tuple[int, ...], ...]:
    """Return the weight shapes of a transformer, truncated to exactly `parameters` elements."""
    width = max(1, round((parameters * ASPECT_RATIO / 12) ** (1 / 3)))
    # A layer has four attention matrices and two MLP matrices: 12 * width ** 2 parameters.
    block = cycle([width] * 4 + [4 * width] * 2)
    rows, rest = divmod(parameters, width)
    shapes: list[tuple[int, ...]] = [(rest,)] if rest else []
    while rows:
        shapes.append((min(rows, next(block)), width))
        rows -= shapes[-1][0]
    return tuple(shapes)


class ModelSizes:
    """Converts sizes in the trained model to sizes in the timed one. Implements `TimedModel`."""

    def __init__(
        self, cluster: Cluster, trained: Layout, dtype: torch.dtype, replicas: int
    ) -> None:
        shapes = cluster.shapes or trained.shapes
        size = sum(map(math.prod, shapes))
        self.shapes_known = cluster.parameters in (None, size)
        """False if `cluster.parameters` asks for another size, so the shapes must be guessed."""
        if cluster.parameters is not None and not self.shapes_known:
            shapes = transformer_shapes(cluster.parameters)
        self.layout = Layout(tuple(map(str, range(len(shapes)))), shapes)
        self.dtype: torch.dtype = getattr(torch, cluster.dtype) if cluster.dtype else dtype
        self.itemsize = self.dtype.itemsize
        self.nbytes = self.layout.size * self.itemsize
        self.differs = shapes != trained.shapes or self.dtype != dtype
        self.cost_scale = self.layout.size / size if cluster.shapes else 1.0
        """The timed model's size relative to the size for which the cluster states its costs."""
        self.replicas = replicas
        """The number of copies of the trained model in each node's vectors."""
        self._trained_size = trained.size
        self._trained_dtype = dtype
        self._workers = cluster.workers
        self._resized = self.layout.size != trained.size
        self._parts: dict[int, int] = {}
        """The timed length of each trained length that was passed to `partition`."""
        self._declared = WeakTensorKeyDictionary()

    def elements(self, count: int) -> int:
        """Return the number of timed parameters that `count` trained ones stand for, rounded up."""
        if part_length := self._parts.get(count // self.replicas):
            return part_length
        return -(-count * self.layout.size // (self._trained_size * self.replicas))

    def declare(self, tensor: Tensor, nbytes: int) -> None:
        """Time `tensor` as `nbytes` bytes instead of scaling its size."""
        self._declared[tensor] = nbytes

    def partition(self, sizes: Sequence[int]) -> None:
        """Time vectors of these lengths, such as server shards, as equal parts of the model."""
        if self._resized:
            for size in filter(None, sizes):
                self._parts[size // self.replicas] = -(-self.layout.size // len(sizes))

    def tensor_bytes(self, tensor: Tensor, *, encoded: bool = False) -> int:
        """Return a tensor's timed size. Integers scale only if they are `encoded` parameters."""
        declared = self._declared.get(tensor)
        if declared is not None:
            return declared
        # One element is a scalar, such as a weight, unless the model or a part of it has length 1.
        scalar = tensor.numel() == 1 and self._trained_size > 1 and 1 not in self._parts
        if scalar or not (encoded or tensor.is_floating_point()):
            return tensor.nbytes
        itemsize = self.itemsize if tensor.dtype == self._trained_dtype else tensor.element_size()
        return self.elements(tensor.numel()) * itemsize

    def message_bytes(self, codec: Codec, message: Any) -> int:
        """Return a message's timed size, including its unscaled header."""
        if self._resized and isinstance(message, Chunk) and self._is_ring_chunk(message.values):
            # Use an equal share, because scaling would magnify the rounding of the small chunks.
            return codec.header.size + -(-self.layout.size // self._workers) * self.itemsize
        if isinstance(message, PeerState):
            return codec.header.size + self._state_bytes(message.data)
        encoded = isinstance(message, Compressed | CompressedVector)
        return codec.header.size + sum(
            self.tensor_bytes(
                getattr(message, name), encoded=encoded or name.endswith(_COMPRESSED_FIELD_SUFFIXES)
            )
            for name in codec.tensors
        )

    def _state_bytes(self, data: Tensor) -> int:
        """Return the timed size of safetensors data. Only floating-point arrays scale."""
        # The data begins with the length of a JSON header, which lists each array.
        start = 8 + int.from_bytes(data[:8].numpy().tobytes(), "little")
        entries = json.loads(data[8:start].numpy().tobytes()).values()
        float_bytes = sum(
            entry["data_offsets"][1] - entry["data_offsets"][0]
            for entry in entries
            if "F" in entry.get("dtype", "") and entry["shape"]  # F32, BF16 etc., but no scalars.
        )
        trained_bytes = self._trained_size * self.replicas * self._trained_dtype.itemsize
        return data.nbytes - float_bytes + float_bytes * self.nbytes // trained_bytes

    def _is_ring_chunk(self, values: Tensor) -> bool:
        """Return whether `values` has the length of one worker's share of the trained model."""
        return abs(values.numel() / self.replicas - self._trained_size / self._workers) < 1
