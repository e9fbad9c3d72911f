"""Transfer of an experiment to local child processes through shared memory."""

from __future__ import annotations

import mmap
import os
import pickle
from collections.abc import Callable
from typing import Any

import torch

from ....experiments.experiment import Experiment
from ....system import pickling, shared_files
from ....system.main_script import importing_main


class SharedExperiment:
    """A `multiprocessing.Process` argument that unpickles as the experiment in the child.

    The experiment is stored once in an anonymous file. If the file has a path, each child maps its
    tensors copy-on-write, and otherwise reads them. `multiprocessing` would send one descriptor per
    tensor, and it can pass only 256 to a child.
    """

    def __init__(self, experiment: Experiment) -> None:
        self._fd = shared_files.create("offbeat-experiment")
        try:
            with os.fdopen(self._fd, "wb", closefd=False) as file, pickling.pickling_errors():
                # torch's default pickle protocol is too old to represent every name.
                torch.save(experiment, file, pickling, pickle_protocol=pickle.DEFAULT_PROTOCOL)
        except BaseException:
            self.close()
            raise

    def __reduce__(self) -> tuple[Callable[[Any], Experiment], tuple[Any, ...]]:
        return _load, (shared_files.for_child(self._fd),)

    @property
    def nbytes(self) -> int:
        return os.fstat(self._fd).st_size

    def close(self) -> None:
        os.close(self._fd)


def _load(fd: int) -> Experiment:
    try:
        if path := shared_files.path_of(fd):
            return torch.load(path, mmap=True, weights_only=False)
        # Read through a mapping, because all copies of the descriptor share one position.
        file: Any = mmap.mmap(fd, 0, access=mmap.ACCESS_READ)
        with file:
            return torch.load(file, weights_only=False)
    finally:
        os.close(fd)


def require_sendable(experiment: Experiment) -> None:
    """Raise ValueError if the experiment cannot be pickled for worker processes."""
    with importing_main(pickling.needs_script(experiment)):
        pickling.require_picklable(experiment)
