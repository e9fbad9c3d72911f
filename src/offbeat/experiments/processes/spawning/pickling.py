"""Transfer of an experiment to local child processes through shared memory."""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable
from multiprocessing import reduction
from typing import Any

import torch

from ....system import pickling
from ....system.linux import memfd_create
from ....system.main_script import importing_main
from ...experiment import Experiment


class SharedExperiment:
    """A `multiprocessing.Process` argument that unpickles as the experiment in the child.

    The experiment is stored once in an anonymous in-memory file (memfd), and each child maps its
    tensors copy-on-write. `multiprocessing` would send one descriptor per tensor, and it can pass
    only 256 to a child.
    """

    def __init__(self, experiment: Experiment) -> None:
        self._fd = memfd_create("offbeat-experiment")
        try:
            with os.fdopen(self._fd, "wb", closefd=False) as file, pickling.pickling_errors():
                # torch's default pickle protocol is too old to represent every name.
                torch.save(experiment, file, pickling, pickle_protocol=pickle.DEFAULT_PROTOCOL)
        except BaseException:
            self.close()
            raise

    def __reduce__(self) -> tuple[Callable[[Any], Experiment], tuple[Any, ...]]:
        return _load, (reduction.DupFd(self._fd),)

    def close(self) -> None:
        os.close(self._fd)


def _load(duplicate_fd: Any) -> Experiment:
    fd = duplicate_fd.detach()
    try:
        return torch.load(f"/proc/self/fd/{fd}", mmap=True, weights_only=False)
    finally:
        os.close(fd)


def require_sendable(experiment: Experiment) -> None:
    """Raise ValueError if the experiment cannot be pickled for worker processes."""
    with importing_main(pickling.needs_script(experiment)):
        pickling.require_picklable(experiment)
