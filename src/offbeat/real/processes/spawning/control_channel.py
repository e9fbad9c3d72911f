"""The endpoint through which the coordinator or an agent sends and receives control messages.

It wraps a `Transport`, whose thread puts incoming messages in a queue that `receive` reads. The
messages are defined in `worker/control.py`. An *agent* starts processes on another machine.
"""

from __future__ import annotations

import contextlib
import queue
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Self

from ....encoding import EncodingError
from ....encoding.form import MissingClassError
from ....encoding.read import decode_message
from ....encoding.write import encode_message
from ....system.signals import DeferredSignals
from ...transport.transport import Transport
from ...transport.wire.tls import TLS
from ..worker import control

ALL_PEERS = range(1 << 32)
"""Every process ID. Passed as `terse`, so that no peer gets a queue or keeps a large buffer."""
LARGE_BYTES = 1 << 16
"""Larger messages are decoded in `receive`, to keep the transport thread responsive."""


class ControlChannel:
    """One endpoint of the control channel. It is open only inside a `with` block.

    Args:
        number: the ID of this process.
        listen: the addresses to listen on; see `Transport`.
        note: called with a one-line description of each invalid message or transport error.
        tls: certificates for connections between machines.

    Entering raises OSError if an address is in use or is not local.
    """

    addresses: Sequence[str]
    """The addresses at which peers reach this endpoint, in the order of `listen`."""

    def __init__(
        self,
        number: int,
        listen: Sequence[str],
        secret: bytes,
        note: Callable[[str], None],
        tls: TLS | None = None,
    ) -> None:
        self._inbox: queue.SimpleQueue[tuple[int, Any]] = queue.SimpleQueue()
        """Pairs of sender and message. Large messages stay encoded until `receive` yields them."""
        self._note = note
        self.immediate_handlers: dict[type, Callable[[int, Any], None]] = {}
        """Handlers, by message type, that run in the channel's thread and bypass `receive`."""
        self.on_lost: Callable[[int], None] = lambda host: None
        """Called in the channel's thread when a connection ends."""
        self._create_transport = lambda: Transport(
            number,
            listen,
            secret,
            self._on_frame,
            self._on_lost,
            on_error=lambda error: note(_describe_error(error)),
            tls=tls,
            terse=ALL_PEERS,  # Control traffic is light.
        )
        self._transport: Transport | None = None

    def __enter__(self) -> Self:
        try:
            # Defer interrupts: one here would leak a thread that keeps the program from exiting.
            with DeferredSignals(lambda: None):
                self._transport = self._create_transport()
                self.addresses = self._transport.addresses
        except BaseException:
            if self._transport is not None:
                self._transport.abort()
            raise
        return self

    def __exit__(self, *error: Any) -> None:
        self._open_transport.__exit__(*error)

    def connect(self, host: int, address: str, timeout: float) -> None:
        """Connect to another endpoint.

        Raises:
            ConnectionError: if it refuses, or does not respond within `timeout` seconds.
        """
        self._open_transport.connect({host: address}, timeout)

    def send(self, host: int, message: object) -> None:
        """Send a message, or drop it if the peer is not connected. `receive` reports lost peers."""
        with contextlib.suppress(ValueError):
            self._open_transport.send(host, encode_message(message))

    def disconnect(self, host: int) -> None:
        """Drop a connection, so that another process can connect under the same number."""
        self._open_transport.call_soon(lambda: self._open_transport.disconnect(host))

    def hurry(self, silence: float) -> None:
        """Cap the liveness timeout for remote peers at `silence` seconds."""
        self._open_transport.hurry(silence)

    def receiving(self) -> set[int]:
        """Return the peers from which a message has been partially received."""
        return self._open_transport.receiving()

    def flush(self) -> None:
        """Wait until all queued messages are sent or their receivers are lost."""
        self._open_transport.wait_outbox(below=1, timeout=None)

    def close(self) -> None:
        """Close the channel, and wait until all messages are delivered or their peers are lost."""
        self._open_transport.close(timeout=None)

    def receive(self, timeout: float) -> Iterator[tuple[int, Any]]:
        """Yield (sender, message) pairs, waiting up to `timeout` seconds for the first.

        A message of None means that the sender's connection has ended.
        """
        with contextlib.suppress(queue.Empty):
            host, message = self._inbox.get(timeout=timeout)
            while True:
                if isinstance(message, memoryview):
                    message = self._decode(host, message)  # This frees the encoded message.
                    yield from ((host, decoded) for decoded in message)
                else:
                    yield host, message
                host, message = self._inbox.get_nowait()

    @property
    def _open_transport(self) -> Transport:
        assert self._transport is not None, "the control channel is not open"
        return self._transport

    def _on_lost(self, host: int, graceful: bool) -> None:
        self._inbox.put((host, None))
        self.on_lost(host)

    def _on_frame(self, host: int, parts: list[memoryview]) -> None:
        if parts[0].nbytes > LARGE_BYTES:
            self._inbox.put((host, parts[0]))
            return
        for message in self._decode(host, parts[0]):
            if type(message) in self.immediate_handlers:
                self.immediate_handlers[type(message)](host, message)
            else:
                self._inbox.put((host, message))

    def _decode(self, host: int, content: memoryview) -> list[Any]:
        """Return a list with the decoded message, or an empty list if it is invalid.

        A child's invalid message becomes its failure, since the coordinator may be waiting for it.
        """
        try:
            return [decode_message(content, device="cpu")]
        except MissingClassError as error:
            text = (
                f"process {host} sent a state of class {error.class_name}, which cannot be found "
                "by that name; define the class at the top level of a module"
            )
        except EncodingError as error:
            text = f"invalid control message from process {host}: {error}"
        if host < control.FIRST_AGENT:
            return [control.Failed(text=text, is_run_error=True)]
        self._note(text)
        return []


def _describe_error(error: BaseException) -> str:
    """Format an error on one line, with its type unless it is a ConnectionError."""
    kind = "" if isinstance(error, ConnectionError) else f"{type(error).__name__}: "
    return " ".join(f"{kind}{error}".split())
