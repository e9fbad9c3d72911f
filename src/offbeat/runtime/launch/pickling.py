"""Transfer of an experiment to local child processes through shared memory."""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable
from multiprocessing import reduction
from typing import Any

import torch

from ...experiments.experiment import Experiment
from ...system import pickling
from ...system.linux import memfd_create


class Parcel:
    """As an argument of a `multiprocessing.Process` it is the experiment, in the child.

    It lies in memory without a name (a memfd), once for all: each process maps the tensors, and has
    those for itself that it changes. `multiprocessing` would send a descriptor for every tensor,
    and no more than 256.
    """

    def __init__(self, experiment: Experiment) -> None:
        self._fd = memfd_create("offbeat-experiment")
        try:
            with os.fdopen(self._fd, "wb", closefd=False) as file:
                # The oldest protocol that torch uses if not told cannot say every name.
                torch.save(experiment, file, pickling, pickle_protocol=pickle.DEFAULT_PROTOCOL)
        except BaseException:
            self.close()
            raise

    def __reduce__(self) -> tuple[Callable[[Any, torch.dtype], Experiment], tuple[Any, ...]]:
        return _opened, (reduction.DupFd(self._fd), torch.get_default_dtype())

    def close(self) -> None:
        os.close(self._fd)


def _opened(duplicate: Any, default: torch.dtype) -> Experiment:
    torch.set_default_dtype(default)  # As models are made of it where the experiment comes from.
    fd = duplicate.detach()
    try:
        return torch.load(f"/proc/self/fd/{fd}", mmap=True, weights_only=False)
    finally:
        os.close(fd)


def require_sendable(experiment: Experiment) -> None:
    """Raise ValueError if the experiment cannot be pickled for worker processes."""
    with open(os.devnull, "wb") as file, pickling.pickling_errors():
        pickling.Pickler(file).dump(experiment)
