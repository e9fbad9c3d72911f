"""A local job listens only on loopback, and a store beyond it requires a secret.

Every job here runs in network namespaces of its own.
"""

import json
import os
import signal
import socket
from ipaddress import ip_address
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

import offbeat
from offbeat.methods import AsyncSGD, LocalSGD
from offbeat.util.errors import RunError
from tests.support.commands import Command
from tests.support.loop_ranks import assert_fine, destroy_group, rank_and_size, run_ranks
from tests.support.namespaces import Network, skip_reason
from tests.support.runtime import (
    Access,
    Rendezvous,
    default_secret,
    default_secret_file,
    find_store,
    secret_of,
)

pytestmark = pytest.mark.slow

SCRIPT = """
import json, os, pathlib, torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters())
model(torch.ones(2)).backward()
optimizer.step()
if dist.get_rank() == 0:
    tables = [path.read_text() for path in pathlib.Path("/proc/net").glob("tcp*")]
    pathlib.Path("seen.json").write_text(json.dumps([tables, dict(os.environ)]))
dist.barrier()
"""
RUN = ["run", "--method=LocalSGD", "--workers=2", "--budget.samples=320", "--out=run"]


@pytest.fixture
def network():
    if skip_reason():
        pytest.skip(skip_reason())
    with Network(hosts=2) as network:
        yield network


def listeners(tables):
    """Return the IP addresses of the listening sockets in the texts of /proc/net/tcp and tcp6."""
    rows = [line.split() for table in tables for line in table.splitlines()]
    addresses = [bytes.fromhex(row[1].partition(":")[0]) for row in rows if row[3] == "0A"]
    # Each group of four bytes is little-endian.
    words = [[each[k : k + 4][::-1] for k in range(0, len(each), 4)] for each in addresses]
    return {str(ip_address(b"".join(each))) for each in words}


def own_listeners():
    return listeners(path.read_text() for path in Path("/proc/thread-self/net").glob("tcp*"))


def block(method, **options):
    model = torch.nn.Linear(2, 1)
    return offbeat.distribute(model, torch.optim.SGD(model.parameters()), method=method, **options)


def train_locally(out, host, master):
    os.environ["MASTER_ADDR"] = master
    with host.entered():
        with block(LocalSGD(local_steps=1), all_reduce="gloo") as optimizer:
            optimizer.step()
            assert own_listeners() == {"127.0.0.1"}
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        dist.init_process_group("gloo")
        assert own_listeners() == {"127.0.0.1"}
        dist.barrier()
        destroy_group()


@pytest.mark.parametrize("master", ["127.0.0.1", "localhost"])
def test_a_job_with_a_loopback_master_listens_on_loopback(master, network, tmp_path):
    assert_fine(run_ranks(train_locally, 2, tmp_path, network.hosts[0], master))


@pytest.mark.parametrize(
    "options",
    [
        [],
        ["--standalone", "--max-restarts=1"],
        ["--master-addr=10.231.0.1", "--master-port=29411"],
    ],
)
def test_launch_on_one_node_listens_on_loopback(options, network, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    command = ["launch", "--nproc-per-node=2", "--method=LocalSGD", *options, "train.py"]
    code, _, errors = Command(*command, cwd=tmp_path, host=network.hosts[0]).finish()
    assert code == 0, errors
    tables, variables = json.loads((tmp_path / "seen.json").read_text())
    assert listeners(tables) == {"127.0.0.1"}
    assert variables["GLOO_SOCKET_IFNAME"] == "lo"
    assert "--master-port=29411" not in options or variables["MASTER_PORT"] == "29411"


def train_apart(out, hosts):
    rank, _ = rank_and_size()
    os.environ.update(MASTER_ADDR=hosts[0].address, GLOO_SOCKET_IFNAME="eth0")
    offbeat.real.loop.startup.machine = lambda: f"boot/{rank}"
    loader = DataLoader(range(8), sampler=DistributedSampler(range(8), 2, rank))
    batches = []
    with hosts[rank].entered():
        # One rank names a copy of the file that the other uses by default.
        secret = default_secret()
        with block(AsyncSGD(), secret=default_secret_file() if rank else None) as optimizer:
            for batch in optimizer.share(loader):
                batches.append(batch)
                optimizer.step()
        assert secret_of(Rendezvous.of_job(60).store) == secret
        dist.init_process_group("gloo")  # It needs the same port.
        count = torch.tensor(len(batches))
        dist.all_reduce(count)
        assert count == 8
        destroy_group()


def test_rank_0_serves_a_private_store_beyond_loopback(network, tmp_path):
    assert_fine(run_ranks(train_apart, 2, tmp_path, network.hosts))


def start_ranks(network, folder, command, variables):
    return [
        Command(
            *command,
            cwd=folder,
            host=host,
            env=os.environ | network.rank_environment(rank) | variables[rank],
        )
        for rank, host in enumerate(network.hosts)
    ]


@pytest.mark.parametrize("command", [RUN, ["calibrate", "--seconds=100ms"]])
def test_commands_need_no_setup_only_if_the_machines_share_a_home(command, network, home, tmp_path):
    first, second = start_ranks(network, tmp_path, command, [{}, {"HOME": str(tmp_path / "far")}])
    code, _, errors = second.finish()
    first.send(signal.SIGKILL)
    first.finish()
    assert code == 1
    assert f"copy the file {tmp_path}/far/.config/offbeat/secret from the store's" in errors
    for rank in start_ranks(network, tmp_path, command, [{}, {}]):
        code, _, errors = rank.finish()
        assert code == 0, errors


@pytest.mark.parametrize(
    ("command", "text"),
    [(RUN, "use the same secret?"), (["calibrate"], "ranks 0 and 1 have different secrets")],
)
def test_different_secrets_count_under_the_open_store_of_torchrun(command, text, network, tmp_path):
    with network.hosts[0].entered():
        _store = dist.TCPStore("127.0.0.1", 29500, is_master=True)
    agent = {"TORCHELASTIC_USE_AGENT_STORE": "True"}
    variables = [agent | {"OFFBEAT_SECRET": letter * 32} for letter in "ab"]
    first, second = start_ranks(network, tmp_path, command, variables)
    code, _, errors = second.finish()
    first.send(signal.SIGKILL)
    first.finish()
    assert code == 1
    assert text in errors


def test_the_store_command_requires_the_default_secret(network, home, monkeypatch):
    near, far = network.hosts
    store = Command("store", "0.0.0.0:29500", host=near)
    try:
        store.read_until("listening at 0.0.0.0:29500")
        monkeypatch.setenv("MASTER_ADDR", near.address)
        monkeypatch.setenv("MASTER_PORT", "29500")
        with far.entered():
            assert find_store(60, Access())("job").add("key", 1) == 1
            with pytest.raises(RunError, match="refused this rank"):
                find_store(60, Access(secret=b"another secret"))("job")
    finally:
        store.send(signal.SIGINT)
        _, _, errors = store.finish()
    assert f"the ranks need the secret in {default_secret_file()}" in errors


def test_a_silent_store_beyond_loopback_is_not_taken_for_an_open_one(network, monkeypatch):
    host = network.hosts[0]
    monkeypatch.setenv("MASTER_ADDR", host.address)
    monkeypatch.setenv("MASTER_PORT", "29500")
    with (
        host.entered(),
        socket.create_server((host.address, 29500)),
        pytest.raises(RunError, match="timed out"),
    ):
        find_store(0.2, Access())


def test_a_port_in_use_is_reported(network, tmp_path):
    (tmp_path / "train.py").touch()
    host = network.hosts[0]
    rank_0 = os.environ | network.rank_environment(0) | {"MASTER_ADDR": "127.0.0.1"}
    launch = ["launch", "--master-port=29500", "--method=LocalSGD", "train.py"]
    with host.entered():
        taken = socket.create_server(("127.0.0.1", 29500))
    with taken:
        for command, variables in ((RUN, rank_0), (launch, None)):
            code, _, errors = Command(*command, cwd=tmp_path, host=host, env=variables).finish()
            assert code == 1
            assert errors.count("\n") == 1
            assert "in use; choose another port" in errors


def train_after_a_group(out, host):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    with host.entered():
        dist.init_process_group("gloo")
        _group = dist.group.WORLD  # It keeps the store alive.
        dist.barrier()
        dist.destroy_process_group()
        with block(LocalSGD()) as optimizer:
            optimizer.step()


def test_a_job_uses_the_store_that_a_destroyed_group_left(network, tmp_path):
    assert_fine(run_ranks(train_after_a_group, 2, tmp_path, network.hosts[0]))
