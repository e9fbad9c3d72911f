"""Connect the ranks of a `distribute` job, check that they match and broadcast the model."""

from __future__ import annotations

import re
import secrets
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import torch
from torch import Tensor
from torch.optim import Optimizer

from ...core.method import Method
from ...encoding import decode, encode
from ...methods.capabilities import why_not_in_script
from ...tensors.checks import require_same_layout
from ...tensors.parameters import Layout
from ...util.errors import RunError
from ...util.labels import label
from ...util.notices import remind_while_waiting, say
from ..rendezvous import torchrun
from ..rendezvous.access import UNREACHABLE_ADVICE
from ..rendezvous.rendezvous import Rendezvous, listening, machine, numbered, reachable
from ..transport.wire.addresses import new_socket_prefix
from ..transport.wire.handshake import HandshakeError
from .model.dtensors import local
from .model.inner_optimizer import unpack_combined
from .model.trained_parameters import IMPLEMENTATION_FLAGS, TrainedParameters, settings_of
from .model.write_guard import is_distributed
from .options import Options
from .protocol.channel import Channel
from .protocol.rank_host import RankHost
from .protocol.transfer import broadcast


@dataclass(frozen=True, kw_only=True)
class JobSettings:
    """One rank's configuration, which must match rank 0's."""

    layout: Layout
    """The layout of the trained parameters."""
    tensors: dict[str, str]
    """Type and shape of all parameters and buffers, by name."""
    method: str
    optimizer: str
    seed: int
    all_reduce: str
    hyperparameters: list[dict[str, Any]]
    """The hyperparameters of each group. Empty unless the method keeps replicas identical."""

    @classmethod
    def of(
        cls,
        trained: TrainedParameters,
        optimizer: Optimizer,
        method: Method,
        seed: int,
        all_reduce: str,
    ) -> Self:
        tensors = trained.tensors()
        return cls(
            layout=trained.layout,
            tensors={name: _dtype_and_shape(tensor) for name, tensor in tensors.items()},
            # Drop memory addresses, which differ between processes.
            method=re.sub(r" at 0x[0-9a-f]+", "", label(method)),
            optimizer=" + ".join(type(member).__name__ for member in unpack_combined(optimizer)),
            seed=seed,
            all_reduce=all_reduce,
            hyperparameters=_hyperparameters(optimizer)
            if method.replicated
            else [{} for _ in optimizer.param_groups],
        )

    def require_equal(self, rank_0: JobSettings, rank: int) -> None:
        """Raise RunError, naming the difference, unless this configuration matches rank 0's."""
        here = f"rank {rank}"
        require_same_layout(rank_0.layout, self.layout, "rank 0", here)
        for name in rank_0.tensors | self.tensors:
            theirs, ours = rank_0.tensors.get(name), self.tensors.get(name)
            if theirs != ours:
                raise RunError(
                    f"the models differ: {name} is {theirs or 'missing'} on rank 0 and "
                    f"{ours or 'missing'} on {here}"
                )
        for what in ("method", "optimizer", "seed", "all_reduce"):
            theirs, ours = getattr(rank_0, what), getattr(self, what)
            if theirs != ours:
                raise RunError(
                    f"{what} differs between ranks: {theirs} on rank 0 and {ours} on {here}"
                )
        their_groups, our_groups = len(rank_0.hyperparameters), len(self.hyperparameters)
        if their_groups != our_groups:
            raise RunError(
                f"the optimizers differ: {their_groups} parameter groups on rank 0 and "
                f"{our_groups} on {here}"
            )
        for theirs, ours in zip(rank_0.hyperparameters, self.hyperparameters, strict=True):
            for name in theirs:
                if theirs[name] != ours.get(name):
                    raise RunError(
                        f"the optimizers differ: {name} is {theirs[name]} on rank 0 and "
                        f"{ours.get(name)} on {here}; {self.method} requires the same "
                        "hyperparameters on all ranks"
                    )


def _hyperparameters(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return the hyperparameters of each parameter group that affect the result of a step."""
    return [
        {name: value for name, value in group.items() if name not in IMPLEMENTATION_FLAGS}
        for group in settings_of(optimizer)
    ]


def _dtype_and_shape(tensor: Tensor) -> str:
    return f"{str(tensor.dtype).removeprefix('torch.')} of shape {tuple(tensor.shape)}"


def require_supported_method(method: Method, ranks: int) -> None:
    """Raise ValueError unless `distribute` supports the method at this number of ranks."""
    method.validate(ranks)
    if reason := why_not_in_script(method):
        raise ValueError(f"{type(method).__name__} {reason}")
    if method.server_count > ranks:
        raise ValueError(
            f"{method.server_count} servers require at least {method.server_count} ranks, but the "
            f"world size is {ranks}"
        )


def connect_ranks(
    job: Rendezvous,
    options: Options,
    settings: JobSettings,
    record: Path | None,
    all_reduce: str,
    device: torch.device,
) -> RankHost:
    """Check that all ranks have the same configuration, connect them and return this rank's host.

    Raises:
        RunError: If the configurations differ, or a rank does not connect in time.
    """
    access = options.access
    # `job.share` returns rank 0's value on every rank, and `job.exchange` the values of all ranks.
    secret = access.job_secret(job.share("secret", secrets.token_bytes(32)), job.store)
    rank_0_settings = decode(job.share("terms", encode(settings)), types=(JobSettings, Layout))
    try:
        settings.require_equal(rank_0_settings, job.rank)
    except RunError as error:
        job.refuse("machine", str(error))  # Make the other ranks' next exchange fail too.
        raise
    machines = job.exchange("machine", machine())
    spans_machines = len(set(machines.values())) > 1
    has_secret = access.secret is not None
    if has_secret and spans_machines and job.rank == 0 and torchrun.has_shared_store():
        say(
            "the secret and TLS do not cover the connections of torchrun or torch.distributed, "
            "including the store at MASTER_PORT; keep those on a private network"
        )
    listen = listening(job, machines, f"{new_socket_prefix()}/{job.rank}", access)
    rank_host = RankHost(
        job, options, listen, numbered(machines), secret, record, device, all_reduce
    )
    host = rank_host.host
    try:
        published = job.exchange("addresses", access.published(host.transport.addresses))
        _connect(rank_host, reachable(job.rank, machines, published), options.timeout)
        if spans_machines:  # Agree on the number of parallel connections, which sets bucket sizes.
            counts = job.exchange("streams", str(host.transport.most_streams))
            host.streams = max(map(int, counts.values()))
    except BaseException:
        host.abort()
        raise
    return rank_host


def _connect(rank_host: RankHost, addresses: dict[int, str], timeout: float) -> None:
    """Connect to all ranks. Name the unreachable ones in a notice if that takes long."""
    rank, transport = rank_host.host.index, rank_host.host.transport

    def unconnected() -> dict[int, str]:
        return {other: at for other, at in addresses.items() if not transport.is_connected(other)}

    def notice() -> str:
        ranks = ", ".join(f"rank {other} at {address}" for other, address in unconnected().items())
        return f"rank {rank} has no connection to {ranks}"

    try:
        with remind_while_waiting(notice):
            rank_host.host.connect(addresses, timeout)
    except ConnectionError as error:
        is_remote = any(address.startswith("tcp:") for address in unconnected().values())
        may_be_blocked = is_remote and not isinstance(error, HandshakeError)
        raise RunError(f"{error}; {UNREACHABLE_ADVICE}" if may_be_blocked else str(error)) from None


def broadcast_model(channel: Channel, trained: TrainedParameters) -> None:
    """Broadcast rank 0's parameters and buffers, except those that another `distribute` trains."""
    trained_here, by_name = set(trained.parameters), sorted(trained.tensors().items())
    tensors = [local(t) for _, t in by_name if t in trained_here or not is_distributed(t)]
    broadcast(channel, 0, tensors, "rank 0's parameters")
