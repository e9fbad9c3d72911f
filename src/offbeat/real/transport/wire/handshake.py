"""The handshake that opens a connection.

The first three frames of a connection prove to both ends that the other knows the run's secret:

    acceptor -> dialer    CHALLENGE  nonce_a
    dialer   -> acceptor  ANSWER     nonce_d, HMAC-SHA256(secret, "dial", hosts, nonces, session)
    acceptor -> dialer    WELCOME    HMAC-SHA256(secret, "accept", hosts, nonces, session)

The dialer is the end that connects. Its nonce ends with a `Label` if the connection is one of
several to the same peer (see `streams.py`). `dial` runs its side, and `Acceptor` the other.

The nonces prevent replay, and the roles and process IDs prevent reflection. An acceptor sends its
proof only to an authenticated dialer. With TLS, proofs cannot be relayed either: an intermediary
with a valid certificate but no secret has a different session with each end. Without TLS, the
frames after the handshake are neither encrypted nor signed.
"""

import functools
import hmac
import re
import secrets
import socket
import ssl
import struct
import time
from collections.abc import Callable
from typing import Literal

from .addresses import is_tcp, socket_address, tune
from .framing import Frame, FrameError, FrameReader, Kind, header
from .streams import LABEL, MAX_STREAMS, Label

NONCE_BYTES = 32
PROOF_BYTES = 32
HANDSHAKE_FRAME_BYTES = 128
"""Payload limit before authentication, so that unknown clients cannot force large allocations."""


class DuplicatePeerError(ConnectionError):
    """Raised when the peer is already connected to a process with the same ID."""


class PeerTimeoutError(ConnectionError):
    """Raised when a peer does not connect in time."""


class HandshakeError(ConnectionError):
    """Raised when another program answers at the address, or authentication fails."""


def proof(
    secret: bytes,
    role: Literal["dial", "accept"],
    *,
    dialer: int,
    acceptor: int,
    dialer_nonce: bytes,
    acceptor_nonce: bytes,
    session: bytes,
) -> bytes:
    """Return the HMAC that proves knowledge of the secret for this role and connection."""
    statement = struct.pack("!6sII", role.encode(), dialer, acceptor)
    return hmac.digest(secret, statement + acceptor_nonce + dialer_nonce + session, "sha256")


def session_of(sock: socket.socket) -> bytes:
    """Return the channel binding of an established TLS session, or empty bytes without TLS."""
    if not isinstance(sock, ssl.SSLSocket):
        return b""
    # The client's Finished message: a MAC of the TLS handshake under a session-specific key.
    session = sock.get_channel_binding("tls-unique")
    assert session is not None
    return session


def check_answer(frame: Frame, *, secret: bytes, host: int, nonce: bytes, session: bytes) -> bytes:
    """Verify the ANSWER to the acceptor's nonce and return the payload of the WELCOME.

    Raises:
        FrameError: if the frame is not a valid ANSWER or the sender has the wrong secret.
    """
    if frame.kind is not Kind.ANSWER:
        raise FrameError(f"expected a challenge response, got {frame.kind.name}")
    answer = bytes(frame.payload)
    label_bytes = len(answer) - NONCE_BYTES - PROOF_BYTES
    if label_bytes not in (0, LABEL.size):
        raise FrameError(f"invalid challenge response of {len(answer)} bytes")
    dialer_nonce, dialer_proof = answer[:-PROOF_BYTES], answer[-PROOF_BYTES:]
    prove = functools.partial(
        proof,
        secret,
        dialer=frame.source,
        acceptor=host,
        dialer_nonce=dialer_nonce,
        acceptor_nonce=nonce,
        session=session,
    )
    if not hmac.compare_digest(dialer_proof, prove("dial")):
        raise FrameError("wrong secret" + (", or an intercepted connection" if session else ""))
    return prove("accept")


def label_of(answer: Frame) -> Label | None:
    """Return the label in a checked ANSWER, if any. Raises FrameError if it is invalid."""
    if not (packed := answer.payload[NONCE_BYTES:-PROOF_BYTES]):
        return None
    label = Label(*LABEL.unpack(packed))
    if not label.place < label.size <= MAX_STREAMS:
        raise FrameError(f"invalid stream {label.place} of {label.size}")
    return label


def dial(
    address: str,
    label: Callable[[socket.socket], bytes] = lambda sock: b"",
    *,
    host: int,
    to: int,
    secret: bytes,
    timeout: float,
    buffer_bytes: int | None = None,
    tls: ssl.SSLContext | None = None,
) -> socket.socket:
    """Connect to process `to`, authenticate within `timeout` seconds and return a blocking socket.

    `tls` applies only to TCP connections. `label` is called with the connected socket. It returns a
    packed `Label`, or empty bytes if this is the only connection to the peer.

    Raises:
        DuplicatePeerError: if the peer has a connection with this ID, possibly one whose loss it
            has not detected yet.
        HandshakeError: if another process or program answers, or the secrets differ.
        ConnectionError: if nothing is listening or the timeout expires. All three errors name the
            process and the address.
    """
    deadline = time.monotonic() + timeout
    has_connected = False
    family, target = socket_address(address)
    sock = socket.socket(family, socket.SOCK_STREAM)
    reader = FrameReader(HANDSHAKE_FRAME_BYTES)

    def set_timeout() -> None:
        remaining = deadline - time.monotonic()
        if remaining <= 0:
            raise TimeoutError
        sock.settimeout(remaining)

    def receive(kind: Kind, length: int) -> memoryview:
        frame = None
        while frame is None:
            set_timeout()
            frame = reader.step(sock)
        if frame.source != to:
            raise FrameError(f"that address belongs to process {frame.source}")
        if frame.kind is Kind.TAKEN:
            raise DuplicatePeerError(f"process {host} is already connected")
        if frame.kind is not kind or frame.payload.nbytes != length:
            raise FrameError(f"expected {kind.name}, got {frame.kind.name}")
        return frame.payload

    try:
        tune(sock, buffer_bytes)
        while True:
            set_timeout()
            try:
                sock.connect(target)
                break
            except BlockingIOError:  # The Unix listener's backlog is full.
                time.sleep(0.005)
        has_connected = True
        nonce = secrets.token_bytes(NONCE_BYTES) + label(sock)
        if tls is not None and is_tcp(sock):
            set_timeout()
            sock = tls.wrap_socket(sock)
        prove = functools.partial(
            proof,
            secret,
            dialer=host,
            acceptor=to,
            dialer_nonce=nonce,
            acceptor_nonce=bytes(receive(Kind.CHALLENGE, NONCE_BYTES)),
            session=session_of(sock),
        )
        answer = nonce + prove("dial")
        set_timeout()
        sock.sendall(header(Kind.ANSWER, host, len(answer)) + answer)
        if not hmac.compare_digest(receive(Kind.WELCOME, PROOF_BYTES), prove("accept")):
            raise FrameError("the peer has the wrong secret")
        sock.settimeout(None)
        return sock
    except (OSError, EOFError) as error:
        sock.close()
        error_type, reason = _diagnose(error, timeout, has_connected)
        text = f"process {host} cannot connect to process {to} at {address}: {reason}"
        raise error_type(text) from error


def _diagnose(
    error: OSError | EOFError, timeout: float, has_connected: bool
) -> tuple[type[ConnectionError], str]:
    """Return the exception type that `dial` raises for an error, and the reason that it gives."""
    if isinstance(error, DuplicatePeerError):
        return DuplicatePeerError, str(error)
    if isinstance(error, TimeoutError):
        # `strerror` is set if the kernel gave up first, which it does after about two minutes.
        reason = error.strerror or f"no response within {timeout:.3g} s"
        if has_connected:
            reason += " (is another program listening at that address?)"
        return ConnectionError, reason
    if isinstance(error, ssl.SSLError):
        detail = getattr(error, "verify_message", None) or error.reason
        is_date_error = re.search("expired|not yet valid", str(detail), re.IGNORECASE)
        hint = "valid today" if is_date_error else "signed by the same CA"
        return HandshakeError, f"TLS failed (are both certificates {hint}?): {detail}"
    if isinstance(error, (EOFError, ConnectionResetError)):
        return HandshakeError, "handshake refused (do both ends use the same secret?)"
    if isinstance(error, FrameError):
        return HandshakeError, str(error)
    return ConnectionError, str(error)
