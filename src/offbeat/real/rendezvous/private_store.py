"""A c10d store that admits only clients with the secret, using the transport's handshake and TLS.

PyTorch's `TCPStore` has no authentication. Here a `PrivateStore` sends each request as one frame,
`(name, *arguments)`, and the `StoreServer` looks the name up in `_REQUESTS`. Every request except
`set` gets one reply, which is None if the keys that it waits for did not appear in time.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import traceback
import weakref
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

from torch.distributed import DistNetworkError, DistStoreError, PrefixStore, Store

from ...encoding import EncodingError, decode, encode
from ..transport.acceptor import Acceptor
from ..transport.reactor import Reactor
from ..transport.wire.addresses import keep_alive
from ..transport.wire.framing import FrameReader, Kind, header
from ..transport.wire.handshake import dial
from ..transport.wire.liveness import LIVENESS_TIMEOUT
from ..transport.wire.streams import Bundle, Connection
from ..transport.wire.tls import TLS

CLIENT, SERVER = 0xFFFF_FFF0, 0xFFFF_FFF1
"""The process IDs with which every client and the server identify themselves in the handshake."""
MAX_FRAME_BYTES = 1 << 28


class _Table:
    """The keys and values. Each public method is a request, and runs under `changed`."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self._values: dict[str, bytes] = {}

    def set(self, key: str, value: bytes) -> None:
        self._values[key] = value
        self.changed.notify_all()

    def compare_set(self, key: str, expected: bytes, desired: bytes) -> bytes:
        if self._values.get(key, b"") == expected:
            self.set(key, desired)
        return self._values.get(key, expected)

    def add(self, key: str, amount: int) -> int:
        total = int(self._values.get(key, b"0")) + amount
        self.set(key, str(total).encode())
        return total

    def delete(self, keys: list[str]) -> int:
        return sum(self._values.pop(key, None) is not None for key in keys)

    def count(self) -> int:
        return len(self._values)

    def wait(self, keys: list[str], seconds: float) -> bool | None:
        """Return True once all keys exist, or None after `seconds`."""
        return self.changed.wait_for(lambda: all(k in self._values for k in keys), seconds) or None

    def get(self, keys: list[str], seconds: float) -> list[bytes] | None:
        return [self._values[key] for key in keys] if self.wait(keys, seconds) else None

    def claim(self, name: str, start: int, value: bytes) -> list[bytes]:
        """Append `value` to the log `name`. Return its entries from index `start` on."""
        before = self._entries_from(name, start)
        self.set(f"{name}/{start + len(before)}", value)
        return [*before, value]

    def follow(self, name: str, start: int, key: str, seconds: float) -> list[bytes] | None:
        """Wait for entry `start` of the log `name`. Return it, all later ones and `key`'s value."""
        if not self.wait([f"{name}/{start}", key], seconds):
            return None
        return [*self._entries_from(name, start), self._values[key]]

    def _entries_from(self, name: str, start: int) -> list[bytes]:
        """Return the values of the consecutive keys `name/start`, `name/start+1`, and so on."""
        entries: list[bytes] = []
        while (value := self._values.get(f"{name}/{start + len(entries)}")) is not None:
            entries.append(value)
        return entries


_REQUESTS: dict[str, Callable[..., object]] = {
    "set": _Table.set,
    "compare_set": _Table.compare_set,
    "add": _Table.add,
    "delete": _Table.delete,
    "count": _Table.count,
    "wait": _Table.wait,
    "get": _Table.get,
    "claim": _Table.claim,
    "follow": _Table.follow,
}
"""What a client may ask for. One that sends anything else is disconnected."""


class StoreServer:
    """Serves a store in daemon threads, one for each authenticated client.

    Raises:
        OSError: If the address is in use or is not local.
    """

    def __init__(self, address: str, secret: bytes, tls: TLS | None) -> None:
        self._table, self._clients = _Table(), set[socket.socket]()
        self._reactor = Reactor(
            "offbeat-store",
            tick=1.0,
            on_tick=lambda now: self._acceptor.tick(now),
            after_events=lambda: None,
            on_idle=lambda: None,
            on_error=traceback.print_exception,
            on_end=lambda: self._acceptor.close(),
            daemon=True,
        )
        try:
            self._acceptor: Acceptor = Acceptor(
                [address],
                host=SERVER,
                secret=secret,
                reactor=self._reactor,
                may_join=lambda host: host == CLIENT,
                on_host=self._admit,
                tls=None if tls is None else tls.context(server=True),
                anywhere=True,
            )
        except BaseException:
            self._reactor.close_descriptors()
            raise
        self.port = int(self._acceptor.addresses[0].rpartition(":")[2])
        self._reactor.start()

    def stop_listening(self) -> None:
        """Release the port, and keep serving the clients that are connected."""
        self._reactor.stop()

    def close(self) -> None:
        """Stop listening and disconnect all clients."""
        self.stop_listening()
        for sock in list(self._clients):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def _admit(self, host: int, sock: Connection) -> None:
        if isinstance(sock, Bundle):  # A client uses one socket, not several in parallel.
            sock.close()
            return
        self._clients.add(sock)
        threading.Thread(
            target=self._serve, args=(sock,), name="offbeat-store", daemon=True
        ).start()

    def _serve(self, sock: socket.socket) -> None:
        with sock, contextlib.suppress(OSError, EOFError, ValueError, TypeError):
            sock.setblocking(True)
            keep_alive(sock)
            while True:
                name, *arguments = _receive(sock)
                if name not in _REQUESTS:
                    break
                with self._table.changed:
                    reply = _REQUESTS[name](self._table, *arguments)
                if name != "set":
                    _send(sock, SERVER, reply)
        self._clients.discard(sock)


class PrivateStore(Store):
    """One connection to a `StoreServer`. Keep a reference to it while a `PrefixStore` wraps it.

    Args:
        prefix: Precedes every key, as in a `PrefixStore`.

    Raises:
        ConnectionError: If the server does not answer, or refuses the secret or certificate.
    """

    timeout: timedelta  # A property of `Store` that its stubs omit.

    def __init__(
        self, address: str, secret: bytes, tls: TLS | None, timeout: float, prefix: str = ""
    ) -> None:
        super().__init__()
        self._address, self._prefix = address, prefix and f"{prefix}/"
        self.secret = secret
        self._lock = threading.Lock()
        self._sock = dial(
            address,
            host=CLIENT,
            to=SERVER,
            secret=secret,
            timeout=min(timeout, LIVENESS_TIMEOUT),
            tls=None if tls is None else tls.context(server=False),
        )
        # Close the socket with this object, but not at exit, when handlers may still use the store.
        weakref.finalize(self, self._sock.close).atexit = False
        keep_alive(self._sock)
        self.set_timeout(timedelta(seconds=timeout))

    def set(self, key: str, value: str | bytes) -> None:
        self._request("set", self._prefix + key, _bytes(value))

    def get(self, key: str) -> bytes:
        return self.multi_get([key])[0]

    def multi_get(self, keys: list[str]) -> list[bytes]:
        return self._wait_request(keys, None, "get", self._keys(keys))

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        self._wait_request(keys, timeout, "wait", self._keys(keys))

    def check(self, keys: list[str]) -> bool:
        return bool(self._request("wait", self._keys(keys), 0.0))

    def add(self, key: str, value: int) -> int:
        return self._request("add", self._prefix + key, value)

    def compare_set(
        self, key: str, expected_value: str | bytes, desired_value: str | bytes
    ) -> bytes:
        values = _bytes(expected_value), _bytes(desired_value)
        return self._request("compare_set", self._prefix + key, *values)

    def delete_key(self, key: str) -> bool:
        return self.discard([key]) > 0

    def num_keys(self) -> int:
        return self._request("count")

    # The names that a `PrefixStore` calls.
    deleteKey, getNumKeys = delete_key, num_keys  # noqa: N815

    def claim(self, name: str, start: int, value: bytes) -> list[bytes]:
        """Like `store.claim`, but in one round trip."""
        return self._request("claim", self._prefix + name, start, value)

    def follow(self, name: str, start: int, key: str) -> list[bytes]:
        """Like `store.follow`, but in one round trip."""
        arguments = self._prefix + name, start, self._prefix + key
        return self._wait_request([f"{name}/{start}", key], None, "follow", *arguments)

    def discard(self, keys: list[str]) -> int:
        """Like `store.discard`, but in one round trip. Return how many of the keys existed."""
        return self._request("delete", self._keys(keys))

    def _keys(self, keys: Sequence[str]) -> list[str]:
        return [self._prefix + key for key in keys]

    def _wait_request(self, keys: Sequence[str], timeout: timedelta | None, *request: Any) -> Any:
        """Make a request that waits for `keys`. Raise DistStoreError if it times out."""
        seconds = (self.timeout if timeout is None else timeout).total_seconds()
        if (reply := self._request(*request, seconds)) is None:
            raise DistStoreError(f"wait timeout after {seconds:g} s, keys: {', '.join(keys)}")
        return reply

    def _request(self, *request: Any) -> Any:
        """Send a request and return its reply. A final float is how long the server may wait."""
        wait_seconds = request[-1] if isinstance(request[-1], float) else 0.0
        with self._lock:
            try:
                self._sock.settimeout(
                    wait_seconds + max(self.timeout.total_seconds(), LIVENESS_TIMEOUT)
                )
                _send(self._sock, CLIENT, request)
                return None if request[0] == "set" else _receive(self._sock)
            except BaseException as error:
                self._sock.close()  # A late reply would be mistaken for the next request's.
                if not isinstance(error, (OSError, EOFError, EncodingError)):
                    raise
                reason = str(error) or "it closed the connection"
                raise DistNetworkError(f"the store at {self._address} failed: {reason}") from None


def secret_of(store: Store) -> bytes | None:
    """Return the secret with which a store was opened, or None if it is one of PyTorch's."""
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    return store.secret if isinstance(store, PrivateStore) else None


def _bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else value


def _send(sock: socket.socket, source: int, value: object) -> None:
    payload = encode(value)
    sock.sendall(header(Kind.DATA, source, len(payload)) + payload)


def _receive(sock: socket.socket) -> Any:
    reader = FrameReader(MAX_FRAME_BYTES)
    while (frame := reader.step(sock)) is None:
        pass
    return decode(frame.payload)
