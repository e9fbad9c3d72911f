"""Connect the ranks of a `distribute` job and broadcast the initial model."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from pathlib import Path

from torch import Tensor

from ...core.method import Method
from ...encoding import decode, encode
from ...tensors.parameters import Layout
from ...util.arguments import require_made
from ...util.errors import RunError
from ..launch.rendezvous import Rendezvous, listening, machine, numbered, reachable
from ..launch.spawning import socket_names
from .consistency import Terms
from .protocol.control_messages import Start
from .protocol.rank_host import RankHost
from .state_dict import as_bytes, as_tensor
from .trained_parameters import overwrite


def require_possible(method: Method, ranks: int) -> None:
    """Raise ValueError unless that method can run in a user's loop of that many ranks."""
    require_made("method", method, Method, "ADPSGD()")
    method.validate(ranks)
    name = type(method).__name__
    if method.chooses_samples:
        raise ValueError(
            f"{name} chooses the samples for each gradient, but with distribute() your loop loads "
            "the data; use another method or run it with offbeat.run"
        )
    if method.unequal_rounds:
        raise ValueError(
            f"{name} lets slow workers run fewer rounds than fast ones, but distribute() runs the "
            "same number on every rank; run it with offbeat.run"
        )
    if method.shares_parameters:
        raise ValueError(
            f"{name} requires parameters in shared memory, which distribute() does not support; "
            "run it with offbeat.run"
        )
    if method.server_count > ranks:
        raise ValueError(
            f"{method.server_count} servers require at least {method.server_count} ranks, but the "
            f"world size is {ranks}"
        )


def connected(
    job: Rendezvous, method: Method, terms: Terms, record: Path | None, timeout: float
) -> RankHost:
    """This rank's host, connected to the others, if all have the same terms.

    Raises:
        RunError: they differ, or a rank does not come.
    """
    secret = job.share("secret", secrets.token_bytes(32))
    first = decode(job.share("terms", encode(terms)), types=(Terms, Layout))
    try:
        terms.require_like(first, job.rank)
    except RunError as error:
        job.refuse("machine", str(error))
        raise
    machines = job.exchange("machine", machine())
    if record is not None:
        record.mkdir(parents=True, exist_ok=True)
    host = RankHost(
        method,
        job.rank,
        job.size,
        listen=listening(job, machines, f"{socket_names()}/{job.rank}"),
        machines=numbered(machines),
        secret=secret,
        journals=record,
        timeout=timeout,
        all_reduce=terms.all_reduce,
    )
    try:
        published = job.exchange("addresses", " ".join(host.transport.addresses))
        host.connect(reachable(job.rank, machines, published), timeout)
    except BaseException:
        host.abort()
        raise
    return host


def begin_alike(host: RankHost, parameters: Tensor, constants: Mapping[str, Tensor]) -> None:
    """Give all ranks the parameters (d,), frozen ones and buffers of rank 0."""
    if host.rank == 0:
        on_cpu = {name: value.cpu() for name, value in constants.items()}
        host.tell_others(Start(parameters, as_tensor(encode(on_cpu))))
        return
    start = host.await_word(Start, 0, "rank 0's parameters")
    parameters.copy_(start.parameters)
    for name, value in decode(as_bytes(start.constants)).items():
        overwrite(constants[name], value)
