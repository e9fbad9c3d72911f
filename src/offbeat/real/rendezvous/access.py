"""How other machines reach and authenticate this process: secret, TLS, port and public address."""

from __future__ import annotations

import hmac
import ipaddress
import os
import re
import secrets
import socket
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from torch.distributed import Store

from ...textio.text import DataError, read_text
from ...util.errors import RunError
from ..transport.wire.addresses import address_towards
from ..transport.wire.tls import TLS, TLSError
from .endpoints import tcp_address
from .private_store import secret_of

SECRET_VARIABLE = "OFFBEAT_SECRET"
_CREATION_SECONDS = 5
MIN_SECRET_LENGTH = 16
UNREACHABLE_ADVICE = (
    "behind NAT or a firewall, each rank needs an open port: set OFFBEAT_PORT to it and "
    "OFFBEAT_ADVERTISE to the public address"
)
"""Advice for a rank that cannot be reached."""


@dataclass(frozen=True, kw_only=True)
class Access:
    """The connection settings of one process.

    Args:
        ports: The process listens on the first free one. If empty, the system chooses.
        public_ip: The address that other machines connect to, if not that of an interface.
        public_port: The port that is forwarded to the first of `ports`, if it differs.
    """

    secret: bytes | None = field(default=None, repr=False)
    tls: TLS | None = None
    ports: range = range(0)
    public_ip: str | None = None
    public_port: int | None = None

    @classmethod
    def of(
        cls,
        secret: str | Path | None = None,
        tls: str | Path | None = None,
        port: int | str | None = None,
        advertise: str | None = None,
        *,
        dashes: str = "",
    ) -> Self:
        """Read the arguments of `distribute`, or the environment variable of each that is None.

        Args:
            dashes: Precedes an argument's name in error messages, such as "--" for a flag.

        Raises:
            ValueError: If a setting is invalid.
        """

        def setting(name: str, value: object) -> tuple[str, str | None]:
            """Return the setting's name for error messages, and its text."""
            variable = f"OFFBEAT_{name.upper()}"
            if value is None:
                return variable, os.environ.get(variable) or None
            return dashes + name, str(value)

        key, certificates = read_secret(secret, f"{dashes}secret"), read_tls(*setting("tls", tls))
        if certificates is not None and key is None:
            raise ValueError(
                f"TLS also requires a shared secret: pass {dashes}secret or set {SECRET_VARIABLE}"
            )
        ports = _parse_ports(*setting("port", port))
        ip, forwarded = _parse_advertise(*setting("advertise", advertise), ports)
        return cls(secret=key, tls=certificates, ports=ports, public_ip=ip, public_port=forwarded)

    @property
    def needs_transport(self) -> bool:
        """Whether to avoid Gloo and NCCL, which choose their own ports and do not encrypt."""
        return self.tls is not None or bool(self.ports) or self.public_ip is not None

    def job_secret(self, nonce: bytes, store: Store) -> bytes:
        """Derive a job's secret from its `nonce`, and this secret or else the one of its `store`.

        Return the nonce itself if there is neither.
        """
        secret = self.secret or secret_of(store)
        return nonce if secret is None else hmac.digest(secret, nonce, "sha256")

    def listen(self, ip: str) -> str:
        """Return the TCP address to listen on, given the interface that leads to the store."""
        if self.public_ip is not None:
            try:
                ip = address_towards(self.public_ip)
            except OSError as error:
                raise RunError(
                    f"this machine has no route to its advertised address {self.public_ip}: "
                    f"{error.strerror}"
                ) from error
        first = tcp_address(ip, self.ports[0] if self.ports else 0)
        return f"{first}-{self.ports[-1]}" if len(self.ports) > 1 else first

    def published(self, addresses: Sequence[str]) -> str:
        """Return a transport's listening addresses as the other ranks must dial them."""
        return " ".join(self._public_address(a) if a.startswith("tcp:") else a for a in addresses)

    def _public_address(self, address: str) -> str:
        if self.public_ip is None:
            return address
        port = int(address.rpartition(":")[2])
        if self.public_port is not None:
            port += self.public_port - self.ports[0]
        return tcp_address(self.public_ip, port)


def read_secret(file: str | Path | None, option: str) -> bytes | None:
    """Return the secret in a file, in standard input for "-", or else in the environment.

    Raises:
        ValueError: If it is short or unreadable, or other users can read the file.
    """
    if file == "-":
        origin = "the first line of stdin"
        try:
            # sys.stdin is None if it was closed before the program started.
            text = sys.stdin.readline().strip() if sys.stdin else ""
        except UnicodeDecodeError as error:
            raise ValueError(f"the secret in {origin} is not valid UTF-8") from error
    elif file is not None:
        path, origin = Path(file).expanduser(), file
        if re.fullmatch(r"[0-9a-f]{32,}", str(file)) and not os.path.exists(path):
            raise ValueError(
                f"{option} must name a file; to pass the value itself, set {SECRET_VARIABLE}"
            )
        try:
            text = read_text(path, option).strip()
            mode = path.stat().st_mode
        except (OSError, DataError) as error:
            raise ValueError(str(error)) from error
        if mode & 0o077 and sys.platform != "win32":  # Windows reports these bits as always set.
            raise ValueError(f"{option} {file} is accessible to other users: run chmod 600 {file}")
    else:
        text, origin = os.environ.get(SECRET_VARIABLE, "").strip(), SECRET_VARIABLE
        if not text:
            return None
    if len(text) < MIN_SECRET_LENGTH:
        raise ValueError(
            f"the secret in {origin} has {len(text)} characters; at least {MIN_SECRET_LENGTH} are "
            "needed"
        )
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise ValueError(f"the secret in {origin} is not valid UTF-8") from error


def default_secret_file() -> Path:
    """Return the path of the user's secret for stores beyond loopback."""
    chosen = Path(os.environ.get("XDG_CONFIG_HOME", ""))
    folder = chosen if chosen.is_absolute() else Path.home() / ".config"
    return folder / "offbeat" / "secret"


def default_secret() -> bytes:
    """Return the secret in `default_secret_file`, which is created on first use.

    Raises:
        RunError: If the file cannot be created, or `read_secret` refuses it.
    """
    path = default_secret_file()
    try:
        if not path.exists():
            _create_secret(path)
        deadline = time.monotonic() + _CREATION_SECONDS
        while not path.read_bytes() and time.monotonic() < deadline:
            time.sleep(0.05)  # Another process has created the file, and is about to write it.
        secret = read_secret(path, "the secret file")
    except OSError as error:
        raise RunError(
            f"cannot create the secret file {path}: {error.strerror}; set {SECRET_VARIABLE} to "
            "the same long, random text on all machines"
        ) from error
    except ValueError as error:
        raise RunError(str(error)) from error
    assert secret is not None
    return secret


def _create_secret(path: Path) -> None:
    """Create a private file with a new secret. Of several processes that try, the first wins."""
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        path.touch(0o600, exist_ok=False)
    except FileExistsError:
        return
    try:
        with path.open("a", encoding="utf-8") as file:
            file.write(f"{secrets.token_hex(32)}\n")
    except BaseException:
        path.unlink()  # An empty file would stop every later job.
        raise


def read_tls(option: str, folder: str | None) -> TLS | None:
    """Load the certificates in a folder. Raises ValueError if one is missing or unusable."""
    try:
        return None if folder is None else TLS.of_folder(Path(folder).expanduser().absolute())
    except TLSError as error:
        raise ValueError(f"{option} {folder}: {error}") from error


def _parse_ports(option: str, text: str | None) -> range:
    if text is None:
        return range(0)
    if match := re.fullmatch(r"([0-9]{1,5})(?:-([0-9]{1,5}))?", text):
        first, last = int(match[1]), int(match[2] or match[1])
        if 0 < first <= last < 1 << 16:
            return range(first, last + 1)
    raise ValueError(
        f"{option} is {text!r}; it must be a port from 1 to 65535, or a range such as 29600-29607"
    )


def _parse_advertise(option: str, text: str | None, ports: range) -> tuple[str | None, int | None]:
    """Parse HOST, HOST:PORT or [IPV6]:PORT, and return the host's IP address and the port."""
    if text is None:
        return None, None
    match = re.fullmatch(r"(\[.+\]|[^:]+):([0-9]{1,5})", text)
    host, port = (match[1], int(match[2])) if match else (text, None)
    if port is not None and not ports:
        raise ValueError(
            f"{option} is {text!r}; also set the local port that {port} is forwarded to"
        )
    if port is not None and not 0 < port <= (1 << 16) - len(ports):
        raise ValueError(f"{option} is {text!r}; its ports must be from 1 to 65535")
    try:
        ip = str(socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)[0][4][0])
    except (OSError, UnicodeError) as error:
        raise ValueError(
            f"{option} is {text!r}; it must be HOST or HOST:PORT with a host that resolves"
        ) from error
    if ipaddress.ip_address(ip).is_unspecified:
        raise ValueError(f"{option} is {text!r}; give the address that other machines connect to")
    return ip, port
