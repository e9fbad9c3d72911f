"""Address selection: Unix sockets within a machine, TCP between machines."""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence

LOOPBACK = "127.0.0.1"


def peer_address(addresses: Sequence[str], *, same_machine: bool) -> str:
    """Choose which of a peer's listening addresses to connect to."""
    schemes = ("unix:", "tcp:") if same_machine else ("tcp:",)
    return next(each for scheme in schemes for each in addresses if each.startswith(scheme))


def ip_of(address: str) -> str:
    """Return the IP address in "tcp:ip:port" or "tcp:[ip]:port"."""
    return address.removeprefix("tcp:").rpartition(":")[0].strip("[]")


def loopback_ip(host: str) -> str | None:
    """Return the IP address of `host` if it means loopback on every machine, or else None.

    A hostname does not count. Debian resolves its own to loopback, yet other machines reach it.
    """
    if host.lower() == "localhost":
        return LOOPBACK
    try:
        return host if ipaddress.ip_address(host).is_loopback else None
    except ValueError:
        return None


def any_port(ip: str) -> str:
    """Return a TCP listening address on `ip` whose port the system chooses."""
    return tcp_address(ip, 0)


def tcp_address(ip: str, port: int) -> str:
    bare = ip.strip("[]").partition("%")[0]
    return f"tcp:[{bare}]:{port}" if ":" in bare else f"tcp:{bare}:{port}"
