"""The secret, TLS, fixed ports and advertised addresses of `distribute` and its store."""

import contextlib
import functools
import os
import re
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from unittest import mock

import pytest
import torch
from torch.distributed import DistNetworkError, DistStoreError, HashStore, PrefixStore

import offbeat
from offbeat.cli import main
from offbeat.collectives import bucketed
from offbeat.encoding import encode
from offbeat.methods import DiLoCo
from offbeat.real.transport.wire.addresses import listen
from offbeat.real.transport.wire.framing import HEADER, Kind, header
from offbeat.real.transport.wire.handshake import NONCE_BYTES
from offbeat.util.errors import RunError
from tests.support.certificates import authority, member
from tests.support.loop_ranks import assert_fine, rank_and_size, run_ranks
from tests.support.runtime import (
    CLIENT,
    SERVER,
    Access,
    PrivateStore,
    Rendezvous,
    claim,
    discard,
    find_store,
    follow,
    nodes,
    secret_of,
    serve_store,
    startup,
)
from tests.support.runtime import store as stores

SECRET = "a secret that is long enough"
PRIVATE = Access(secret=SECRET.encode())


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    folder = tmp_path_factory.mktemp("certificates")
    ours, theirs = (authority(folder / name, "ca") for name in ("ours", "theirs"))
    return {"ours": member(ours, "a"), "theirs": member(theirs, "a"), "old": member(ours, "b", -1)}


@pytest.fixture
def serve(monkeypatch):
    with contextlib.ExitStack() as stack:

        def start(access):
            server = serve_store("127.0.0.1", 0, access)
            stack.callback(server.close if access.secret else server.num_keys)
            monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
            monkeypatch.setenv("MASTER_PORT", str(server.port))
            return server

        yield start


def exercise(store):
    store.set("a", "1")
    store.set("empty", b"")
    results = [store.get("a"), store.add("a", 2), store.add("new", 0), store.get("empty")]
    for key, expected in (("a", "2"), ("a", "3"), ("b", "x"), ("b", ""), ("b", "")):
        results.append(store.compare_set(key, expected, f"was {expected}"))
    store.wait(["a", "b"])
    store.wait(["a"], timedelta(seconds=1))
    results += [store.check(["a", "b"]), store.check(["a", "c"]), store.multi_get(["a", "b"])]
    results += [store.delete_key("a"), store.delete_key("a"), store.num_keys()]
    results += [claim(store, "log", start, b"%d" % n) for n, start in enumerate((0, 0, 1))]
    discard(store, ["log/0", "log/1"])
    return [*results, follow(store, "log", 2, "b"), store.check(["log/1"])]


@pytest.mark.parametrize("sent", [("_entries_from", "log", 0), ("changed",), ("count", 1), ([],)])
def test_an_unknown_request_drops_only_its_client(sent, serve):
    address = f"tcp:127.0.0.1:{serve(PRIVATE).port}"
    wrong, other = (PrivateStore(address, PRIVATE.secret, None, 30) for _ in range(2))
    with pytest.raises(DistNetworkError):
        wrong._request(*sent)
    assert other.add("key", 2) == 2


@pytest.mark.parametrize("wrapped", [False, True])
def test_private_store_behaves_like_the_pytorch_store(wrapped, serve, tls):
    access = replace(PRIVATE, tls=tls["ours"])
    server = serve(access)
    connect = find_store(60, access)
    private = connect("job")
    store = PrefixStore("block", private) if wrapped else private
    assert exercise(store) == exercise(HashStore())
    assert not connect("other job").check(["b"])
    setter = threading.Timer(0.05, connect("job").set, ["late", "here"])
    setter.start()
    assert private.get("late") == b"here"
    setter.join()
    store.set_timeout(timedelta(milliseconds=10))
    with pytest.raises(DistStoreError, match=r"wait timeout after 0\.01 s, keys: .*absent"):
        store.get("absent")
    server.close()
    with pytest.raises(DistNetworkError, match=rf"the store at tcp:127\.0\.0\.1:{server.port} "):
        store.get("b")


def test_claim_and_follow_take_one_round_trip_however_far_behind_the_client_is(serve, monkeypatch):
    serve(PRIVATE)
    store, entries = find_store(60, PRIVATE)("job"), [b"%d" % n for n in range(20)]
    for key, value in [("floor", b"0"), *((f"log/{n}", e) for n, e in enumerate(entries))]:
        store.set(key, value)
    asked, ask = [], PrivateStore._request
    monkeypatch.setattr(PrivateStore, "_request", lambda *a: asked.append(a[1]) or ask(*a))
    assert claim(store, "log", 0, b"own") == [*entries, b"own"]
    assert follow(store, "log", 1, "floor") == [*entries[1:], b"own", b"0"]
    assert asked == ["claim", "follow"]


def test_a_client_without_the_secret_can_neither_read_nor_write(serve):
    server = serve(PRIVATE)
    store = find_store(60, PRIVATE)("")
    store.set("entry/0", "private")
    for request in (("get", ["entry/0"], 1.0), ("delete", ["entry/0"]), ("set", "entry/1", b"x")):
        payload = encode(request)
        with socket.create_connection(("127.0.0.1", server.port), 60) as sock:
            challenge = sock.recv(HEADER.size + NONCE_BYTES, socket.MSG_WAITALL)
            assert challenge.startswith(header(Kind.CHALLENGE, SERVER, NONCE_BYTES))
            sock.sendall(header(Kind.DATA, CLIENT, len(payload)) + payload)
            with contextlib.suppress(ConnectionResetError):
                assert sock.recv(1) == b""
    assert (store.get("entry/0"), store.num_keys()) == (b"private", 1)


@pytest.mark.parametrize(
    ("server", "client", "text"),
    [
        ("secret", "open", "refused this rank's secret; copy .* set OFFBEAT_SECRET to it"),
        ("ours", "open", "requires TLS"),
        ("secret", "guess", r"refused this rank: handshake refused \(do both ends use the same"),
        ("ours", "secret", "requires TLS; pass tls= to distribute"),
        ("secret", "ours", "does not use TLS, but this rank does"),
        ("ours", "theirs", "refused this rank: TLS failed"),
        ("old", "ours", r"refused this rank: .* valid today\?\): certificate has expired"),
    ],
)
def test_security_mismatch_with_the_store_fails_immediately_with_the_reason(
    server, client, text, serve, tls
):
    settings = {name: replace(PRIVATE, tls=each) for name, each in tls.items()}
    settings |= {"open": Access(), "secret": PRIVATE, "guess": Access(secret=b"a guess")}
    port = serve(settings[server]).port
    with pytest.raises(RunError, match=rf"the store at 127\.0\.0\.1:{port} {text}"):
        find_store(60, settings[client])("job")


def test_find_store_retries_if_the_connection_closes_before_the_handshake(
    serve, monkeypatch, capsys
):
    serve(Access())
    with pytest.raises(RunError, match=r"behind a port forwarder, or it has no secret, but this"):
        find_store(0.3, PRIVATE)("job")
    assert capsys.readouterr().err.count("waiting for it") == 1

    with socket.create_server(("127.0.0.1", 0)) as forwarder:
        port = forwarder.getsockname()[1]
        monkeypatch.setenv("MASTER_PORT", str(port))
        with ThreadPoolExecutor(1) as pool:
            connecting = pool.submit(find_store, 60, PRIVATE)
            with forwarder.accept()[0] as early:
                assert early.recv(1) == b""
            forwarder.close()
            with contextlib.closing(serve_store("127.0.0.1", port, PRIVATE)):
                connecting.result()("job").set("key", "value")


def test_store_starts_without_libuv_if_libuv_rejects_the_descriptor(monkeypatch):
    def without_libuv(host, port, *, master_listen_fd, use_libuv=True, **_):
        if use_libuv:
            raise RuntimeError("The libuv TCPStore backend does not support an listen fd")
        with socket.socket(fileno=master_listen_fd) as listener:
            return listener.getsockname() == (host, port)

    monkeypatch.setattr(stores, "TCPStore", without_libuv)
    assert serve_store("127.0.0.1", 0) is True


def test_arguments_win_over_the_environment_and_forwarded_ports_keep_their_offset(monkeypatch):
    monkeypatch.setenv("OFFBEAT_PORT", "7000-7003")
    monkeypatch.setenv("OFFBEAT_ADVERTISE", "127.0.0.9:8000")
    listening = ["unix:@a", "tcp:127.0.0.1:7002"]
    assert Access.of().published(listening) == "unix:@a tcp:127.0.0.9:8002"
    assert Access.of(advertise="::1").published(listening) == "unix:@a tcp:[::1]:7002"
    assert Access.of().listen("unused") == "tcp:127.0.0.1:7000-7003"
    assert Access.of(port=7100).listen("unused") == "tcp:127.0.0.1:7100"
    assert SECRET not in repr(PRIVATE)
    derived = [PRIVATE.job_secret(nonce, HashStore()) for nonce in (b"job", b"")]
    assert len({b"job", PRIVATE.secret, *derived}) == 4


def test_port_range_uses_its_first_free_port_and_a_port_in_use_gives_advice(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        listener, address = listen(f"tcp:127.0.0.1:{port}-65535", None)
        listener.close()
        assert int(address.rpartition(":")[2]) > port
        text = f"rank 0 cannot listen at tcp:127.0.0.1:{port}: .* give a range"
        monkeypatch.setattr(startup, "listening", lambda *_: [f"tcp:127.0.0.1:{port}"])
        monkeypatch.delenv("WORLD_SIZE", raising=False)
        model = torch.nn.Linear(2, 1)
        with pytest.raises(RunError, match=text):
            offbeat.distribute(model, torch.optim.SGD(model.parameters()), method=DiLoCo())


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"port": 0}, "port is '0'; it must be a port from 1 to 65535, or a range"),
        ({"port": "9-8"}, "port is '9-8'; it must be"),
        ({"advertise": "127.0.0.1:80"}, "also set the local port that 80 is forwarded to"),
        ({"advertise": "127.0.0.1:65535", "port": "1-2"}, "its ports must be from 1 to 65535"),
        ({"advertise": "a..b"}, "advertise is 'a..b'; it must be HOST or HOST:PORT"),
        ({"advertise": "0.0.0.0"}, "give the address that other machines connect to"),
        ({"secret": "ab" * 32}, "secret must name a file; to pass the value itself, set OFFBEAT_"),
        ({"secret": "nowhere"}, "secret nowhere does not exist"),
        ({"tls": "nowhere"}, "tls nowhere: tls.cert: cannot read"),
        ({"tls": "ours"}, "TLS also requires a shared secret"),
    ],
)
def test_invalid_access_settings_give_the_same_error_in_distribute_and_launch(
    options, text, tls, capsys
):
    if options.get("tls") == "ours":
        options = {"tls": tls["ours"].cert.parent}
    model = torch.nn.Linear(1, 1)
    with pytest.raises(ValueError, match=re.escape(text)):
        offbeat.distribute(model, torch.optim.SGD(model.parameters()), method=DiLoCo(), **options)
    flags = [f"--{name}={value}" for name, value in options.items()]
    assert main(["launch", "--method", "DiLoCo", *flags, __file__]) == 2
    assert text in capsys.readouterr().err


def test_launch_passes_its_options_on_in_the_environment(tls, tmp_path, monkeypatch):
    (secret := tmp_path / "secret").touch(0o600)
    secret.write_text(SECRET)
    monkeypatch.chdir(tls["ours"].cert.parent)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr("offbeat.cli.commands.launch._start_ranks", lambda *_: 0)
    flags = [f"--secret={secret}", "--tls=.", "--port=7000", "--advertise=127.0.0.9"]
    assert main(["launch", "--method", "DiLoCo", "--nproc-per-node=2", *flags, __file__]) == 0
    monkeypatch.chdir(tmp_path)
    expected = replace(PRIVATE, tls=tls["ours"], ports=range(7000, 7001), public_ip="127.0.0.9")
    assert Access.of() == expected


def train_privately(out, folder, closed_port):
    rank, _ = rank_and_size()
    startup.machine = lambda: f"boot/{rank}"
    os.environ["OFFBEAT_SECRET"] = SECRET
    os.environ["OFFBEAT_STREAMS"] = str(3 + rank)  # The rank that dials decides.
    nodes.LARGE_MODEL_BYTES = 0
    model = torch.nn.Linear(2, 1)
    inner = torch.optim.SGD(model.parameters())
    start = functools.partial(offbeat.distribute, model, inner, method=DiLoCo(local_steps=1))
    spy = mock.patch.object(bucketed, "bucket_count", wraps=bucketed.bucket_count)
    with start(tls=folder) as optimizer, spy as bucket_count:
        model(torch.randn(2)).sum().backward()
        optimizer.step()
        peer = optimizer.host.transport._mesh.peers[1 - rank]
        assert [sock.version() for sock in peer.stream.sock.sockets] == ["TLSv1.3"] * 3
        bucket_count.assert_called_once_with(12, 2, 3)
    torch.save(model.weight, out / f"weight-{rank}.pt")
    assert secret_of(Rendezvous.of_job(60).store) == PRIVATE.secret
    with pytest.raises(ValueError, match="all_reduce is gloo, which cannot use TLS"):
        start(tls=folder, all_reduce="gloo")
    # Rank 1 advertises a port that is not forwarded.
    if rank == 0:
        with pytest.raises(RunError, match=rf"tcp:127\.0\.0\.1:{closed_port}: .*OFFBEAT_ADVERTISE"):
            start()
        return
    Access.published = lambda self, addresses: f"tcp:127.0.0.1:{closed_port}"
    connect = startup._connect
    startup._connect = lambda local, addresses, timeout: connect(local, addresses, 0.1)
    with pytest.raises(RunError, match=r"process 0 at tcp:.* did not connect .*OFFBEAT_ADVERTISE"):
        start()


def test_without_min_workers_rank_0_serves_a_private_store(tls, tmp_path, port):
    assert_fine(run_ranks(train_privately, 2, tmp_path, tls["ours"].cert.parent, port))
    assert torch.equal(*(torch.load(tmp_path / f"weight-{rank}.pt") for rank in range(2)))
