"""One parameter vector that all workers of a machine update in place (Hogwild!).

In both classes, `version` is the number of steps taken by all workers, from which staleness is
computed, and `count` records one step.
"""

from __future__ import annotations

import mmap
import os
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from ..system import shared_files

_COUNT_BYTES = 8


class CommonParameters:
    """Parameters that all nodes of one process share."""

    def __init__(self, vector: Tensor) -> None:
        self.vector = vector
        self.version = 0
        self.is_concurrent = False

    def count(self, rank: int) -> None:
        self.version += 1


class MappedParameters:
    """Parameters that the workers of several processes share.

    They are in an anonymous file, which is freed when the last process that maps it exits.
    Passing the object to a `multiprocessing.Process` shares the memory with the child, with any
    start method.

    Each worker counts its steps in a cell that only it writes, so no increment is lost.

    Args:
        initial: The initial vector (d,).
        workers: The number of workers.

    Raises:
        ValueError: If the parameters are not in CPU memory.
    """

    def __init__(self, initial: Tensor, workers: int) -> None:
        if initial.device.type != "cpu":
            raise ValueError(
                "shared parameters must be in CPU memory, but they are on device "
                f"{initial.device}; use device cpu"
            )
        size = _vector_offset(workers) + initial.numel() * initial.element_size()
        fd = shared_files.create("offbeat-parameters", size)
        self._map(fd, initial.dtype, workers)
        self.vector.copy_(initial)

    def _map(self, fd: int, dtype: torch.dtype, workers: int) -> None:
        self._fd = fd
        weakref.finalize(self, os.close, fd)
        self._workers = workers
        self.is_concurrent = workers > 1
        memory = mmap.mmap(fd, 0)
        # A tensor keeps the mapping alive, as does the view of the counts.
        self.vector = torch.frombuffer(memory, dtype=dtype, offset=_vector_offset(workers))
        self._counts = memoryview(memory)[: workers * _COUNT_BYTES].cast("q")

    @property
    def version(self) -> int:
        return sum(self._counts)

    @version.setter
    def version(self, steps: int) -> None:
        for rank in range(self._workers):
            self._counts[rank] = 0 if rank else steps

    def count(self, rank: int) -> None:
        self._counts[rank] += 1

    def __reduce__(self) -> tuple[Callable[..., MappedParameters], tuple[Any, ...]]:
        return _attach, (shared_files.for_child(self._fd), self.vector.dtype, self._workers)


def _attach(fd: int, dtype: torch.dtype, workers: int) -> MappedParameters:
    """Map the parameters in a process that has received their file descriptor."""
    shared = MappedParameters.__new__(MappedParameters)
    shared._map(fd, dtype, workers)
    return shared


def _vector_offset(workers: int) -> int:
    """Return the page-aligned offset of the vector, which follows the step counts."""
    return -(-workers * _COUNT_BYTES // mmap.PAGESIZE) * mmap.PAGESIZE
