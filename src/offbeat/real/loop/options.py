"""The options of a `distribute` call, their validation and the choices that follow from them."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from torch.amp.grad_scaler import GradScaler

from ...collectives import BACKENDS
from ...core.method import Method, ServerMethod
from ...methods.capabilities import allows_backend, can_offload, is_built_in_type, parts
from ...methods.elastic import min_workers_of
from ...util.arguments import require_instance
from ..rendezvous.access import Access
from ..transport.wire import liveness
from .output import Output

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

    from ...cluster import AllReduce


@dataclass(frozen=True, kw_only=True)
class Options:
    """The validated arguments of `distribute`, which documents them."""

    method: Method
    scaler: GradScaler | None
    clip_norm: float | None
    seed: int
    record: Path | None
    timeout: float
    all_reduce: AllReduce | None
    sync_gradients: bool | None = None
    mesh: DeviceMesh | None = None
    ranks_per_worker: int | None = None
    offload_outer: bool = False
    tolerate_failures: bool = True
    patience: float | None = None
    output: Output | None = None
    access: Access = dataclasses.field(default_factory=Access.of)

    def __post_init__(self) -> None:
        require_instance("method", self.method, Method, "ADPSGD()")
        if self.clip_norm is not None and not self.clip_norm > 0:
            raise ValueError(f"clip_norm is {self.clip_norm:g}; it must be positive")
        if self.timeout <= 0:
            raise ValueError(f"timeout is {self.timeout:g}; it must be positive, in seconds")
        if self.patience is not None:
            require_patience(self.method, self.patience)
        if self.all_reduce in BACKENDS and self.access.needs_transport:
            raise ValueError(
                f"all_reduce is {self.all_reduce}, which cannot use TLS, a fixed port or an "
                "advertised address; use ring"
            )
        if self.sync_gradients and self.needs_local_gradients:
            raise ValueError(
                "sync_gradients=True cannot be combined with clip_norm or record, which act on "
                "each rank's own gradient; to clip the mean, call clip_grad_norm_ in the loop"
            )
        if (ranks := self.ranks_per_worker) is not None:
            if type(ranks) is not int or ranks < 1:
                raise ValueError(
                    f"ranks_per_worker is {ranks!r:.200}; it must be a positive integer"
                )
            if self.mesh is not None:
                raise ValueError("ranks_per_worker and mesh both define the workers; pass only one")
        if self.offload_outer:
            require_offloadable(self.method)
        if self.output is not None and min_workers_of(self.method) is not None:
            raise ValueError(
                "out cannot be combined with min_workers, because rank 0 writes the record and may "
                "fail; log optimizer.stats() from the script instead"
            )

    def require_averageable(self) -> None:
        if self.needs_local_gradients:
            raise ValueError(
                "average_gradients() cannot be combined with clip_norm or record, which act on "
                "each rank's own gradient; call distribute() without them"
            )

    def silence_limit(self, rank: int) -> float:
        """Return the seconds after which a silent rank on another machine counts as failed."""
        runs_server = rank < self.method.server_count
        if self.method.survives_loss and not runs_server:  # The job can continue without it.
            if self.patience is not None:
                return self.patience
            if self.tolerate_failures:
                return liveness.LIVENESS_TIMEOUT
        return max(self.timeout, liveness.LIVENESS_TIMEOUT)

    @property
    def needs_local_gradients(self) -> bool:
        return self.clip_norm is not None or self.record is not None

    @property
    def follows_wrapper(self) -> bool:
        """Whether `sync_gradients` is turned on if the module turns out to be wrapped in DDP."""
        return self.sync_gradients is None and not self.needs_local_gradients

    @property
    def copy_reason(self) -> str | None:
        """A phrase for why each node must step a copy of the user's optimizer, or usually None."""
        method, name = self.method, type(self.method).__name__
        if self.record is not None:
            return "a recorded job"  # The replay has only gradients and hyperparameters.
        if method.family == ServerMethod.family:
            return f"the parameter server method {name}"
        if any(part.background and not is_built_in_type(type(part)) for part in parts(method)):
            return f"{name}, a method with background coroutines,"  # They may step at any time.
        return None

    @property
    def allows_backend(self) -> bool:
        """Whether a backend of torch.distributed may carry the job's tensors."""
        is_allowed = allows_backend(self.method, tolerate_failures=self.tolerate_failures)
        return is_allowed and self.copy_reason is None


def require_patience(method: Method, seconds: float) -> None:
    if not method.survives_loss:
        raise ValueError(
            f"{type(method).__name__} cannot continue without a rank, so patience does not apply; "
            "set timeout to limit how long it waits"
        )
    if not seconds >= (least := 2 * liveness.HEARTBEAT_SECONDS):
        raise ValueError(f"patience is {seconds:g}; it must be at least {least:g} seconds")


def require_offloadable(method: Method) -> None:
    if not can_offload(method):
        raise ValueError(
            f"{type(method).__name__} has no outer state that can be offloaded; only DiLoCo, "
            "StreamingDiLoCo and SparseLoCo do"
        )
