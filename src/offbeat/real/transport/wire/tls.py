"""Mutual TLS between machines, with certificates signed by one certificate authority."""

import socket
import ssl
import threading
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

BYTES_PER_SSL_WRITE = 1 << 17
"""Maximum bytes per OpenSSL write, which reports no progress until all of them are written."""
BYTES_PER_SENDMSG = 1 << 20
"""Maximum bytes per `sendmsg`, so that other peers are served. A TLS record has at most 16 KiB."""


class TLSError(ValueError):
    """Raised when the certificate files cannot be used."""


@dataclass(frozen=True, kw_only=True)
class TLS:
    """The PEM files for mutual TLS.

    Host names are not verified: any peer with a certificate from this CA and the run's secret can
    join. Use a private CA, not a public one.

    Raises:
        TLSError: if a file is unreadable or invalid, or the key does not match the certificate.
    """

    cert: Path
    """This process's certificate."""
    key: Path
    """The certificate's private key, without a passphrase."""
    ca: Path
    """The authority's certificate."""

    def __post_init__(self) -> None:
        self.context(server=True)  # Check the files now, before a connection needs them.

    @classmethod
    def of_folder(cls, folder: Path) -> Self:
        """Load cert.pem, key.pem and ca.pem from a directory."""
        return cls(cert=folder / "cert.pem", key=folder / "key.pem", ca=folder / "ca.pem")

    def context(self, *, server: bool) -> ssl.SSLContext:
        """Return the SSL context for the server or client end of a connection."""
        protocol = ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT
        context = ssl.SSLContext(protocol)
        context.sslsocket_class = TLSSocket
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        if server:
            context.num_tickets = 0  # Sessions are never resumed.
        for name, path in (("cert", self.cert), ("key", self.key), ("ca", self.ca)):
            try:
                path.read_bytes()
            except OSError as error:
                raise TLSError(f"tls.{name}: cannot read {path}: {error.strerror}") from error
        try:
            context.load_verify_locations(self.ca)
        except ssl.SSLError as error:
            raise TLSError(f"tls.ca: {self.ca} contains no PEM certificate") from error
        try:
            # An empty password prevents a prompt in the middle of a run.
            context.load_cert_chain(self.cert, self.key, password="")
        except ssl.SSLError as error:
            if error.reason == "KEY_VALUES_MISMATCH":
                text = f"tls.key: {self.key} does not match the certificate {self.cert}"
            else:
                text = (
                    f"tls.cert, tls.key: {self.cert} or {self.key} is not a PEM file, or the key "
                    "has a passphrase; remove it with `openssl pkey`"
                )
            raise TLSError(text) from error
        return context


class TLSSocket(ssl.SSLSocket):
    """A TLS socket that acts like a plain one and allows a concurrent reader and writer."""

    _lock: threading.Lock

    def __new__(cls, *args: Any, **options: Any) -> Self:
        sock = super().__new__(cls, *args, **options)
        # OpenSSL connections are not thread-safe.
        sock._lock = threading.Lock()
        return sock

    def sendmsg(  # pyright: ignore[reportIncompatibleMethodOverride]
        self, buffers: Iterable[memoryview], ancillary: Sequence[Any] = (), flags: int = 0
    ) -> int:
        """Like `sendmsg` on a plain non-blocking socket. Ignores ancillary data and flags."""
        total = 0
        with self._lock:
            for buffer in buffers:
                view = buffer
                while view.nbytes:
                    try:
                        sent = self.send(view[:BYTES_PER_SSL_WRITE])
                    except ssl.SSLWantWriteError, ssl.SSLWantReadError:
                        if total:
                            return total
                        raise BlockingIOError from None
                    total += sent
                    view = view[sent:]
                    if total >= BYTES_PER_SENDMSG:
                        return total
        return total

    def recv_into(self, buffer: Any, nbytes: int | None = None, flags: int = 0) -> int:
        """Like `recv_into` on a plain socket."""
        with self._lock:
            try:
                return super().recv_into(buffer, nbytes, flags)
            except ssl.SSLWantReadError, ssl.SSLWantWriteError:
                raise BlockingIOError from None

    def shutdown(self, how: int) -> None:
        """Shut down the socket but keep the TLS session, so incoming data can still be read."""
        socket.socket.shutdown(self, how)


def has_pending(sock: socket.socket) -> bool:
    """Return whether TLS has buffered data that polling the descriptor will not report."""
    return isinstance(sock, TLSSocket) and sock.pending() > 0
