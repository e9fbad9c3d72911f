"""Serve and find a job's store: PyTorch's `TCPStore`, or a private store if there is a secret.

`claim`, `set_once`, `follow` and `discard` work on either kind. A job with `min_workers` uses them
to keep its membership log, whose entries are the keys `name/0`, `name/1` and so on.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import ipaddress
import os
import socket
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import PrefixStore, Store, TCPStore

from ...transport.wire.framing import Kind, header
from ...transport.wire.handshake import NONCE_BYTES, HandshakeError
from ...util.errors import RunError
from ...util.notices import remind_while_waiting, say
from .access import SECRET_VARIABLE, Access
from .endpoints import tcp_address
from .private_store import SERVER, PrivateStore, StoreServer
from .torchrun import master_port

PROBE_TIMEOUT = 5.0
_KEPT_ALIVE: list[PrivateStore | StoreServer] = []
"""Keeps the objects created by `open_private_store` alive until the process exits."""


def serve_store(host: str, port: int, access: Access | None = None) -> TCPStore | StoreServer:
    """Start a store that listens only at this address. A `TCPStore` stops once unreferenced.

    Raises:
        OSError: If the address is in use or is not local.
    """
    family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    if access is not None and access.secret is not None:
        return StoreServer(tcp_address(str(address[0]), port), access.secret, access.tls)
    listener = socket.create_server(address[:2], family=family)
    port, fd = listener.getsockname()[1], listener.detach()
    start = functools.partial(
        TCPStore, host, port, is_master=True, wait_for_workers=False, master_listen_fd=fd
    )
    try:
        return start()
    except RuntimeError:
        # In old versions of torch, only the backend that is now deprecated accepts a descriptor.
        return start(use_libuv=False)


def find_store(timeout: float, access: Access) -> Callable[[str], Store]:
    """Wait for the store at MASTER_ADDR and MASTER_PORT.

    Returns:
        A function that opens a connection whose keys have the given prefix.

    Raises:
        RunError: If no store listens there within `timeout` seconds, or it refuses this process.
    """
    host, port = os.environ["MASTER_ADDR"], master_port()
    problem = (
        f"no store is listening at MASTER_ADDR {host}, MASTER_PORT {port}; min_workers needs one "
        f"that outlives the ranks, so start `offbeat store {host}:{port}` on that machine"
    )
    return _wait_for_store(host, port, timeout, access, problem)


def open_private_store(rank: int, timeout: float, access: Access) -> Store:
    """Connect to the store at MASTER_ADDR and MASTER_PORT. Rank 0 starts it if necessary."""
    host, port = os.environ["MASTER_ADDR"], master_port()
    if rank == 0:
        try:
            server = serve_store(_listening_host(host), port, access)
            assert isinstance(server, StoreServer)
            _KEPT_ALIVE.append(server)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise RunError(f"rank 0 cannot serve the store: {error.strerror}") from error
    problem = f"rank {rank} cannot reach the store at MASTER_ADDR {host}, MASTER_PORT {port}"
    connect = _wait_for_store(host, port, timeout, access, problem)
    store = connect("")  # Keys get no prefix.
    assert isinstance(store, PrivateStore)
    _KEPT_ALIVE.append(store)
    return store


def claim(store: Store, name: str, start: int, value: bytes) -> list[bytes]:
    """Set the first unset key among `name/start`, `name/start+1`, ... to a unique `value`.

    Returns:
        The values from `name/start` up to and including this one.
    """
    if isinstance(store, PrivateStore):
        return store.claim(name, start, value)
    values: list[bytes] = []
    while not values or values[-1] != value:
        values.append(set_once(store, f"{name}/{start + len(values)}", value))
    return values


def set_once(store: Any, key: str, value: bytes) -> bytes:
    """Set a key unless it is set already, and return its value."""
    stored = store.compare_set(key, "", value)
    # The store of torch 2.6 runs without libuv, where `compare_set` wakes no waiting client. Set
    # the key again to wake them.
    if torch.__version__ < "2.7" and stored == value:
        store.set(key, value)
    return stored


def follow(store: Store, name: str, start: int, key: str) -> list[bytes]:
    """Wait for `name/start` and `key`. Return that entry, maybe later ones, then `key`'s value."""
    if isinstance(store, PrivateStore):
        return store.follow(name, start, key)
    return store.multi_get([f"{name}/{start}", key])


def discard(store: Store, keys: list[str]) -> None:
    if isinstance(store, PrivateStore):
        store.discard(keys)
    else:
        for key in keys:
            store.delete_key(key)


def _listening_host(master: str) -> str:
    """Return where rank 0 listens: everywhere, as `TCPStore` does, unless the job is local."""
    with contextlib.suppress(ValueError):
        if master == "localhost" or ipaddress.ip_address(master).is_loopback:
            return master
    family = socket.getaddrinfo(master, None, type=socket.SOCK_STREAM)[0][0]
    return "::" if family == socket.AF_INET6 else "0.0.0.0"


class _NoReply(ConnectionError):
    """The connection was accepted and closed."""


def _wait_for_store(
    host: str, port: int, timeout: float, access: Access, problem: str
) -> Callable[[str], Store]:
    """Retry until the store answers, and return a function that connects with a key prefix.

    `problem` is printed while waiting, and is the error message after `timeout` seconds.
    """
    deadline, has_hinted = time.monotonic() + timeout, False
    with remind_while_waiting(problem):
        while True:
            try:
                with socket.create_connection((host, port), min(timeout, PROBE_TIMEOUT)) as probe:
                    address = tcp_address(probe.getpeername()[0], port)
                    _require_same_security(probe, access, f"the store at {host}:{port}")
                return functools.partial(_connect, address, host, port, timeout, access)
            except (OSError, UnicodeError) as error:
                if time.monotonic() > deadline:
                    raise RunError(f"{problem} ({error})") from None
                if isinstance(error, _NoReply) and not has_hinted:
                    say(f"{error}; waiting for it")
                    has_hinted = True
                time.sleep(0.1)


def _require_same_security(probe: socket.socket, access: Access, store: str) -> None:
    """Check that the store's security settings match ours, from its reply to an empty request.

    A `TCPStore` sends nothing. A private store sends a challenge, or another frame if it uses TLS.
    """
    probe.shutdown(socket.SHUT_WR)
    challenge = header(Kind.CHALLENGE, SERVER, NONCE_BYTES)
    try:
        with probe.makefile("rb") as stream:
            reply = stream.read(len(challenge))
    except OSError:
        if access.secret is not None:
            raise
        return  # A proxy may not forward the half-close.
    if reply and access.secret is None:
        raise RunError(
            f"{store} requires a secret; pass secret= to distribute() or set {SECRET_VARIABLE}"
        )
    if not reply and access.secret is not None:
        raise _NoReply(
            f"{store} has not started behind a port forwarder, or it has no secret, but this rank "
            "has one"
        )
    if reply == challenge and access.tls is not None:
        raise RunError(f"{store} does not use TLS, but this rank does; give it certificates too")
    if reply not in (b"", challenge) and access.tls is None:
        raise RunError(f"{store} requires TLS; pass tls= to distribute() or set OFFBEAT_TLS")


def _connect(
    address: str, host: str, port: int, timeout: float, access: Access, prefix: str
) -> Store:
    if access.secret is None:
        return PrefixStore(prefix, TCPStore(host, port, timeout=timedelta(seconds=timeout)))
    try:
        return PrivateStore(address, access.secret, access.tls, timeout, prefix)
    except ConnectionError as error:
        verb = "refused this rank" if isinstance(error, HandshakeError) else "cannot be reached"
        reason = str(error).partition(f"{address}: ")[2]
        raise RunError(f"the store at {host}:{port} {verb}: {reason}") from None
