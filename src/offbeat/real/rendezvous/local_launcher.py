"""Run torchrun so that a job on one machine listens only on loopback.

torchrun's stores listen on all interfaces, whatever their address. Its static rendezvous, however,
uses the store that this process already serves at the same port. `python -m` runs this module with
the options of torchrun.
"""

from __future__ import annotations

import argparse
import os
import uuid

from torch.distributed import run as torchrun
from torch.distributed.elastic.rendezvous.utils import parse_rendezvous_endpoint

from ...util.errors import RunError
from .endpoints import LOOPBACK, loopback_ip, tcp_address
from .launchers import loopback_backends
from .store import serve_store

DEFAULT_PORT = 29500
"""torchrun's port for a job of several nodes."""


def run(options: argparse.Namespace) -> None:
    """Call torchrun with its parsed options.

    Raises:
        RunError: If the port of a local job is in use.
    """
    address = _local_address(options)
    if address is None:
        torchrun.run(options)
        return
    ip, port = address
    if _has_one_node(options):
        options.node_rank = 0
        if options.rdzv_id == "none":
            options.rdzv_id = str(uuid.uuid4())  # As torchrun does.
    if options.node_rank == 0:
        try:
            store = serve_store(ip, port)  # It stops when this function returns.
        except OSError as error:
            reason = os.strerror(error.errno or 0)
            raise RunError(
                f"cannot listen at {ip}:{port}: {reason}; choose another port"
            ) from error
        port = store.port
    options.standalone = False
    options.rdzv_backend = "static"
    options.rdzv_endpoint = tcp_address(ip, port).removeprefix("tcp:")
    with loopback_backends(ip):
        torchrun.run(options)


def _local_address(options: argparse.Namespace) -> tuple[str, int] | None:
    """Return the loopback address and port of a job that stays on this machine, or else None."""
    has_one_node = _has_one_node(options)
    if options.standalone or options.rdzv_backend != "static":
        return (LOOPBACK, 0) if has_one_node else None
    port = options.master_port or (0 if has_one_node else DEFAULT_PORT)
    host, port = parse_rendezvous_endpoint(options.rdzv_endpoint or options.master_addr, port)
    ip = loopback_ip(host)
    return (ip or LOOPBACK, port) if ip or has_one_node else None


def _has_one_node(options: argparse.Namespace) -> bool:
    return torchrun.parse_min_max_nnodes(options.nnodes) == (1, 1)


if __name__ == "__main__":
    run(torchrun.parse_args(None))
