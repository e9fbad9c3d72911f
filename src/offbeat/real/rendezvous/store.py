"""Serve and find a job's store.

offbeat serves PyTorch's `TCPStore` only on loopback and without a secret. Otherwise, it serves a
private store, which requires the secret that was set, or else the user's default one.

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
from collections.abc import Callable, Generator
from datetime import timedelta
from typing import Any

from torch.distributed import PrefixStore, Store, TCPStore
from torch.distributed.rendezvous import rendezvous

from ...util.errors import RunError
from ...util.notices import remind_while_waiting, say
from ..transport.wire.framing import Kind, header
from ..transport.wire.handshake import NONCE_BYTES, HandshakeError
from .access import SECRET_VARIABLE, Access, default_secret, default_secret_file
from .endpoints import loopback_ip, tcp_address
from .private_store import SERVER, PrivateStore, StoreServer
from .torchrun import has_shared_store, master_port

PROBE_TIMEOUT = 5.0
_KEPT_ALIVE: list[PrivateStore] = []
"""Keeps the connections of `open_job_store` alive, which a `PrefixStore` does not."""


def serve_store(host: str, port: int, access: Access | None = None) -> TCPStore | StoreServer:
    """Start a store that listens only at this address. A `TCPStore` stops once unreferenced.

    Raises:
        OSError: If the address is in use or is not local.
        RunError: If the default secret is needed and unusable.
    """
    access = access or Access()
    family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    ip = str(address[0])
    if access.secret is not None or not ipaddress.ip_address(ip).is_loopback:
        return StoreServer(tcp_address(ip, port), access.secret or default_secret(), access.tls)
    listener = socket.create_server(address[:2], family=family)
    return _shared_tcp_store(ip, listener.getsockname()[1], listener.detach())


def _shared_tcp_store(host: str, port: int, listener: int) -> TCPStore:
    """Return the `TCPStore` that this process serves at `port`, or start it on a descriptor.

    torchrun and `init_process_group` use the same store if they later ask for this port.
    """
    start = functools.partial(
        TCPStore,
        host,
        port,
        is_master=True,
        wait_for_workers=False,
        multi_tenant=True,
        master_listen_fd=listener,
    )
    try:
        return start()
    except RuntimeError as error:  # Some builds of torch have no libuv.
        if "libuv" not in str(error):
            raise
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


@contextlib.contextmanager
def open_job_store(rank: int, size: int, timeout: float, access: Access) -> Generator[Store]:
    """Connect to the store at MASTER_ADDR and MASTER_PORT. All ranks must join within the block.

    Rank 0 serves the store, unless torchrun or the default process group does.
    """
    limit = timedelta(seconds=timeout)
    if has_shared_store():
        yield next(rendezvous("env://", rank, size, timeout=limit))[0]
        return
    host = os.environ["MASTER_ADDR"]
    port = master_port()
    server = _serve_job(host, port, access) if rank == 0 else None
    if isinstance(server, TCPStore):
        server.set_timeout(limit)
        yield PrefixStore("", server)  # The keys must match those of `_connect`.
        return
    try:
        problem = f"rank {rank} cannot reach the store at MASTER_ADDR {host}, MASTER_PORT {port}"
        store = _wait_for_store(host, port, timeout, access, problem)("")
        if isinstance(store, PrivateStore):
            _KEPT_ALIVE.append(store)
        yield store
    finally:
        if server is not None:  # The script may need the port for `init_process_group`.
            server.stop_listening()


def _serve_job(host: str, port: int, access: Access) -> TCPStore | StoreServer | None:
    """Start rank 0's store. If a secret is set and the port is in use, return None."""
    try:
        return serve_store(_listening_host(host), port, access)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            if access.secret is not None:
                return None  # It may be `offbeat store`.
            # A destroyed process group keeps its store for as long as the script refers to it.
            with contextlib.suppress(RuntimeError):
                return _shared_tcp_store(host, port, listener=-1)
        reason = os.strerror(error.errno or 0)
        raise RunError(
            f"rank 0 cannot serve the store at MASTER_PORT {port}: {reason}; choose another port"
        ) from error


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
    return store.compare_set(key, "", value)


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
    ip = loopback_ip(master)
    if ip is not None:
        return ip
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
                    ip = probe.getpeername()[0]
                    is_private = _asks_for_secret(probe, access, f"the store at {host}:{port}")
                if is_private:
                    return functools.partial(_connect_privately, ip, host, port, timeout, access)
                return functools.partial(_connect, ip, port, timeout)
            except (OSError, UnicodeError) as error:
                if time.monotonic() > deadline:
                    raise RunError(f"{problem} ({error})") from None
                if isinstance(error, _NoReply) and not has_hinted:
                    say(f"{error}; waiting for it")
                    has_hinted = True
                time.sleep(0.1)


def _asks_for_secret(probe: socket.socket, access: Access, store: str) -> bool:
    """Return whether a store is private, and check that its security settings match ours.

    A `TCPStore` does not reply to an empty request. A private store sends a challenge, or another
    frame if it uses TLS.
    """
    is_remote = loopback_ip(probe.getpeername()[0]) is None
    probe.shutdown(socket.SHUT_WR)
    challenge = header(Kind.CHALLENGE, SERVER, NONCE_BYTES)
    try:
        with probe.makefile("rb") as stream:
            reply = stream.read(len(challenge))
    except OSError:
        if access.secret is not None or is_remote:
            raise  # It may be a private store that is busy.
        return False  # A proxy may not forward the half-close.
    if not reply and access.secret is not None:
        raise _NoReply(
            f"{store} has not started behind a port forwarder, or it has no secret, but this rank "
            "has one"
        )
    if reply == challenge and access.tls is not None:
        raise RunError(f"{store} does not use TLS, but this rank does; give it certificates too")
    if reply not in (b"", challenge) and access.tls is None:
        raise RunError(f"{store} requires TLS; pass tls= to distribute() or set OFFBEAT_TLS")
    return bool(reply)


def _connect(ip: str, port: int, timeout: float, prefix: str) -> Store:
    return PrefixStore(prefix, TCPStore(ip, port, timeout=timedelta(seconds=timeout)))


def _connect_privately(
    ip: str, host: str, port: int, timeout: float, access: Access, prefix: str
) -> Store:
    address = tcp_address(ip, port)
    try:
        return PrivateStore(address, access.secret or default_secret(), access.tls, timeout, prefix)
    except ConnectionError as error:
        is_refused = isinstance(error, HandshakeError)
        if is_refused and access.secret is None:
            raise RunError(
                f"the store at {host}:{port} refused this rank's secret; copy the file "
                f"{default_secret_file()} from the store's machine to this one, or, if the store "
                f"was given a secret, set {SECRET_VARIABLE} to it"
            ) from None
        verb = "refused this rank" if is_refused else "cannot be reached"
        reason = str(error).partition(f"{address}: ")[2]
        raise RunError(f"the store at {host}:{port} {verb}: {reason}") from None
