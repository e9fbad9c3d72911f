"""Read training batches reproducibly, with optional prefetching in other processes."""

from __future__ import annotations

import multiprocessing
import os
import pickle
import shutil
import signal
import tempfile
import threading
import warnings
from collections.abc import Callable, Generator
from concurrent.futures import BrokenExecutor, Future, ProcessPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from functools import partial

import torch
from torch import Tensor

from ..experiments.identity.sent_variables import SentVariables, set_variables, variables_to_send
from ..problems import Data, Samples
from ..problems.batch import Batch, send_batch
from ..problems.datasets import is_lazy_dataset, reading_time
from ..problems.seeding import GlobalRandomState
from ..system.forks import shares_imports
from ..system.main_script import importing_main
from ..system.pickling import Call, needs_script
from ..system.shared_arrays import SharedArrays, temporary_folder
from ..system.workers import WorkerContext
from .determinism import fork_generators, seed_generators


class BatchLoader:
    """Reads and augments batches. A batch depends only on its indices and its seed.

    Prefetching uses processes because threads would share the global generators with dropout.
    `DataLoader` does not fit: the order in which workers need batches is not known in advance.
    """

    def __init__(self, data: Data, device: str) -> None:
        self.on_batch: Callable[[Batch], None] | None = None
        """It gets each finished batch, for which the user's code may have run."""
        self._data = data
        self._device = device
        train = data.train
        self.processes = min(train.num_workers, 1) if train.sequential else train.num_workers
        """The number of reader processes. If it is 0, do not call `prefetch`."""
        if self.processes and is_lazy_dataset(train) and not train.obstacle_to_batching():
            self.processes = 0  # Receiving a batch would take longer than making it.
        self._pool: ProcessPoolExecutor | None = None
        self._folder: tempfile.TemporaryDirectory[str] | None = None
        """Holds the tensors and arrays of spawned readers."""
        self._needs_script = False
        self._pending: dict[tuple[int, bytes], Future[bytes]] = {}

    def prefetch(self, indices: Tensor, seed: int) -> None:
        """Start reading a batch that `read` will be asked for."""
        key = (seed, indices.numpy().tobytes())
        if key in self._pending:
            return
        if self._pool is None:
            samples = self._data.train.to("cpu")
            if shares_imports():
                context = multiprocessing.get_context("fork")
                start = partial(_start_reader, samples)
            else:
                context, self._needs_script = WorkerContext(), needs_script(samples)
                self._folder = temporary_folder()
                arrays = SharedArrays(os.path.join(self._folder.name, "arrays"))
                with importing_main(self._needs_script):
                    sent = variables_to_send([samples])
                    start_reader = partial(_start_reader, folder=self._folder.name, variables=sent)
                    start = Call(start_reader, samples, arrays)  # It can pickle lambdas.
            self._pool = ProcessPoolExecutor(self.processes, context, start)
        with _forking_allowed(), importing_main(self._needs_script), suppress(BrokenExecutor):
            self._pending[key] = self._pool.submit(_read_pickled, indices.tolist(), seed)

    def read(self, indices: Tensor, seed: int) -> Batch:
        """Return a batch. If prefetching it failed, it is read in this process."""
        future = self._pending.pop((seed, indices.cpu().numpy().tobytes()), None)
        if future is not None:
            with reading_time(self._data.train):
                future.exception()  # Wait for the reader.
        if future is not None and future.exception() is None:
            batch = send_batch(pickle.loads(future.result()), self._device)
        else:
            batch = _read(self._data.train, indices, seed)
        return self.augmented(batch, seed)

    def augmented(self, batch: Batch, seed: int) -> Batch:
        """Apply the data's `augment`, if it has one, without changing any generator."""
        if self._data.augment is not None:
            batch = self._augment(self._data.augment, batch, seed)
        if self.on_batch is not None:
            self.on_batch(batch)
        return batch

    def _augment(self, augment: Callable[..., Batch], batch: Batch, seed: int) -> Batch:
        device = torch.device(self._device)
        forked = nullcontext() if device.type == "cpu" else fork_generators(device)
        with forked, _augment_state(seed).active(advance=False):
            seed_generators(torch.initial_seed(), device)
            augmented: object = augment(*batch)
        if not isinstance(augmented, tuple | list) or len(augmented) != 2:  # pyright: ignore[reportUnnecessaryIsInstance]
            raise ValueError(
                f"augment must return (inputs, targets), got {type(augmented).__name__}"
            )
        return augmented

    def close(self) -> None:
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)
        if self._folder is not None:
            self._folder.cleanup()
        self._pool = None
        self._pending.clear()


def augment_seed(seed: int) -> int:
    """Return the seed of PyTorch's generators while the batch with this seed is augmented."""
    return _augment_state(seed).torch_seed


def _augment_state(seed: int) -> GlobalRandomState:
    return GlobalRandomState(seed, 0, 2)  # This is another random stream than `_read` uses.


def _read(samples: Samples, indices: Tensor, seed: int) -> Batch:
    if samples.is_one_tensor:  # None of the user's code runs.
        return samples.batch(indices)
    with GlobalRandomState(seed).active(advance=False):
        return samples.batch(indices)


@contextmanager
def _forking_allowed() -> Generator[None]:
    """Let a daemonic worker start readers, which exit with it and use none of its threads."""
    process = multiprocessing.current_process()
    daemon, process.daemon = process.daemon, False
    try:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            yield
    finally:
        process.daemon = daemon


_samples: Samples
"""The training split, in a reader process."""


def _start_reader(
    samples: Samples, folder: str | None = None, variables: SentVariables | None = None
) -> None:
    global _samples
    set_variables(variables or {})
    _samples = samples
    torch.set_num_threads(1)
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    threading.Thread(target=_exit_with_parent, args=(folder,), daemon=True).start()


def _exit_with_parent(folder: str | None) -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    if folder is not None:
        shutil.rmtree(folder, ignore_errors=True)
    os._exit(0)


def _read_pickled(indices: list[int], seed: int) -> bytes:
    # Plain pickle: multiprocessing would put each tensor in /dev/shm, which may be small.
    return pickle.dumps(_read(_samples, torch.tensor(indices), seed))
