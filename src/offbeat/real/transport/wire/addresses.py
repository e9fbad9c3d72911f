"""Socket options, listeners, and addresses: "unix:/path", "unix:@name" or "tcp:ip:port"."""

import errno
import ipaddress
import os
import re
import secrets
import socket

from ....system.platforms import is_linux

UNIX_PATH_BYTES = 107
KEEPALIVE_SECONDS = 30
"""The keepalive interval. NAT gateways drop a connection that is idle for a few minutes."""


def socket_address(address: str) -> tuple[socket.AddressFamily, str | tuple[str, int]]:
    """Parse "unix:/path", "tcp:ip:port" or "tcp:[ip]:port" into a family and a socket address.

    "unix:@name" is an abstract socket. It has no file, and its name is freed however its process
    exits.

    Raises:
        ValueError: if the address is malformed or its path is too long for a socket.
    """
    scheme, _, rest = address.partition(":")
    if scheme == "unix" and rest:
        length = len(os.fsencode(rest))
        if length > UNIX_PATH_BYTES:
            raise ValueError(
                f"socket path of {length} bytes exceeds the limit of {UNIX_PATH_BYTES}: {rest!r}; "
                "choose a shorter directory"
            )
        return socket.AF_UNIX, f"\0{rest[1:]}" if rest.startswith("@") else rest
    host, _, port = rest.rpartition(":")
    if scheme == "tcp" and port.isdecimal():
        ip = ipaddress.ip_address(host.strip("[]"))
        family = socket.AF_INET if ip.version == 4 else socket.AF_INET6
        return family, (str(ip), int(port))
    raise ValueError(f"invalid address {address!r}; expected 'unix:/path' or 'tcp:ip:port'")


def address_towards(name: str) -> str:
    """Return the local IP address that routes to `name`, or loopback if `name` is this machine.

    Raises:
        OSError: if `name` cannot be resolved or there is no route to it.
    """
    family, kind, *_, target = socket.getaddrinfo(name, 22, type=socket.SOCK_DGRAM)[0]  # Any port.
    with socket.socket(family, kind) as probe:
        probe.connect(target)  # On a datagram socket this selects a route and sends nothing.
        return str(probe.getsockname()[0])


def is_tcp(sock: socket.socket) -> bool:
    return sock.family in (socket.AF_INET, socket.AF_INET6)


def is_local(sock: socket.socket) -> bool:
    """Return whether a socket's peer is on this machine. Only Linux has remote peers."""
    return not (is_linux() and is_tcp(sock))


def tune(sock: socket.socket, buffer_bytes: int | None) -> None:
    """Set the buffer sizes unless `buffer_bytes` is None, and enable TCP_NODELAY for TCP."""
    if buffer_bytes is not None:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, buffer_bytes)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer_bytes)
    if is_tcp(sock):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def keep_alive(sock: socket.socket) -> None:
    """Enable TCP keepalive probes."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if is_linux():  # `offbeat store` also runs on macOS, which lacks the first option.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_SECONDS)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_SECONDS)


def extend_tcp_timeout(sock: socket.socket, seconds: float) -> None:
    """Extend the kernel's TCP timeout, if necessary, so that it exceeds `seconds`.

    The kernel otherwise drops a silent connection after five minutes or more.
    """
    if seconds > 5 * KEEPALIVE_SECONDS:
        milliseconds = int(min(2000 * seconds, (1 << 31) - 1))  # Twice as long, within a C int.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, milliseconds)


def listen(
    address: str, buffer_bytes: int | None, *, anywhere: bool = False
) -> tuple[socket.socket, str]:
    """Return a listening socket and the address at which peers reach it.

    "tcp:ip:first-last" selects the first free port of a range. `anywhere` permits 0.0.0.0 and ::.
    """
    if port_range := re.fullmatch(r"(tcp:.*):([0-9]+)-([0-9]+)", address):
        prefix, first, last = port_range.groups()
        for port in range(int(first), int(last) + 1):
            try:
                return listen(f"{prefix}:{port}", buffer_bytes, anywhere=anywhere)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
        raise OSError(errno.EADDRINUSE, f"cannot listen at {address}: all ports are in use")
    family, target = socket_address(address)  # `target` is (ip, port) for TCP, or else a path.
    is_wildcard = isinstance(target, tuple) and ipaddress.ip_address(target[0]).is_unspecified
    if is_wildcard and not anywhere:
        raise ValueError(f"peers cannot connect to {address!r}; use a specific interface address")
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        if not is_local(listener):  # On Windows, the option would let others bind the same port.
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        tune(listener, buffer_bytes)
        try:
            listener.bind(target)
        except OSError as error:
            raise OSError(error.errno, f"cannot listen at {address}: {error.strerror}") from error
        if isinstance(target, str) and not target.startswith("\0"):
            os.chmod(target, 0o600)
        listener.setblocking(False)
        listener.listen(1024)
    except BaseException:
        listener.close()
        raise
    if isinstance(target, tuple):
        address = f"{address.rpartition(':')[0]}:{listener.getsockname()[1]}"
    return listener, address


def local_address(name: object) -> str:
    """Return a new address at which to listen for the processes of this machine."""
    return f"{new_socket_prefix()}/{name}" if is_linux() else "tcp:127.0.0.1:0"


def new_socket_prefix() -> str:
    """Return a new prefix for a process's Unix sockets, which are named "unix:@.../{host}".

    All users of the machine can see the names in use, so each process gets a random prefix that
    cannot be claimed in advance. Abstract sockets leave no files behind when a process is killed.
    """
    return f"unix:@offbeat-{os.getpid()}-{secrets.token_hex(8)}"
