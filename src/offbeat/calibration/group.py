"""The torch.distributed backends that the ranks of a calibration communicate over.

Gloo uses the interface that leads to MASTER_ADDR. Unless that is loopback, GLOO_SOCKET_IFNAME
selects another.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Generator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import torch
from torch import Tensor, distributed
from torch.distributed import PrefixStore

from ..real.rendezvous.endpoints import loopback_ip
from ..real.rendezvous.torchrun import Rank
from ..system.nccl import nccl_backend
from ..util.errors import RunError
from ..util.torch_private import gloo_options


class Group:
    """Sends tensors over NCCL if each rank has its own GPU, and over Gloo otherwise.

    Barriers and means always use Gloo. The default process group is not used or changed.

    Args:
        address: the IP address at which the other ranks reach this rank.
        timeout: seconds to wait for another rank.
    """

    def __init__(self, rank: Rank, address: str, device: torch.device, timeout: float) -> None:
        self.rank, self.size, self._store = rank.rank, rank.size, rank.store
        backends: Any = distributed
        gloo, interfaces = backends.ProcessGroupGloo, os.environ.get("GLOO_SOCKET_IFNAME")
        with self._translate_errors():
            devices = (
                [gloo.create_device(interface=name) for name in interfaces.split(",")]
                if interfaces and loopback_ip(address) is None
                else [gloo.create_device(hostname=address)]
            )
            options = gloo_options(devices, timedelta(seconds=timeout))
            self._gloo = gloo(PrefixStore("gloo", rank.store), self.rank, self.size, options)
        self._data = self._gloo
        gpus = self.all_gather("gpu", _gpu(device))
        self.uses_nccl = None not in gpus and len(set(gpus)) == self.size
        self.device = device if self.uses_nccl else torch.device("cpu")
        """The device of the tensors to send."""
        if self.uses_nccl:
            with self._translate_errors():
                store, limit = PrefixStore("nccl", rank.store), timedelta(seconds=timeout)
                self._data = nccl_backend(store, self.rank, self.size, device, limit)

    def send(self, tensor: Tensor, to: int) -> None:
        with self._translate_errors():
            self._data.send([tensor], to, 0).wait()

    def recv(self, tensor: Tensor, source: int) -> None:
        with self._translate_errors():
            self._data.recv([tensor], source, 0).wait()

    @contextmanager
    def all_reduce_in_background(self, tensor: Tensor) -> Generator[None]:
        """All-reduce `tensor` in the background, and wait for it after the `with` block."""
        with self._translate_errors():
            work = self._data.allreduce([tensor])
        yield
        with self._translate_errors():
            work.wait()

    def mean(self, value: float) -> float:
        """Return the mean over all ranks."""
        total = torch.tensor([value], dtype=torch.float64)
        with self._translate_errors():
            self._gloo.allreduce([total]).wait()
        return total.item() / self.size

    def barrier(self) -> None:
        self.mean(0.0)

    def all_gather(self, key: str, value: Any) -> list[Any]:
        """Return each rank's JSON-serializable value. Use each key only once."""
        with self._translate_errors():
            self._store.set(f"{key}/{self.rank}", json.dumps(value))
            self.barrier()  # Wait here, because the store would not notice a rank that has exited.
            values = self._store.multi_get([f"{key}/{rank}" for rank in range(self.size)])
        self.barrier()  # Rank 0 may host the store, so it must not exit before all have read.
        return [json.loads(text) for text in values]

    @contextmanager
    def _translate_errors(self) -> Generator[None]:
        """Turn a backend's RuntimeError into a RunError that says what to check."""
        try:
            yield
        except RuntimeError as error:
            reason = str(error).strip().partition("\n")[0]
            raise RunError(
                f"rank {self.rank} cannot reach another rank; check the other ranks' output, "
                f"GLOO_SOCKET_IFNAME and --timeout ({reason})"
            ) from error


def _gpu(device: torch.device) -> str | None:
    """Return the GPU's UUID, or None if NCCL cannot use the device."""
    if device.type == "cuda" and distributed.is_nccl_available():
        return str(torch.cuda.get_device_properties(device).uuid)
    return None


def clock(device: torch.device) -> float:
    """Return the time in seconds once the device's current stream has finished its work."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()
    elif device.type != "cpu":
        torch.get_device_module(device).synchronize()
    return time.perf_counter()
