"""Collectives over torch.distributed's backends, for the training thread.

`TorchCollectives` uses this between workers, and `Siblings` between the ranks of one worker.
The backends belong to no registered process group, so they outlive `destroy_process_group()`.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Collection, Generator, Sequence
from datetime import timedelta
from typing import Any

import torch
from torch import Tensor
from torch.distributed import PrefixStore

from ....core.suspensions import Group
from ....util.errors import RunError
from ...host.process_groups import BACKEND_FACTORIES
from ...host.streams import synchronize
from ...rendezvous.rendezvous import Rendezvous
from .wait import Wait

_GLOO_POLL_INTERVAL = timedelta(seconds=0.1)
_DEVICE_POLL_SECONDS = 1e-4


class Backends:
    """Runs collectives on two *sides*: Gloo for "host" tensors, and `name` for "device" tensors.

    Args:
        name: The backend for device tensors, such as "nccl".
        ip: The address on which Gloo listens.
        timeouts: The seconds after which an operation fails, by side. None means a day.
        label: Names this rank in messages.
    """

    _waits_on_host = False
    """Whether to wait until an operation on an accelerator ends, and so notice failed ranks."""

    def __init__(
        self,
        job: Rendezvous,
        name: str,
        device: torch.device,
        *,
        ip: str,
        timeouts: dict[str, float | None],
        label: str,
    ) -> None:
        self.rank, self.size = job.rank, job.size
        self._store, self._everyone = job.store, range(job.size)
        self._name, self._device, self._ip = name, device, ip
        self._timeouts, self._label = timeouts, label
        self._backends: dict[tuple[str, Group], Any] = {}
        self._unfinished = 0
        """The number of operations that were started and have not completed."""

    def start_mean(self, values: Tensor, group: Group | None = None) -> Callable[[], None]:
        """Start averaging `values` in place, and return a function that waits for the result."""
        group = self._everyone if group is None else group
        values.div_(len(group))  # Divide first, as DDP does, so that 16-bit sums do not overflow.
        return self._start("device", group, "a mean", lambda b: b.allreduce([values]))

    def broadcast(self, values: Tensor) -> None:
        """Overwrite `values` with rank 0's."""
        self._start("device", self._everyone, "a broadcast", lambda b: b.broadcast([values]))()

    def total(
        self, numbers: Sequence[int], what: str = "all ranks", timeout: float = math.inf
    ) -> list[int]:
        """Sum numbers over all ranks without touching the device."""
        values = torch.tensor(numbers, dtype=torch.int64)
        self._start("host", self._everyone, what, lambda b: b.allreduce([values]), timeout)()
        return values.tolist()

    def unused_everywhere(self, own: Collection[int], count: int) -> list[int]:
        """Return which of `count` parameters no rank used. `own` has this rank's unused ones."""
        used = [1] * count
        for index in own:
            used[index] = 0
        return [index for index, users in enumerate(self.total(used)) if users == 0]

    def close(self, *, succeeded: bool) -> None:
        """Release the backends. If `succeeded`, this is a collective; otherwise it never waits."""
        if succeeded:
            synchronize(self._device)  # No operation may be pending when a backend ends.
        for side, group in reversed([*self._backends]):
            # After a failure, abort in another thread. NCCL's shutdown and abort wait for the other
            # ranks, and destroying a Gloo backend waits for operations that may never finish.
            if self._unfinished or not (succeeded or self._is_gloo(side)):
                threading.Thread(
                    target=self._backends.pop((side, group)).abort, daemon=True
                ).start()
            else:
                getattr(self._backends.pop((side, group)), "shutdown", lambda: None)()

    def _is_gloo(self, side: str) -> bool:
        return side == "host" or self._name == "gloo"

    def _before_blocking(self) -> None:
        """A hook for subclasses, called before this thread may wait for other ranks."""

    def _require_peers(self, what: str) -> None:
        """A hook for subclasses, which raise RunError if a rank is known to have failed."""

    def _backend(self, side: str, group: Group) -> Any:
        """Return the backend for a side and group. Creating it on first use is a collective."""
        if (side, group) not in self._backends:
            make = BACKEND_FACTORIES["gloo" if side == "host" else self._name]
            store, index = PrefixStore(f"{side} {group}", self._store), group.index(self.rank)
            seconds = self._timeouts[side]
            timeout = None if seconds is None else timedelta(seconds=seconds)
            with self._as_run_error(f"connecting {self._name}"):
                backend = make(store, index, len(group), self._ip, self._device, timeout)
            self._backends[side, group] = backend
        return self._backends[side, group]

    def _start(
        self,
        side: str,
        group: Group,
        what: str,
        call: Callable[[Any], Any],
        timeout: float = math.inf,
    ) -> Callable[[], None]:
        """Start an operation with `call(backend)`, and return a function that waits for it."""
        self._before_blocking()
        backend = self._backend(side, group)
        self._unfinished += 1
        with self._as_run_error(f"starting to wait for {what}"):
            work = call(backend)

        def wait() -> None:
            self._before_blocking()
            if self._is_gloo(side) or self._waits_on_host:
                self._poll(work, side, what, timeout)
            with self._as_run_error(f"waiting for {what}"):
                work.wait()
            self._unfinished -= 1

        return wait

    def _poll(self, work: Any, side: str, what: str, timeout: float) -> None:
        """Wait in short intervals, to notice signals and failed ranks."""
        wait = Wait(self._label, timeout)
        while not work.is_completed():
            if self._is_gloo(side):
                with contextlib.suppress(RuntimeError):  # The caller's `work.wait` raises again.
                    work.wait(_GLOO_POLL_INTERVAL)
                    return
            else:
                # Sleep, because NCCL's `wait` only orders streams, or aborts on a timeout.
                time.sleep(_DEVICE_POLL_SECONDS)
            self._require_peers(what)
            wait.check(what)

    @contextlib.contextmanager
    def _as_run_error(self, doing: str) -> Generator[None]:
        try:
            yield
        except RuntimeError as error:
            reason = " ".join(str(error).split())
            raise RunError(f"{self._label} failed while {doing}: {reason}") from error
