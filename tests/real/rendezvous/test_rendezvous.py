"""How the ranks of a job find each other, on one machine and on several."""

from __future__ import annotations

import os
import socket
import time
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch._C._distributed_c10d import HashStore

from offbeat.methods import METHODS
from offbeat.util import notices
from offbeat.util.errors import RunError
from tests.support.hosts import wait_until
from tests.support.loop_job import main, network, optimizer_of
from tests.support.loop_ranks import assert_fine, rank_and_size, run_ranks
from tests.support.runtime import (
    Access,
    Host,
    Rendezvous,
    distribute,
    listening,
    machine,
    numbered,
    reachable,
    rendezvous,
    replay_loop,
    startup,
    torchrun,
)

METHODS_APART = ("AllReduceSGD", "ADPSGD", "AsyncSGD")


def apart(out: Path, machines: list[str], runs: dict[str, dict]) -> None:
    """Run the job as if the ranks were on machines, or in containers, with these IDs."""
    rank, _ = rank_and_size()
    found: list[str] = []
    startup.machine = lambda: machines[rank]  # pyright: ignore[reportAttributeAccessIssue]
    connect = Host.connect

    def spied(self, addresses, timeout):
        found.extend(addresses[other] for other in sorted(addresses))
        connect(self, addresses, timeout)

    Host.connect = spied
    main(out, runs)
    (out / f"addresses-{rank}.txt").write_text("\n".join(found))


def test_remote_ranks_connect_by_tcp_and_local_ranks_by_unix_sockets(tmp_path: Path):
    runs = {name: {"method": name, "record": True, "steps": [12] * 3} for name in METHODS_APART}
    machines = ["boot/1", "boot/1", "boot/2"]
    assert_fine(run_ranks(apart, 3, tmp_path, machines, runs))
    for name in METHODS_APART:
        finals = [torch.load(tmp_path / name / f"final-{rank}.pt") for rank in range(3)]
        model = network()
        replayed = replay_loop(
            tmp_path / name, model, optimizer_of(model), method=METHODS[name](), workers=3
        )
        for final in finals:
            assert torch.equal(final, replayed), name
    for rank, expected in enumerate(("ut", "ut", "tt")):
        used = (tmp_path / f"addresses-{rank}.txt").read_text().splitlines()[:2]
        assert all(a.startswith(("unix:@offbeat-", "tcp:127.0.0.1:")) for a in used)
        assert "".join(address[0] for address in used) == expected


def test_a_loopback_master_is_refused_between_machines(tmp_path: Path):
    runs = {"run": {"method": "AsyncSGD", "may_fail": True}}
    assert_fine(run_ranks(apart, 2, tmp_path, ["one/1", "other/1"], runs))
    for rank in range(2):
        error = (tmp_path / "run" / f"error-{rank}.txt").read_text()
        assert f"rank {1 - rank} listens on loopback, which rank {rank} cannot reach" in error
        assert "set MASTER_ADDR to an address of rank 0's machine" in error


@dataclass
class SlowStore:
    """A store behind a slow link."""

    store: Any

    def set(self, key: str, value: str) -> None:
        self.store.set(key, value)

    def get(self, key: str) -> bytes:
        time.sleep(0.3)
        return self.store.get(key)


def exchange_and_end(out: Path) -> None:
    rank, _ = rank_and_size()
    job = Rendezvous.of_job(60)
    if rank == 1:
        job = replace(job, store=SlowStore(job.store))
    values = job.exchange("word", str(rank))
    (out / f"values-{rank}.txt").write_text(str(values))
    os._exit(0)


def test_rank_that_hosts_the_store_waits_until_all_ranks_have_read(tmp_path: Path):
    assert_fine(run_ranks(exchange_and_end, 2, tmp_path))
    for rank in range(2):
        assert (tmp_path / f"values-{rank}.txt").read_text() == "{0: '0', 1: '1'}"


def end_or_exchange(out: Path) -> None:
    rank, _ = rank_and_size()
    job = Rendezvous.of_job(60)
    if rank == 0:
        job.store.get("ready")
        os._exit(0)
    job.store.set("ready", "")
    job.exchange("word", str(rank))


def come_late(out: Path) -> None:
    rank, _ = rank_and_size()
    notices.NOTICE_SECONDS = 0.1
    if rank == 1:
        printed = out / "output-0.txt"
        wait_until(lambda: printed.exists() and "the ranks of the job" in printed.read_text())
    Rendezvous.of_job(60).exchange("word", str(rank))


def test_rank_prints_a_notice_while_it_waits_for_a_late_rank(tmp_path: Path):
    first, late = run_ranks(come_late, 2, tmp_path)
    assert (first.returncode, late.returncode) == (0, 0)
    assert "offbeat: rank 0 is waiting for the ranks of the job, 0 s" in first.output


def test_lost_store_raises_a_short_error_without_a_traceback(tmp_path: Path):
    keeper, other = run_ranks(end_or_exchange, 2, tmp_path)
    assert keeper.returncode == 0
    assert other.returncode == 1
    assert (
        "RunError: rendezvous failed while waiting for the word of all ranks: a rank exited"
        in other.output
    )
    assert "Traceback" not in other.output


def alone(out: Path) -> None:
    os.environ["WORLD_SIZE"] = "2"
    Rendezvous.of_job(0.2)


def test_rendezvous_times_out_if_a_rank_never_starts(tmp_path: Path):
    (only,) = run_ranks(alone, 1, tmp_path)
    assert only.returncode == 1
    assert "RunError: rendezvous failed while waiting for the ranks of the job" in only.output


RANKED = {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29400"}


@pytest.mark.parametrize(
    ("variables", "line"),
    [
        ({"RANK": "3"}, "has RANK=3, but WORLD_SIZE, MASTER_ADDR, MASTER_PORT is not set"),
        ({"WORLD_SIZE": "2"}, "has WORLD_SIZE=2, but RANK, MASTER_ADDR, MASTER_PORT is not"),
        ({"WORLD_SIZE": "two"}, "has WORLD_SIZE=two, but RANK, MASTER_ADDR, MASTER_PORT is"),
        (RANKED | {"WORLD_SIZE": "two"}, "WORLD_SIZE is 'two'; it must be an integer >= 1"),
        (RANKED | {"WORLD_SIZE": "1", "RANK": "3"}, "RANK is '3'; it must be an integer >="),
        (RANKED | {"MASTER_PORT": "70000"}, "MASTER_PORT is '70000'; it must be an integer"),
        (RANKED | {"MASTER_ADDR": "no.invalid"}, "MASTER_ADDR 'no.invalid' cannot be resolved"),
    ],
)
def test_error_names_the_invalid_launcher_variable(
    variables, line, monkeypatch: pytest.MonkeyPatch
):
    for name in RANKED:
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(socket, "getaddrinfo", _unknown)
    model = network()
    with pytest.raises(RunError) as raised:
        distribute(model, optimizer_of(model), method=METHODS["SGD"](), timeout=0.2)
    assert line in str(raised.value)
    assert "\n" not in str(raised.value)


def test_master_addr_lookup_is_retried_until_it_resolves(monkeypatch: pytest.MonkeyPatch):
    asked: list[str] = []

    def known_at_last(name: str, *_: object, **__: object):
        asked.append(name)
        if len(asked) < 3:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("10.0.0.1", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", known_at_last)
    assert torchrun.resolve_host("rank-0", timeout=60) == "10.0.0.1"
    assert asked == ["rank-0"] * 3


def test_process_can_train_alone_after_joining_a_job(monkeypatch: pytest.MonkeyPatch):
    for name in torchrun.VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(rendezvous, "_JOINED", [replace(rendezvous.join_job(1, Access()), size=2)])
    assert Rendezvous.of_job(1).size == 1


def test_listening_and_dialed_addresses_depend_on_the_machines_of_the_ranks(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setenv("MASTER_PORT", "29500")
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    here = machine()
    assert here == machine()
    unix = "unix:@name"
    job = torchrun.Rank(rank=0, size=1, store=HashStore())
    listen = partial(listening, job, unix=unix, access=Access())
    assert listen({0: here}) == [unix]
    assert listen({0: here, 1: here}) == [unix]
    assert listen({0: here, 1: "b/1"}) == ["tcp:127.0.0.1:0"]
    assert listen({0: here, 1: "b/1", 2: here}) == [unix, "tcp:127.0.0.1:0"]
    assert numbered({0: "b", 1: "a", 2: "b"}) == [0, 1, 0]
    monkeypatch.setenv("MASTER_ADDR", "::1")
    assert job.interface() == "[::1]"
    with pytest.raises(RunError, match="rank 1 listens on loopback, which rank 0 cannot reach"):
        reachable(0, {0: "a/1", 1: "b/1"}, {0: "tcp:10.0.0.1:1", 1: "tcp:[::1]:2"})
    far = reachable(0, {0: "a/1", 1: "b/1"}, {0: "tcp:10.0.0.1:1", 1: "tcp:10.0.0.2:2"})
    assert far[1] == "tcp:10.0.0.2:2"


def test_error_names_an_unreachable_master_addr(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("MASTER_PORT", "29500")
    monkeypatch.setenv("MASTER_ADDR", "nowhere.invalid")
    monkeypatch.setattr(socket, "getaddrinfo", _unknown)
    with pytest.raises(RunError, match=r"MASTER_ADDR nowhere\.invalid cannot be reached"):
        torchrun.Rank(rank=0, size=1, store=HashStore()).interface()


def test_rank_that_resolves_master_addr_to_loopback_uses_its_route_to_remote_ranks(
    monkeypatch: pytest.MonkeyPatch,
):
    """Ranks 0 and 1 are on the machine that MASTER_ADDR names."""
    store = HashStore()
    ways = {"master": "127.0.1.1", "127.0.1.1": "127.0.1.1", "10.0.0.2": "10.0.0.1"}
    monkeypatch.setenv("MASTER_ADDR", "master")
    monkeypatch.setattr(torchrun, "address_towards", lambda name: ways[name])
    for rank, address in enumerate(("127.0.1.1", "127.0.1.1", "10.0.0.2")):
        store.set(f"interface/{rank}", address)
    for rank in (0, 1):
        assert torchrun.Rank(rank=rank, size=3, store=store).interface() == "10.0.0.1"
        assert torchrun.Rank(rank=rank, size=2, store=store).interface() == "127.0.1.1"


def _unknown(*args, **kwargs):
    raise OSError("Name or service not known")
