"""One rank of a `distribute` job: a host and the protocols that it runs with other ranks.

The `Host` is the runtime that runs this rank's nodes and carries their messages. `RankHost` creates
it, and adds the `channel` for control messages and the protocols for exits (`departures`), pauses
(`quiescence`) and snapshots (`rewinder`). The trainer reaches all of them through this object.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Sequence
from pathlib import Path

import torch

from ....core.suspensions import GradientRequest
from ....engine.tasks import Task
from ....system.signals import DeferredSignals
from ....util.errors import RunError
from ...host.host import Host
from ...host.streams import StreamLock, has_streams
from ...rendezvous.rendezvous import Rendezvous
from ..options import Options
from .channel import Channel
from .departures import Departures
from .quiescence import Quiescence
from .rounds import RoundRewinder
from .torch_collectives import TorchCollectives


class RankHost:
    """Connects the `Host` of a rank's worker and servers to the control protocols."""

    def __init__(
        self,
        job: Rendezvous,
        options: Options,
        listen: Sequence[str],
        machines: Sequence[int],
        secret: bytes,
        journals: Path | None,
        device: torch.device,
        all_reduce: str,
    ) -> None:
        method, rank, size = options.method, job.rank, job.size
        if journals is not None:
            journals.mkdir(parents=True, exist_ok=True)
        self._training_thread = threading.current_thread()
        """The thread that runs the training loop. It may outlive the main thread."""
        self.backends: TorchCollectives | None = None
        self.stream_lock = StreamLock(device) if has_streams(device) else None
        try:
            self.host: Host = Host(
                method,
                # The rank of each node: worker i and server i both run on rank i.
                [*range(size), *range(method.server_count)],
                rank,
                listen=listen,
                machines=machines,
                secret=secret,
                tls=options.access.tls,
                may_compute=lambda node, request: not self.channel.loop_ended,
                on_failure=lambda error: None,
                on_tick=self._end_with_program,
                journals=journals,
                traces=False,
                on_control_message=lambda rank, message: self.channel.put(rank, message),
                all_reduce=all_reduce,
                lock=self.stream_lock,
            )
        except OSError as error:
            if error.errno not in (errno.EADDRINUSE, errno.EACCES):
                raise
            raise RunError(
                f"rank {rank} {error.strerror}; each distribute() block of each rank needs its own "
                "port, so choose another or give a range such as OFFBEAT_PORT=29600-29607"
            ) from None
        # No message can arrive yet: the other ranks do not know this host's address.
        self.host.transport.set_liveness_timeout(options.silence_limit)
        has_groups = (options.ranks_per_worker or 1) > 1 or options.mesh is not None
        self.channel = Channel(self.host, size, options.timeout, "worker" if has_groups else "rank")
        self.departures = Departures(self.channel)
        self.quiescence = Quiescence(self.channel, secret)
        self.rewinder = RoundRewinder(self.channel)
        self.host.after_drain = self.departures.notify_servers
        self.host.executor.explain_absence = self.departures.explain_absence
        if method.synchronous:  # Only synchronous methods rewind a round to save it.
            self.host.executor.observer = self.rewinder

    def use(self, backends: TorchCollectives) -> None:
        """Send the worker's large tensors through torch.distributed from now on."""
        self.backends, self.quiescence.before_draining = backends, backends.advance

    def wait_for_device(self, waits: bool) -> None:
        """Set whether the training thread waits for its stream from now on; see `StreamLock`."""
        if self.stream_lock is not None:
            self.stream_lock.training_waits = waits

    def await_step(self) -> None:
        """Wait for the last step's kernels, so that a background thread can read the worker."""
        if self.stream_lock is not None:
            self.stream_lock.await_step()

    def begin(self, began: int) -> None:
        """Start the nodes as `Host.begin` does, and notify them of ranks that have exited."""
        with self.host.lock:
            self.host.begin(began)
            self.departures.handle_early()

    def _end_with_program(self) -> None:
        """Abort the transport if the program ends with the block open, so that it can exit."""
        if not (threading.main_thread().is_alive() or self._training_thread.is_alive()):
            self.host.transport.abort()

    def await_request(self, timeout: float) -> tuple[Task, GradientRequest] | None:
        """Wait for the worker's next gradient request, with signal handlers postponed.

        Return None after a timeout or a signal, or if `backends` needs the training thread.
        """
        with DeferredSignals(self.host.transport.wake) as arrived:
            return self.await_request_or_signal(arrived, timeout)

    def await_request_or_signal(
        self, arrived: set[int], timeout: float
    ) -> tuple[Task, GradientRequest] | None:
        """Like `await_request`, for a caller whose `DeferredSignals` adds signals to `arrived`."""
        backends = self.backends

        def is_interrupted() -> bool:
            return bool(arrived) or (backends is not None and backends.has_work())

        return self.host.serve_request(timeout, until=is_interrupted)
