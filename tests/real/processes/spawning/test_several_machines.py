"""Runs on several machines, each represented by an agent on the loopback interface."""

from __future__ import annotations

import multiprocessing
import os
import queue
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import numpy as np
import pytest
import torch

from offbeat.cli import main
from offbeat.cli.job_marker import job_marker
from offbeat.cli.machines import nodes_file
from offbeat.cli.machines.resuming import restart_directory
from offbeat.cluster import Constant, Fault
from offbeat.core.trace import Trace
from offbeat.engine.causes import Cause, Kind
from offbeat.engine.recording.journal import Journal, read_journal
from offbeat.experiments.config import Arguments, build, experiment_parser, parse
from offbeat.experiments.experiment import Experiment
from offbeat.experiments.serialization import to_config
from offbeat.methods import ADPSGD, METHODS, AllReduceSGD
from offbeat.real.transport.wire.addresses import listen
from offbeat.runs.files import versions
from offbeat.runs.run import Metrics, load_run
from offbeat.schedule import Cosine
from offbeat.simulator.simulation import Simulation
from offbeat.training.checkpoint import latest_checkpoint
from offbeat.util.errors import RunError
from tests.support.certificates import authority, member
from tests.support.commands import Command
from tests.support.directories import contents
from tests.support.hosts import Host, held, wait_until
from tests.support.leaks import folders_of
from tests.support.real_runs import (
    ARITHMETIC_VARIANTS,
    assert_replays,
    experiment,
)
from tests.support.runtime import (
    CHUNK_BYTES,
    COORDINATOR,
    Agent,
    AgentSettings,
    Assignment,
    ControlChannel,
    Coordinator,
    LeasedTokens,
    Member,
    RemoteMachines,
    RendezvousSettings,
    Spawner,
    agent,
    control,
    run_processes,
    torchrun,
)

pytestmark = pytest.mark.slow

SECRET = "0123456789abcdef0123456789abcdef"
SMALL = ["--budget.samples", "1600", "--workers", "2"]
TORCHRUN = Path(torch.distributed.__file__).with_name("run.py")


def started(*options: str, cwd: Path, secret: str | None = SECRET, **environment: str) -> Command:
    """Start `offbeat run` with these options in the background."""
    known = {k: v for k, v in os.environ.items() if k != "OFFBEAT_SECRET"}
    if secret is not None:
        known["OFFBEAT_SECRET"] = secret
    return Command("run", *options, cwd=cwd, env=known | environment)


def most_in(seconds: float, trace: Trace) -> int:
    """Return the most gradients that one worker started in any window of `seconds`."""
    found = 0
    for rank in set(trace.gradients["node"].tolist()):
        starts = np.sort(trace.gradients["start_ns"][trace.gradients["node"] == rank])
        after = np.searchsorted(starts, starts + round(1e9 * seconds), side="right")
        found = max(found, int((after - np.arange(len(starts))).max()))
    return found


@pytest.mark.parametrize(
    "name",
    [n for n, m in METHODS.items() if not m.shares_parameters and n not in ARITHMETIC_VARIANTS],
)
def test_every_method_runs_over_machines_and_replays(name: str, tmp_path: Path):
    workers = 4
    # At this learning rate, even gradients that a busy machine makes very stale do no harm.
    planned = experiment(METHODS[name](), workers, lr=0.02, schedule=Cosine(total=3200))
    reached: queue.SimpleQueue[str] = queue.SimpleQueue()

    def run_agent() -> str:
        # An agent counts as another machine, so its traffic uses TCP even on this one.
        joining = AgentSettings(
            coordinator=reached.get(timeout=60), slots=3, secret=SECRET.encode()
        )
        return Agent(planned, joining).run().stop

    rendezvous = RendezvousSettings(
        listen="tcp:127.0.0.1:0", slots=2, secret=SECRET.encode(), on_listening=reached.put
    )
    with ThreadPoolExecutor(1) as pool:
        agent = pool.submit(run_agent)
        run = run_processes(planned, tmp_path, rendezvous=rendezvous)
        assert agent.result(timeout=60) == "samples"
    assert run.error is None
    # If workers wait for each other at the end of the budget, the tokens that a waiting worker has
    # prefetched may stay unused.
    waits = name in ("BackupSyncSGD", "RoundRobinSGD", "StaleSynchronousSGD")
    waits |= issubclass(METHODS[name], METHODS["FedAvg"])
    granted = workers * (1 + most_in(LeasedTokens.PREFETCH_SECONDS, run.trace)) if waits else 0
    assert 1600 - 16 * granted <= run.metrics[-1].samples <= 1600
    assert run.metrics[-1].loss < run.metrics[0].loss
    assert sorted(assert_replays(run, tmp_path).staleness) == sorted(run.staleness)
    if METHODS[name].synchronous:
        alone = Experiment(**{**planned.__dict__, "evaluator": "serial"})
        assert torch.equal(run.vector, Simulation(alone).run().vector)


def test_socket_names_of_new_processes_cannot_be_guessed_from_their_parent(monkeypatch):
    """The socket names of the coordinator and the agents are visible in /proc/net/unix."""
    reached: queue.SimpleQueue[str] = queue.SimpleQueue()
    planned = experiment(AllReduceSGD())
    enter, start = ControlChannel.__enter__, Spawner.start
    seen, taken = list[str](), ExitStack()

    def entered(line: ControlChannel) -> ControlChannel:
        seen.append(enter(line).addresses[0])
        return line

    def too_late(spawner: Spawner, assignments: Iterable[Assignment]) -> None:
        while seen:
            beginning = seen.pop().rpartition("/")[0]
            for host in range(2):
                taken.enter_context(listen(f"{beginning}/{host}", None)[0])
        start(spawner, assignments)

    monkeypatch.setattr(ControlChannel, "__enter__", entered)
    monkeypatch.setattr(Spawner, "start", too_late)

    def run_agent() -> None:
        joining = AgentSettings(
            coordinator=reached.get(timeout=60), slots=1, secret=SECRET.encode()
        )
        Agent(planned, joining).run()

    rendezvous = RendezvousSettings(
        listen="tcp:127.0.0.1:0", slots=1, secret=SECRET.encode(), on_listening=reached.put
    )
    with taken, ThreadPoolExecutor(1) as pool:
        agent = pool.submit(run_agent)
        assert run_processes(planned, rendezvous=rendezvous).error is None
        agent.result(timeout=60)


def test_workers_keep_getting_budget_tokens_while_the_coordinator_evaluates(tmp_path: Path):
    reached: queue.SimpleQueue[str] = queue.SimpleQueue()
    planned = experiment(ADPSGD(), samples=100 * 16, evaluate_every=50 * 16, inject=True)
    cluster = replace(planned.cluster, compute=Constant(seconds=0.01))
    planned = replace(planned, cluster=cluster)

    def evaluate_slowly(row: Metrics) -> None:
        """Block the coordinator until the workers have been granted the whole budget."""
        if row.samples < 1600:
            wait_until(lambda: coordinator.members.tokens.spent)

    def run_agent() -> None:
        joining = AgentSettings(
            coordinator=reached.get(timeout=60), slots=1, secret=SECRET.encode()
        )
        Agent(planned, joining).run()

    rendezvous = RendezvousSettings(
        listen="tcp:127.0.0.1:0", slots=1, secret=SECRET.encode(), on_listening=reached.put
    )
    with ThreadPoolExecutor(1) as pool:
        agent = pool.submit(run_agent)
        coordinator = Coordinator(planned, None, evaluate_slowly, rendezvous=rendezvous)
        run = coordinator.run()
        agent.result(timeout=60)
    assert (run.error, run.metrics[-1].samples) == (None, 1600)


def test_two_machines_complete_a_run_that_replays(port: int, tmp_path: Path):
    options = ["--method", "AsyncSGD", *SMALL, "--join", f"127.0.0.1:{port}", "--slots", "2"]
    jobs = [started(*options, "--out", name, cwd=tmp_path) for name in ("a", "b")]
    results = [job.finish() for job in jobs]
    assert [code for code, _, _ in results] == [0, 0], results
    coordinator = next(n for n in ("a", "b") if (tmp_path / n / "run.json").exists())
    took_part = next(errors for _, _, errors in results if "ran process" in errors)
    lines = took_part.splitlines()
    assert lines[0] == f"offbeat: joined the run at tcp:127.0.0.1:{port} with process 2"
    assert lines[1] == f"offbeat: ran process 2 of the run at tcp:127.0.0.1:{port}"
    assert not (tmp_path / ("b" if coordinator == "a" else "a")).exists()
    _, output, errors = Command("replay", coordinator, cwd=tmp_path).finish()
    assert "bitwise identical" in output, errors


@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
def test_only_machines_with_certificates_from_the_same_authority_can_join(
    port: int, tmp_path: Path
):
    ours, theirs = authority(tmp_path / "ours", "ca"), authority(tmp_path / "theirs", "ca")
    for ca in (ours, theirs):
        member(ca, "a")
    join = ["--method", "AllReduceSGD", *SMALL, "--join", f"127.0.0.1:{port}"]
    coordinator = started(*join, "--tls", "ours/a", "--out", "a", cwd=tmp_path)
    coordinator.come_to("a")
    code, _, errors = started(*join, "--tls", "theirs/a", "--patience", "3", cwd=tmp_path).finish()
    assert code == 1
    assert errors.startswith("offbeat: cannot join the run at tcp:127.0.0.1:")
    assert errors.count("\n") == 1
    code, _, errors = started(*join, OFFBEAT_TLS="ours/a", cwd=tmp_path).finish()
    assert code == 0, errors
    assert coordinator.finish()[0] == 0


def test_interrupt_under_torchrun_stops_all_ranks_and_saves_a_checkpoint(tmp_path: Path):
    command = ["--standalone", "--nproc-per-node", "2", "-m", "offbeat", "run", "--workers", "2"]
    command += ["--method", "AllReduceSGD", "--budget.seconds", "100", "--checkpoint", "0.2"]
    job = Command(*command, "--out", "run", script=TORCHRUN, cwd=tmp_path)
    job.come_to("run/checkpoints/[0-9]*")
    os.kill(job.pid, signal.SIGINT)
    _, output, errors = job.finish()
    assert "interrupted" in output, errors
    run = load_run(tmp_path / "run")
    assert (run.stop, run.error) == ("interrupted", None)
    last, _ = latest_checkpoint(tmp_path / "run")
    assert last.samples == run.metrics[-1].samples


def test_torchrun_resumes_from_a_checkpoint_after_the_rank_of_one_agent_is_killed(
    port: int, tmp_path: Path
):
    agent = ["--nnodes", "2", "--max-restarts", "1"]
    agent += ["--nproc-per-node", "1", "--rdzv-backend", "c10d"]
    agent += ["--rdzv-endpoint", f"127.0.0.1:{port}", "-m", "offbeat", "run", "--method", "ADPSGD"]
    agent += ["--workers", "2", "--budget.samples", "6400", "--checkpoint", "0.2", "--out", "run"]
    # One worker alone needs eight seconds, mostly asleep.
    agent += ["--inject", "--cluster.compute", "Constant(seconds=0.02)"]
    agents = [Command(*agent, script=TORCHRUN, cwd=tmp_path) for _ in "01"]
    agents[0].come_to("run/checkpoints/[0-9]*")
    assert all(agent.code is None for agent in agents)
    # The method continues without that worker, until its torchrun agent restarts all ranks.
    for child in Path(f"/proc/{agents[1].pid}/task").glob("*/children"):
        for pid in child.read_text().split():
            os.kill(int(pid), signal.SIGKILL)
    ended = [agent.finish() for agent in agents]
    assert [code for code, _, _ in ended] == [0, 0], ended
    assert any("resumed from run/checkpoints/" in output for _, output, _ in ended)


def as_ranks(*options: str, cwd: Path, port: int) -> list[tuple[int, str, str]]:
    """Start two ranks of `offbeat run` as torchrun does. Return each (code, stdout, stderr)."""
    job = os.environ | {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    ranks = [Command("run", *options, cwd=cwd, env=job | {"RANK": rank}) for rank in "01"]
    return [rank.finish() for rank in ranks]


def test_two_ranks_started_by_a_launcher_complete_a_run(port: int, tmp_path: Path, monkeypatch):
    monkeypatch.setenv("OFFBEAT_SECRET", SECRET)
    monkeypatch.setenv("OFFBEAT_TLS", str(member(authority(tmp_path, "ca"), "a").cert.parent))
    options = ["--method", "AllReduceSGD", *SMALL, "--out", "run"]
    (code, output, errors), (code_of_other, _, told) = as_ranks(*options, cwd=tmp_path, port=port)
    assert (code, code_of_other) == (0, 0), errors + told
    assert "run as processes: 2 workers" in output
    assert "ran process 1" in told
    assert (tmp_path / "run" / "run.json").exists()


def torchrun_s(port: int) -> dict[str, str]:
    """Return the environment that torchrun sets for a job with one rank."""
    address = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    return {"RANK": "0", "WORLD_SIZE": "1", "TORCHELASTIC_RUN_ID": "none", **address}


def test_restarted_ranks_reuse_only_the_directory_of_their_own_failed_job(
    port: int, tmp_path: Path
):
    options = ["--method", "SGD", *SMALL, "--workers", "1", "--out", "run"]
    failing = [*options, "--cluster.faults", "[{kind: crash, rank: 0, at: 0}]"]
    for _ in range(2):
        code, _, errors = started(*failing, cwd=tmp_path, **torchrun_s(port)).finish()
        assert (code, "was killed by SIGKILL" in errors) == (1, True), errors
    mark = tmp_path / "run" / "torchrun-job"
    mark.write_text("none 1")  # As if another script had written it.
    code, _, errors = started(*options, cwd=tmp_path, **torchrun_s(port)).finish()
    assert (code, errors) == (2, "offbeat: --out run is not empty; choose another directory\n")
    counted = torchrun_s(port) | {"TORCHELASTIC_RESTART_COUNT": "1"}
    assert started(*failing, cwd=tmp_path, **counted).finish()[0] == 1
    code, _, errors = started(*options, cwd=tmp_path, **torchrun_s(port)).finish()
    assert code == 0, errors
    before = contents(tmp_path)
    code, _, errors = started(*options, cwd=tmp_path, **torchrun_s(port)).finish()
    assert (code, errors) == (2, "offbeat: --out run is not empty; choose another directory\n")
    assert contents(tmp_path) == before


def test_early_startup_failure_keeps_the_restart_directory_of_a_failed_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    for name, value in torchrun_s(1).items():
        monkeypatch.setenv(name, value)
    with job_marker(tmp_path, torchrun.job_identity()):
        pass
    assert restart_directory(str(tmp_path)) is None, "nothing is there, nor is the mark"
    (tmp_path / "run.json").touch()
    for _ in range(2):
        with job_marker(tmp_path, torchrun.job_identity()):
            pass
        assert restart_directory(str(tmp_path)) == str(tmp_path)
    with job_marker(tmp_path, torchrun.job_identity()) as on_success:
        on_success(SimpleNamespace(stop="interrupted"))  # pyright: ignore[reportArgumentType]
    assert restart_directory(str(tmp_path)) is None


def test_departed_worker_rejoins_when_ranks_resume(port: int, tmp_path: Path):
    # As if a rank was lost, and the others wrote a checkpoint before torchrun ended them.
    crash = Fault(kind="crash", rank=1, at=0.02)
    planned = experiment(ADPSGD(), samples=8000, faults=(crash,))
    run_processes(planned, tmp_path / "run", checkpoint_every=0.05)
    checkpoint, _ = latest_checkpoint(tmp_path / "run")
    assert checkpoint.nodes == (0,)
    further = ["--resume", "run", "--budget.samples", "16000", "--checkpoint", "30"]
    (code, output, errors), _ = as_ranks(*further, cwd=tmp_path, port=port)
    assert code == 0, errors
    assert "note       node 1 (worker) rejoined on resume" in output
    run = load_run(tmp_path / "run")
    assert (run.trace.gradients["node"] == 1).any()
    assert_replays(run, tmp_path / "run")


def test_resuming_a_finished_run_tells_every_machine_that_it_ended(port: int, tmp_path: Path):
    run_processes(experiment(ADPSGD()), tmp_path / "run", checkpoint_every=60.0).save(
        tmp_path / "run"
    )
    before = contents(tmp_path)
    line = (
        "offbeat: the run in run already ended after 1,600 samples; increase --budget.samples, "
        "--budget.epochs or --budget.seconds to continue\n"
    )
    join = ["--join", f"127.0.0.1:{port}"]
    first = started("--resume", "run", *join, cwd=tmp_path)
    other = started("--resume", "run", *join, "--take-part", cwd=tmp_path)
    for ended in (
        [first.finish(), other.finish()],
        as_ranks("--resume", "run", cwd=tmp_path, port=port),
    ):
        assert [(code, output) for code, output, _ in ended] == [(0, "")] * 2
        assert ended[0][2] == line
        assert ended[1][2].endswith(line)
    assert contents(tmp_path) == before


def test_rank_count_must_match_the_process_count(port: int, tmp_path: Path):
    options = ["--method", "AsyncSGD", *SMALL, "--out", "run"]
    ended = as_ranks(*options, cwd=tmp_path, port=port)
    text = (
        "offbeat: 2 workers and 1 servers of AsyncSGD need 3 processes, but there are 2 ranks: "
        "start 3 ranks, or change --workers"
    )
    for code, _, errors in ended:
        assert code != 0
        assert text in errors
    assert not (tmp_path / "run").exists()


def test_a_rendezvous_timeout_says_why_a_machine_was_rejected():
    planned = experiment(AllReduceSGD())
    unassigned = [Member(host=1, ranks=[1])]
    remote = RemoteMachines(planned, unassigned, None, lambda agent, message: None, replaces=False)
    other = to_config(replace(planned, seed=5))
    remote.handle_message(1, control.Offer(slots=1, experiment=other, versions=versions()))
    rendezvous = RendezvousSettings(listen="tcp:127.0.0.1:0", slots=1, secret=b"secret", timeout=9)
    assert remote.is_waiting(rendezvous, since=time.monotonic())
    text = "no machine joined to run node 1 within 9 s; a machine was rejected: the experiments dif"
    with pytest.raises(RunError, match=text):
        remote.is_waiting(rendezvous, since=time.monotonic() - 10)


def test_late_joins_are_rejected_under_a_launcher(port: int, tmp_path: Path):
    late = "[{kind: join, rank: 1, at: 0.5}]"
    options = ["--method", "ADPSGD", *SMALL, "--cluster.faults", late, "--out", "run"]
    ended = as_ranks(*options, cwd=tmp_path, port=port)
    text = (
        "offbeat: cluster.faults makes worker 1 join late, but the launcher starts all ranks "
        "together: remove its first join, or run without the launcher\n"
    )
    for code, _, errors in ended:
        assert code != 0
        assert text in errors
        assert "are already assigned" not in errors
    assert not (tmp_path / "run").exists()


def test_machines_with_another_experiment_or_secret_are_rejected(port: int, tmp_path: Path):
    join = ["--method", "AllReduceSGD", *SMALL, "--join", f"127.0.0.1:{port}", "--patience", "90"]
    coordinator = started(*join, "--out", "a", cwd=tmp_path)
    coordinator.come_to("a")
    other = started(*join, "--optimizer.lr", "0.5", cwd=tmp_path)
    code, _, errors = other.finish()
    assert code == 1
    assert errors == (
        "offbeat: rejected by the coordinator: the experiments differ: optimizer.lr is 0.1 at the "
        "coordinator and 0.5 here; use the same options on every machine\n"
    )
    stranger = started(*join, cwd=tmp_path, secret="another secret, long enough")
    code, _, errors = stranger.finish()
    assert code == 1
    assert errors.startswith("offbeat: cannot join the run at tcp:127.0.0.1:")
    assert "handshake refused (do both ends use the same secret?)" in errors
    assert errors.count("\n") == 1
    # The run is unaffected, and accepts a machine that matches.
    code, _, errors = started(*join, cwd=tmp_path).finish()
    assert code == 0, errors
    assert coordinator.finish()[0] == 0


def test_losing_a_required_machine_ends_the_run_with_a_clear_error(port: int, tmp_path: Path):
    options = ["--method", "AllReduceSGD", "--workers", "2", "--budget.seconds", "60"]
    options += ["--join", f"127.0.0.1:{port}"]
    coordinator = started(*options, "--checkpoint", "0.2", "--out", "a", cwd=tmp_path)
    coordinator.come_to("a")
    other = started(*options, cwd=tmp_path)
    coordinator.come_to("a/checkpoints/[0-9]*")
    os.kill(other.pid, signal.SIGTERM)
    assert other.finish()[0] == 128 + signal.SIGTERM
    assert not folders_of(other.pid)
    code, _, errors = coordinator.finish()
    assert code == 1
    last = errors.splitlines()[-1]
    assert last.startswith("offbeat: node 1 was on a machine that disconnected and cannot be")
    assert "Traceback" not in errors


def test_rendezvous_timeout_names_the_node_without_a_machine(port: int, tmp_path: Path):
    options = ["--method", "AllReduceSGD", *SMALL, "--join", f"127.0.0.1:{port}"]
    code, _, errors = started(*options, "--patience", "0.5", "--out", "a", cwd=tmp_path).finish()
    assert code == 1
    assert (
        "offbeat: no machine joined to run node 1 within 0.5 s: start the same command on more "
        in errors
    )


def test_journals_of_any_length_arrive_whole(tmp_path: Path):
    sent, kept = tmp_path / "sent", tmp_path / "kept"
    sent.mkdir()
    kept.mkdir()
    (sent / "node-0.journal").touch()  # As if its process was killed at once.
    for rank, count in enumerate([0, 1, CHUNK_BYTES // 32, CHUNK_BYTES // 16, CHUNK_BYTES // 4], 1):
        journal = Journal(sent / f"node-{rank}.journal")  # Never closed, as if killed.
        for index in range(count):
            journal.append(0, Cause(Kind.GRADIENT), index)
        (kept / f"node-{rank}.journal").write_bytes(bytes(CHUNK_BYTES))  # Left by an earlier run.
    state = os.urandom(2 * CHUNK_BYTES + 5)
    (sent / "node-5.safetensors").write_bytes(state)
    remote = RemoteMachines(
        experiment(ADPSGD()), [], kept, lambda agent, message: None, replaces=False
    )
    line = SimpleNamespace(flush=lambda: None, close=lambda: None)
    sender = SimpleNamespace(
        scratch=sent, channel=line, _send=lambda message: remote.handle_message(1, message)
    )
    Agent._send_journals(cast("Agent", sender))
    assert len(remote.received) == 7
    assert (kept / "node-5.safetensors").read_bytes() == state
    for path in sorted(sent.glob("node-[1-5].journal")):
        arrived = kept / path.name
        assert read_journal(arrived) == read_journal(path)
        # The journal's unused, preallocated space is not sent.
        assert arrived.stat().st_size < 100 + 32 * len(read_journal(path))


def test_full_disk_drops_the_affected_journals_without_raising(tmp_path: Path, capsys):
    for name in ("node-1.safetensors", "node-2.journal"):
        (tmp_path / name).symlink_to("/dev/full")
    remote = RemoteMachines(
        experiment(ADPSGD()), [], tmp_path, lambda agent, message: None, replaces=False
    )
    for name in ("node-1.safetensors", "node-1.journal", "node-2.journal", "node-3.journal"):
        for start, last in ((0, False), (CHUNK_BYTES, True)):
            message = control.Journal(name=name, start=start, content=bytes(CHUNK_BYTES), last=last)
            remote.handle_message(1, message)
    # A node's journal is useless without its starting state.
    assert remote.received == {"node-3.journal"}
    assert capsys.readouterr().err.splitlines() == [
        f"offbeat: cannot write {tmp_path}/{name}: No space left on device"
        for name in ("node-1.safetensors", "node-2.journal")
    ]


def test_interrupted_agent_does_not_wait_for_a_silent_coordinator(monkeypatch):
    coordinator = Host(COORDINATOR, "tcp:127.0.0.1:0", SECRET.encode())
    gates: list[threading.Event] = []

    def interrupted(it: Agent) -> control.RunEnded:
        it._connect()
        (it.scratch / "node-1.journal").write_bytes(b"what was recorded")
        gates.append(held(coordinator))
        raise KeyboardInterrupt

    monkeypatch.setattr(Agent, "_join", interrupted)
    monkeypatch.setattr(agent, "LEAVING_TIMEOUT", 0.2)
    joining = AgentSettings(
        coordinator=coordinator.transport.address, slots=1, secret=SECRET.encode()
    )
    began = time.monotonic()
    try:
        with pytest.raises(KeyboardInterrupt):
            Agent(experiment(ADPSGD()), joining).run()
        assert time.monotonic() - began < agent.LIVENESS_TIMEOUT
    finally:
        for gate in gates:
            gate.set()
        coordinator.transport.abort()


def test_agent_reports_channel_errors_and_exits_when_the_connection_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    said: queue.SimpleQueue[str] = queue.SimpleQueue()
    monkeypatch.setattr(agent, "say", said.put)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    coordinator = Host(COORDINATOR, "tcp:127.0.0.1:0", SECRET.encode())
    where = coordinator.transport.address
    it = Agent(
        experiment(ADPSGD()), AgentSettings(coordinator=where, slots=1, secret=SECRET.encode())
    )

    def fail() -> None:
        raise KeyError("a bug")

    try:
        with ThreadPoolExecutor(1) as pool:
            ended = pool.submit(it.run)
            coordinator.wait(lambda: bool(coordinator.events))
            coordinator.transport.send(coordinator.joined[0], b"no word")
            assert said.get(timeout=60).startswith(
                f"invalid control message from process {COORDINATOR}"
            )
            it.channel._open_transport._mesh.peers[COORDINATOR].receive = fail
            coordinator.transport.send(coordinator.joined[0], b"no word")
            assert said.get(timeout=60) == "KeyError: 'a bug'"
            with pytest.raises(
                RunError, match=f"lost the connection to the coordinator at {where}"
            ):
                ended.result(timeout=60)
    finally:
        coordinator.transport.abort()
    assert it.scratch.parent == tmp_path, "where TMPDIR says"


def test_remote_start_command_works_in_every_login_shell(tmp_path: Path, monkeypatch):
    here = tmp_path / "it's here!"
    here.mkdir()
    monkeypatch.chdir(here)
    show = "import os, sys; print(os.getcwd(), os.environ['OFFBEAT_LIFELINE'], *sys.argv[1:])"
    line = nodes_file._shell_line([sys.executable, "-c", show, "{a: b}", "c!d", "$e"])
    # csh, which may not be installed, supports neither `NAME=value command` nor `!` in quotes.
    assert "&& exec env OFFBEAT_LIFELINE=0 " in line
    assert line.count("!") == line.count("'\\!'") == 2
    for shell in filter(shutil.which, ("sh", "bash", "zsh", "csh", "tcsh")):
        told = subprocess.run([shell, "-c", line], capture_output=True, text=True, check=True)
        assert told.stdout == f"{here} 0 {{a: b}} c!d $e\n", shell


@pytest.mark.parametrize(
    ("names", "found"),
    [
        (["localhost", "198.51.100.7"], "192.0.2.1"),
        (["198.51.100.7", "nowhere.invalid"], "192.0.2.1"),
        (["localhost", "localhost"], "127.0.0.1"),
    ],
)
def test_machines_are_told_an_address_that_all_can_reach(names, found, monkeypatch):
    known = {"localhost": "127.0.0.1", "198.51.100.7": "192.0.2.1"}
    monkeypatch.setattr(nodes_file, "_address_towards", known.__getitem__)
    assert nodes_file._address_for(names) == found


def test_settings_round_trip_through_the_remote_command_line():
    """This includes faults, whose end time is infinite."""
    parser = experiment_parser("offbeat")
    options = [
        "--method",
        "ADPSGD",
        "--cluster.faults",
        "[{kind: crash, rank: 1, at: 1}]",
    ]
    options += [
        "--cluster.bandwidth",
        ".inf",
        "--cluster.slow",
        "{0: 4.0}",
        "--optimizer.lr",
        "1e-5",
    ]
    config = to_config(build(parser, parse(parser, options)))
    sent = nodes_file._remote_options(Arguments([config], paths=[None]))
    assert to_config(build(parser, parse(parser, sent))) == config


def test_a_host_file_starts_a_run_and_resumes_it_on_machines_without_its_files(tmp_path: Path):
    (tmp_path / "machines").write_text("localhost slots=1  # the first\n\nlocalhost slots=2\n")
    shell = tmp_path / "shell"
    shell.write_text('#!/bin/sh\ncase "$2" in *checkpoints*) exit 9;; esac\nexec sh -c "$2"\n')
    shell.chmod(0o755)
    options = ["--nodes", "machines", "--rsh", str(shell)]
    first = ["--method", "AsyncSGD", *SMALL, "--checkpoint", "0.2", "--out", "run"]
    code, output, errors = started(*options, *first, cwd=tmp_path, secret=None).finish()
    assert code == 0, errors
    assert "3 " not in errors
    assert errors.count("ran process") == 2
    assert "2 workers + 1 server" in output
    (tmp_path / "machines").write_text("localhost slots=3\n")
    further = ["--resume", "run", "--budget.samples", "3200"]
    code, output, errors = started(*options, *further, cwd=tmp_path, secret=None).finish()
    assert code == 0, errors
    assert "3,200 samples" in output
    assert "resumed from run/checkpoints/1600" in output


PATIENT_COMMAND = """
import pathlib, sys
from offbeat.cli import main
from offbeat.cli.machines import nodes_file
from tests.support.runtime import RemoteMachines

def marking(*arguments, is_waiting=RemoteMachines.is_waiting):
    pathlib.Path("waiting").touch()
    return is_waiting(*arguments)

if __name__ == "__main__":
    nodes_file.EXIT_TIMEOUT = 120.0
    RemoteMachines.is_waiting = marking
    sys.exit(main())
"""
"""`offbeat`, but it marks when it waits for machines, and gives slow shells time to exit."""


def test_interrupt_during_rendezvous_stops_the_waiting_machines(tmp_path: Path):
    """They are stopped concurrently: the first shell exits only after the others have."""
    (tmp_path / "machines").write_text("localhost\n127.0.0.1\n127.0.0.2\n")
    (script := tmp_path / "patient.py").write_text(PATIENT_COMMAND)
    shell = tmp_path / "shell"
    options = ["--method", "AsyncSGD", *SMALL, "--nodes", "machines", "--rsh", str(shell)]
    with socket.socket() as closed:  # The agents are sent here, where no coordinator answers.
        closed.bind(("127.0.0.1", 0))
        join = f"--join 127.0.0.1:{closed.getsockname()[1]}"
        shell.write_text(
            "#!/bin/sh\nif [ $1 = localhost ]\n"
            "then until [ -e ended-127.0.0.1 ] && [ -e ended-127.0.0.2 ]; do sleep 0.1; done\n"
            f'else sh -c "$(echo "$2" | sed \'s/--join [^ ]*/{join}/\')"\n'
            "fi\ntouch ended-$1\n"
        )
        shell.chmod(0o755)
        job = Command("run", *options, "--out", "run", cwd=tmp_path, script=script)
        job.come_to("waiting")
        job.send(signal.SIGINT)
        code, _, errors = job.finish()
    assert code == 130, errors
    assert errors.count("ended during startup") == 2
    assert (tmp_path / "ended-localhost").exists(), "it was killed"


@pytest.mark.parametrize(
    ("rsh", "line"),
    [
        (
            "ssh 'unclosed",
            '--rsh is "ssh \'unclosed", which is not valid shell syntax: No closing quotation',
        ),
        ("", "--rsh is empty; specify a command such as ssh"),
    ],
)
def test_invalid_rsh_option_is_reported(rsh, line, tmp_path: Path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("machines").write_text("localhost slots=3\n")
    assert main(["run", "--method", "AsyncSGD", *SMALL, "--nodes", "machines", "--rsh", rsh]) == 2
    assert capsys.readouterr().err == f"offbeat: {line}\n"


@pytest.mark.parametrize(("rsh", "code"), [("false", 1), ("sh -c 'sleep 0.5; exit 255'", 255)])
def test_remote_shell_that_exits_is_reported_with_its_exit_code(
    rsh, code, tmp_path: Path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    Path("machines").write_text("localhost slots=2\nlocalhost\n")
    assert main(["run", "--method", "AsyncSGD", *SMALL, "--nodes", "machines", "--rsh", rsh]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    told = f"{rsh.split()[0]} (--rsh) exited on localhost with exit code {code}"
    assert line.startswith("offbeat: no machine joined to run node ")
    assert told in line


def test_machine_started_with_take_part_never_becomes_the_coordinator(
    tmp_path: Path, monkeypatch, capsys
):
    """A machine that `--nodes` starts may arrive after the run, and find the address free."""
    monkeypatch.chdir(tmp_path)
    Path("machines").write_text("localhost slots=3\n")
    Path("shell").write_text('#!/bin/sh\nread secret\necho "$2" > started\n')
    Path("shell").chmod(0o755)
    options = ["run", "--method", "AsyncSGD", *SMALL, "--patience", "0.5"]
    assert main([*options, "--nodes", "machines", "--rsh", "./shell", "--out", "out"]) == 1
    Path("secret").write_text(SECRET)
    Path("secret").chmod(0o600)
    started = shlex.split(Path("started").read_text())
    started = started[started.index("run") : started.index("--secret")]
    capsys.readouterr()
    assert main([*started, "--secret", "secret"]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("offbeat: cannot join the run at tcp:127.0.0.1:")
    assert line.endswith(": [Errno 111] Connection refused")
    assert {path.name for path in tmp_path.iterdir()} == {"machines", "secret", "shell", "started"}


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (["--join", "here"], "--join is 'here'; it must be HOST:PORT, such as 10.0.0.1:29400"),
        (["--join", "127.0.0.1:0"], "--join is '127.0.0.1:0'; it must be HOST:PORT"),
        (
            ["--join", "127.0.0.1:29400"],
            "a multi-machine run requires a shared secret: pass --secret",
        ),
        (["--slots", "2"], "--slots requires --join HOST:PORT; omit it for a single-machine run"),
        (["--nodes", "nowhere"], "--nodes nowhere does not exist"),
        (["--join", "127.0.0.1:1", "--secret", "nowhere"], "--secret nowhere does not exist"),
        (
            ["--join", "a..b:29400"],
            "--join a..b:29400: cannot resolve host a..b: invalid host name",
        ),
        (["--patience", "-1"], "--patience is -1; it must be a positive number of seconds"),
        (["--take-part"], "--take-part requires --join HOST:PORT, the coordinator's address"),
        (["--tls", "here"], "--tls requires --join HOST:PORT; omit it for a single-machine run"),
    ],
)
def test_invalid_multi_machine_options_print_one_error(
    options: list[str],
    text: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("OFFBEAT_SECRET", raising=False)
    assert main(["run", "--method", "SGD", *options]) == 2
    errors = capsys.readouterr().err
    assert errors.startswith(f"offbeat: {text}")
    assert errors.count("\n") == 1
    assert not list(tmp_path.iterdir())


def test_invalid_secret_on_stdin_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    secret = tmp_path / "secret"
    secret.write_bytes(b"\xff\xfe0123456789abcdef\n")
    no_text = "the secret in the first line of stdin is not valid UTF-8"
    with secret.open(encoding="utf-8") as strict, secret.open(errors="surrogateescape") as lenient:
        for given, line in (
            # Python sets stdin to None if it was closed at startup.
            (None, "the secret in the first line of stdin has 0 characters"),
            (strict, no_text),
            (lenient, no_text),
        ):
            monkeypatch.setattr(sys, "stdin", given)
            options = ["--method", "SGD", "--join", "127.0.0.1:29400", "--secret", "-"]
            assert main(["run", *options]) == 2
            errors = capsys.readouterr().err
            assert errors.startswith(f"offbeat: {line}")
            assert errors.count("\n") == 1


def test_non_utf8_secret_in_the_environment_is_reported(monkeypatch, capsys):
    monkeypatch.setitem(os.environb, b"OFFBEAT_SECRET", b"0123456789abcdef\xff")
    assert main(["run", "--method", "SGD", "--join", "127.0.0.1:29400"]) == 2
    errors = capsys.readouterr().err
    assert errors == "offbeat: the secret in OFFBEAT_SECRET is not valid UTF-8\n"


def test_children_of_the_remote_shell_do_not_outlive_the_run(tmp_path: Path, monkeypatch):
    """Otherwise a wrapper script's children would keep the command's output open."""
    monkeypatch.chdir(tmp_path)
    Path("machines").write_text("localhost slots=3\n")
    Path("shell").write_text("#!/bin/sh\nsleep 600 &\necho $! > started\nwait\n")
    Path("shell").chmod(0o755)
    monkeypatch.setattr(nodes_file, "EXIT_TIMEOUT", 0.2)
    start_shell = nodes_file._start_shell

    def start_and_wait(*arguments: str) -> subprocess.Popen[bytes]:
        shell = start_shell(*arguments)
        wait_until(lambda: Path("started").exists() and Path("started").read_text())
        return shell

    monkeypatch.setattr(nodes_file, "_start_shell", start_and_wait)
    options = ["--nodes", "machines", "--rsh", "./shell", "--patience", "0.1"]
    assert main(["run", "--method", "AsyncSGD", *SMALL, *options, "--out", "out"]) == 1
    state = Path("/proc", Path("started").read_text().strip(), "stat")
    with suppress(FileNotFoundError, ProcessLookupError):
        wait_until(lambda: " Z " in state.read_text())  # It was killed a moment ago.


@pytest.mark.parametrize("how", ["join", "coordinate", "first rank", "second rank"])
def test_missing_device_is_reported_on_every_machine(
    how: str,
    port: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
):
    monkeypatch.chdir(tmp_path)
    options = ["--method", "AllReduceSGD", *SMALL, "--device", "cuda:77", "--out", "run"]
    if how in ("join", "coordinate"):
        monkeypatch.setenv("OFFBEAT_SECRET", "a secret that is long enough")
        host = "127.0.0.1" if how == "coordinate" else "127.0.0.2"
        options += ["--join", f"{host}:{port}", "--patience", "5"]
    else:
        rank = {"first rank": 0, "second rank": 1}[how]
        ranks = {"RANK": rank, "WORLD_SIZE": 2, "LOCAL_RANK": rank, "LOCAL_WORLD_SIZE": 2}
        for name, value in (ranks | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}).items():
            monkeypatch.setenv(name, str(value))
    assert main(["run", *options]) == 2
    errors = capsys.readouterr().err
    assert errors.startswith("offbeat: device 'cuda:77' cannot be used: ")
    assert errors.count("\n") == 1
    assert not list(tmp_path.iterdir())
    assert not multiprocessing.active_children()
