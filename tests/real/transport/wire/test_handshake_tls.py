"""TLS between hosts: only certificates from the run's authority are accepted."""

import shutil
import socket
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from offbeat.real.transport.wire.addresses import socket_address
from offbeat.real.transport.wire.handshake import HandshakeError
from offbeat.real.transport.wire.tls import TLS, TLSError
from tests.support.certificates import authority, member, openssl
from tests.support.hosts import PATIENCE, Host, connect_all

pytestmark = pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], TLS]:
    folder = tmp_path_factory.mktemp("certificates")
    ours, theirs = authority(folder / "ours", "ca"), authority(folder / "theirs", "ca")
    made = {"a": member(ours, "a"), "b": member(ours, "b"), "stranger": member(theirs, "c")}
    return made.__getitem__


@pytest.fixture
def pair(request: pytest.FixtureRequest):
    made: list[Host] = []

    def make(*tls: TLS | None) -> list[Host]:
        made.extend(Host(i, "tcp:127.0.0.1:0", tls=each) for i, each in enumerate(tls))
        return made

    yield make
    for host in made:
        host.transport.abort()


@pytest.mark.parametrize("streams", ["1", "5"])
def test_hosts_with_the_same_ca_exchange_frames_of_all_sizes(
    streams, pair, certificates, monkeypatch
) -> None:
    monkeypatch.setenv("OFFBEAT_STREAMS", streams)
    a, b = hosts = pair(certificates("a"), certificates("b"))
    connect_all(hosts)
    sent = [bytes([k % 251]) * size for k, size in enumerate((0, 1, 16_384, 100_001, 3_000_000))]
    for frame in sent:
        assert a.transport.send(1, frame)
        assert b.transport.send(0, frame, torch.full((50_000,), 2, dtype=torch.uint8))
    for host in hosts:
        host.wait(lambda host=host: len(host.events) == len(sent))
    assert b.frames(0) == sent
    assert a.frames(1) == [frame + b"\2" * 50_000 for frame in sent]
    assert a.transport.close(PATIENCE)
    b.wait(lambda: b.lost() == [(0, True)])


def test_tls_sendmsg_reports_partial_progress_on_a_large_buffer(certificates) -> None:
    ends = []
    for sock, server in zip(socket.socketpair(), (True, False), strict=True):
        context = certificates("a" if server else "b").context(server=server)
        ends.append(context.wrap_socket(sock, server_side=server, do_handshake_on_connect=False))
    other = threading.Thread(target=ends[0].do_handshake)
    other.start()
    ends[1].do_handshake()
    other.join(PATIENCE)
    large = memoryview(bytes(64 << 20))
    ends[1].setblocking(False)
    assert 0 < ends[1].sendmsg([large]) < large.nbytes
    for end in ends:
        end.close()


def test_no_plaintext_appears_on_the_wire(pair, certificates) -> None:
    a, b = pair(certificates("a"), certificates("b"))
    _, target = socket_address(b.transport.address)
    heard: list[bytes] = []
    with socket.create_server(("127.0.0.1", 0)) as tap:

        def relay() -> None:
            inner, _ = tap.accept()
            outer = socket.create_connection(target)
            back = threading.Thread(target=pump, args=(outer, inner))
            back.start()
            pump(inner, outer)
            back.join(PATIENCE)
            inner.close()
            outer.close()

        def pump(source: socket.socket, sink: socket.socket) -> None:
            while chunk := source.recv(65536):
                heard.append(chunk)
                sink.sendall(chunk)
            sink.shutdown(socket.SHUT_WR)

        thread = threading.Thread(target=relay)
        thread.start()
        a.transport.connect({1: f"tcp:127.0.0.1:{tap.getsockname()[1]}"}, PATIENCE)
        a.transport.send(1, b"the plain text" * 10)
        b.wait(lambda: bool(b.frames(0)))
        a.transport.close(PATIENCE)
        b.transport.close(PATIENCE)
        thread.join(PATIENCE)
    assert len(b"".join(heard)) > 1000
    assert b"plain text" not in b"".join(heard)
    assert b"OFBT" not in b"".join(heard)


def test_man_in_the_middle_that_relays_the_handshake_is_refused(pair, certificates, caplog) -> None:
    a, b = pair(certificates("a"), certificates("b"))
    _, target = socket_address(b.transport.address)
    relayed: list[int] = []
    with socket.create_server(("127.0.0.1", 0)) as between:

        def relay() -> None:
            # The relay has a valid certificate, but not the secret.
            contexts = [certificates("b").context(server=server) for server in (True, False)]
            with (
                contexts[0].wrap_socket(between.accept()[0], server_side=True) as dialer,
                contexts[1].wrap_socket(socket.create_connection(target)) as acceptor,
            ):
                for source, sink in ((acceptor, dialer), (dialer, acceptor), (acceptor, dialer)):
                    said = source.recv(4096)
                    relayed.append(len(said))
                    sink.sendall(said)

        thread = threading.Thread(target=relay)
        thread.start()
        with pytest.raises(HandshakeError, match="handshake refused"):
            a.transport.connect({1: f"tcp:127.0.0.1:{between.getsockname()[1]}"}, PATIENCE)
        thread.join(PATIENCE)
    challenge, answer, welcome = relayed
    assert min(challenge, answer) > 0 == welcome
    assert "wrong secret, or an intercepted connection" in caplog.text


@pytest.mark.parametrize(
    ("dialer", "acceptor"), [("stranger", "a"), ("a", "stranger"), (None, "a"), ("a", None)]
)
def test_foreign_or_missing_certificates_are_refused(
    pair, certificates, dialer: str | None, acceptor: str | None
) -> None:
    hosts = pair(*(name and certificates(name) for name in (dialer, acceptor)))
    timeout = 1.0 if dialer is None else PATIENCE  # A dialer without TLS gets no response.
    with pytest.raises(ConnectionError, match=r"^process 0 cannot connect to process 1 at") as told:
        hosts[0].transport.connect({1: hosts[1].transport.address}, timeout)
    if dialer is not None:
        assert "TLS failed (are both certificates signed by the same CA?)" in str(told.value)
    with pytest.raises(ValueError, match="not connected"):
        hosts[1].transport.send(0, b"")


def test_error_names_the_unusable_certificate_file(certificates, tmp_path: Path) -> None:
    a, b = certificates("a"), certificates("b")
    noise = tmp_path / "noise.pem"
    noise.write_text("noise")
    locked = tmp_path / "locked.key"
    openssl("pkey", "-in", a.key, "-aes256", "-passout", "pass:x", "-out", locked)
    gone = tmp_path / "gone.pem"
    for change, text in [
        ({"key": gone}, f"tls.key: cannot read {gone}: No such file"),
        ({"ca": noise}, f"tls.ca: {noise} contains no PEM certificate"),
        ({"cert": noise}, f"{noise} or {a.key} is not a PEM file"),
        ({"key": locked}, f"{locked} is not a PEM file, or the key has a passphrase"),
        ({"key": b.key}, f"tls.key: {b.key} does not match the certificate {a.cert}"),
    ]:
        with pytest.raises(TLSError) as error:
            TLS(**({"cert": a.cert, "key": a.key, "ca": a.ca} | change))
        assert text in str(error.value)
        assert "\n" not in str(error.value)
