"""Real runs: methods train and replay bitwise identically, and faults are handled as documented."""

from __future__ import annotations

import copy
import functools
import multiprocessing
import os
import re
import signal
import sys
import threading
import time
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch

import offbeat
from offbeat.cluster import Cluster, Constant, Fault, Outage
from offbeat.core.messages import message
from offbeat.core.method import Method
from offbeat.core.node import Node
from offbeat.engine.causes import Cause, Kind
from offbeat.engine.recording.journal import Journal, JournalError
from offbeat.experiments.experiment import Budget, Experiment
from offbeat.methods import (
    ADPSGD,
    METHODS,
    SGD,
    AllReduceSGD,
    AsyncSGD,
    LocalSGD,
    StochasticGradientPush,
)
from offbeat.problems import Digits, Split, Supervised
from offbeat.runs.run import Metrics, Run
from offbeat.schedule import Cosine
from offbeat.simulator.simulation import Simulation
from offbeat.system import forks
from offbeat.tensors.checks import require_same_layout
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.training.replay import replay_run
from offbeat.util.errors import RunError
from tests.support.commands import Command
from tests.support.leaks import folders_of
from tests.support.real_runs import (
    ARITHMETIC_VARIANTS,
    assert_replays,
    experiment,
    inject_faults_at_the_start,
    no_timeout_expires,
    parents,
    time_out_stopped_processes,
)
from tests.support.real_runs import nothing_left_behind as nothing_left_behind
from tests.support.runtime import (
    Members,
    Spawner,
    coordinator,
    lifecycle,
    membership,
    run_processes,
)

KILL_SIGNAL = "SIGTERM" if sys.platform == "win32" else "SIGKILL"


# test_several_machines.py runs all other methods. On one machine, the whole budget is used even by
# methods whose workers wait for each other at its end.
@pytest.mark.linux  # Elsewhere, each process spends seconds on imports.
@pytest.mark.parametrize(
    "name",
    [*ARITHMETIC_VARIANTS, "BackupSyncSGD", "RoundRobinSGD", "StaleSynchronousSGD", "FedAvg"],
)
def test_each_method_uses_its_sample_budget_in_a_real_run_and_replays(name: str, tmp_path: Path):
    # At this learning rate, even gradients that a busy machine makes very stale do no harm.
    planned = experiment(METHODS[name](), lr=0.02, schedule=Cosine(total=3200))
    run = run_processes(planned, tmp_path)
    assert run.error is None
    assert run.stop == "samples"
    assert run.metrics[-1].samples == 1600
    assert run.metrics[-1].loss < run.metrics[0].loss
    replayed = assert_replays(run, tmp_path)
    assert sorted(replayed.staleness) == sorted(run.staleness)


@pytest.mark.parametrize(
    "method", [AsyncSGD(servers=2), AsyncSGD(servers=2, colocated=True)], ids=["apart", "colocated"]
)
def test_sharded_servers_run_and_replay(method: AsyncSGD, tmp_path: Path):
    run = run_processes(experiment(method), tmp_path)
    assert run.error is None
    assert len(run.staleness) == 2 * 100
    assert_replays(run, tmp_path)


def test_a_synchronous_run_equals_the_simulated_one():
    planned = experiment(AllReduceSGD(), evaluator="serial")
    assert torch.equal(run_processes(planned).vector, Simulation(planned).run().vector)


@pytest.mark.slow
@pytest.mark.parametrize("method", [AsyncSGD(), StochasticGradientPush()])
def test_the_others_finish_when_a_worker_is_killed(method: Method, tmp_path: Path):
    crash = Fault(kind="crash", rank=1, at=0.05)
    run = run_processes(experiment(method, 3, samples=8000, faults=(crash,)), tmp_path)
    assert run.error is None
    assert any("node 1 (worker) was killed by SIGKILL" in note for note in run.notes)
    assert run.metrics[-1].loss < 0.7
    assert_replays(run, tmp_path)


def test_a_killed_server_ends_the_run_with_an_error_that_names_it(tmp_path: Path):
    crash = Fault(kind="crash", rank=2, at=0.05)
    with no_timeout_expires():
        run = run_processes(experiment(AsyncSGD(), samples=160_000, faults=(crash,)), tmp_path)
    assert run.error is not None
    assert "server 2 is gone" in run.error
    assert run.stop == "error"
    assert_speaks_of_one_model(run)
    with pytest.raises(JournalError, match="ended without a model"):
        replay_run(run.experiment, tmp_path / "journals")


def assert_speaks_of_one_model(run: Run) -> None:
    """Assert that the returned model has the loss of the last evaluation."""
    assert ExperimentSetup(run.experiment).evaluate(run.vector)["loss"] == run.metrics[-1].loss


def test_a_killed_worker_ends_a_synchronous_run_with_an_error_that_names_it(tmp_path: Path):
    crash = Fault(kind="crash", rank=1, at=0.05)
    planned = experiment(AllReduceSGD(), 3, samples=160_000, faults=(crash,))
    run = run_processes(planned, tmp_path)
    assert run.error is not None
    assert f"node 1 (worker) was killed by {KILL_SIGNAL}" in run.error
    assert "AllReduceSGD does not tolerate node failure" in run.error
    assert run.metrics[-1].samples > 0, "the others still have what was learnt"
    assert_speaks_of_one_model(run)
    replayed = assert_replays(run, tmp_path)
    assert replayed.error is not None
    assert "worker 1 is gone" in replayed.error


def test_the_error_waits_for_an_exit_status_that_arrives_late(monkeypatch):
    ended, exits = Spawner.ended, {}

    def ended_a_second_ago(spawner):
        now = time.monotonic()
        exits.update({host: (now + 1, reason) for host, reason in ended(spawner).items()})
        return {host: exits.pop(host)[1] for host in [*exits] if exits[host][0] < now}

    monkeypatch.setattr(Spawner, "ended", ended_a_second_ago)
    monkeypatch.setattr(membership, "EXIT_STATUS_TIMEOUT", 60.0)
    crash = Fault(kind="crash", rank=1, at=0.05)
    run = run_processes(experiment(AllReduceSGD(), 2, samples=160_000, faults=(crash,)))
    assert f"node 1 (worker) was killed by {KILL_SIGNAL}" in run.error


@pytest.mark.slow
def test_the_others_continue_when_a_worker_leaves(tmp_path: Path):
    leave = Fault(kind="leave", rank=1, at=0.05)
    run = run_processes(experiment(AsyncSGD(), 3, samples=8000, faults=(leave,)), tmp_path)
    assert run.error is None
    assert any("node 1 (worker) left" in note for note in run.notes)
    assert run.metrics[-1].samples == 8000, "what it computed counts"
    assert_replays(run, tmp_path)


def test_a_slowed_worker_computes_less(monkeypatch: pytest.MonkeyPatch):
    inject_faults_at_the_start(monkeypatch)
    slow = Fault(kind="slow", rank=1, at=0.0, factor=20.0)
    run = run_processes(experiment(AsyncSGD(), samples=8000, faults=(slow,)))
    computed = [int((run.trace.gradients["node"] == rank).sum()) for rank in (0, 1)]
    assert (run.error, run.notes) == (None, [])
    assert computed[0] > 1.5 * computed[1]


@message
class Never:
    number: int


@dataclass(frozen=True, kw_only=True)
class Stuck(Method):
    """Every worker awaits a message that is never sent."""

    synchronous = False

    async def step(self, node: Node) -> None:
        await node.gradient()
        await node.recv(Never, source=1 - node.rank)


def test_outages_are_rejected_in_real_runs():
    outage = Outage(isolated=(0,), at=0.0, until=1.0)
    with pytest.raises(ValueError, match=r"cluster.outages is only supported in the simulator"):
        offbeat.run(SGD(), cluster=Cluster(workers=2, outages=(outage,)))


def test_unpicklable_experiment_raises_a_clear_error():
    lock = threading.Lock()
    split = Split(torch.ones(40, 2), torch.ones(40, 1))
    problem = Supervised(
        model_factory=lambda: torch.nn.Linear(2, 1, bias=lock.locked()),
        train=split,
        test=split,
        loss_function=torch.nn.functional.mse_loss,
        batch_size=4,
    )
    with pytest.raises(ValueError, match=r"cannot be sent to worker processes \(.*lock.*: create"):
        offbeat.run(SGD(), problem, cluster=Cluster(workers=2))


@pytest.mark.linux
@pytest.mark.slow
def test_problem_with_many_tensors_runs_without_leaking_descriptors():
    split = Split(torch.randn(400, 2), torch.randn(400, 2))
    layers = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in range(150)))
    problem = Supervised(
        model_factory=functools.partial(copy.deepcopy, layers),
        train=split,
        test=split,
        loss_function=torch.nn.functional.mse_loss,
        batch_size=4,
    )
    held = []
    for _ in range(2):
        run = offbeat.run(SGD(), problem, cluster=Cluster(workers=2), budget=Budget(samples=40))
        assert run.error is None
        held.append(len(list(Path("/proc/self/fd").iterdir())))
    assert held[0] == held[1]
    assert not split.inputs.is_shared(), "the caller's own tensors are as they were"


def test_a_deadlock_is_reported_with_roles_types_and_heartbeats():
    run = run_processes(experiment(Stuck()))
    assert run.error is not None
    for rank in (0, 1):
        text = (
            f"node {rank} (worker) is waiting for recv(Never, source={1 - rank}), last heartbeat "
        )
        assert text in run.error


@dataclass(frozen=True, kw_only=True)
class Failing(Method):
    """Raises at its third round."""

    synchronous = False

    async def step(self, node: Node) -> None:
        await node.gradient()
        if node.round == 2:
            raise KeyError("third round")


def test_exception_in_a_role_ends_the_run_with_a_short_located_error():
    run = run_processes(experiment(Failing()))
    assert run.error is not None
    assert "Failing on node" in run.error
    assert "KeyError: 'third round' (test_processes.py:" in run.error
    assert "\n" not in run.error


def test_diverging_run_reports_the_worker_and_keeps_its_metrics():
    planned = experiment(SGD(), 1, samples=16_000)
    hot = functools.partial(torch.optim.SGD, lr=1e30)
    run = run_processes(Experiment(**{**planned.__dict__, "optimizer": hot}))
    assert run.error is not None
    assert run.error.startswith("diverged: worker 0 had loss nan at gradient")
    assert run.metrics


def test_a_budget_in_seconds_ends_the_run():
    run = run_processes(experiment(ADPSGD(), budget=Budget(seconds=0.5)))
    assert run.error is None
    assert run.stop == "seconds"
    assert 0.3 < run.seconds < 30


def test_asynchronous_methods_compute_exactly_the_budget():
    run = run_processes(experiment(AsyncSGD(), 3, samples=1616))
    assert len(run.trace.gradients) == 101
    assert len(run.staleness) == 101


def started(folder: Path, begun: str, seconds: float) -> Command:
    """Start a long `offbeat run`, and return `seconds` after a path matches the glob `begun`."""
    options = ["--method", "ADPSGD", "--budget.samples", "10000000", "--out", "run"]
    job = Command("run", *options, cwd=folder)
    job.come_to(begun)
    time.sleep(seconds)
    return job


# Before the processes exist, during their startup, and during training.
MOMENTS = [("run", 0.0), ("run", 0.1), ("run/journals/*.journal", 0.5)]


@pytest.mark.linux
@pytest.mark.parametrize(("begun", "seconds"), MOMENTS)
def test_ctrl_c_ends_a_run_at_once_and_quietly(begun: str, seconds: float, tmp_path: Path):
    job = started(tmp_path, begun, seconds)
    job.send(signal.SIGINT)
    code, _, errors = job.finish(60)
    assert code == 130
    assert "Traceback" not in errors
    assert not folders_of(job.pid)


@pytest.mark.linux
@pytest.mark.parametrize(("begun", "seconds"), MOMENTS)
def test_nothing_outlives_a_launcher_that_is_killed(begun: str, seconds: float, tmp_path: Path):
    job = started(tmp_path, begun, seconds)
    os.kill(job.pid, signal.SIGKILL)
    job.finish(60)  # Waits for every process that holds its output open.
    assert not folders_of(job.pid)


def test_replay_rejects_journals_of_another_method(tmp_path: Path):
    run_processes(experiment(AsyncSGD()), tmp_path)
    with pytest.raises(JournalError, match="node 0"):
        replay_run(experiment(AllReduceSGD()), tmp_path / "journals")


@pytest.mark.parametrize(
    ("rank", "task", "cause", "line"),
    [
        (0, 7, Cause(Kind.GRADIENT), "there is no task 7, but the journal has gradient"),
        (0, 0, Cause(Kind.POLL), r"worker awaits gradient\(\), but the journal has poll"),
        (1, 0, Cause(Kind.GRADIENT), r"server awaits recv\(Push\), but the journal has gradient"),
    ],
)
def test_replay_names_a_journal_entry_that_matches_no_await(
    rank, task, cause, line, tmp_path: Path
):
    for node in range(2):
        journal = Journal(tmp_path / f"node-{node}.journal")
        if node == rank:
            journal.append(task, cause, 0)
        journal.close()
    with pytest.raises(JournalError, match=f"journal of node {rank} at entry 0: {line}"):
        replay_run(experiment(AsyncSGD(), 1), tmp_path)


def test_replay_names_a_missing_or_damaged_journal(tmp_path: Path):
    run_processes(experiment(AsyncSGD(), samples=320), tmp_path)
    path = tmp_path / "journals" / "node-1.journal"
    whole = path.read_bytes()
    path.write_bytes(whole[:-7])
    with pytest.raises(JournalError, match=r"node-1\.journal is truncated"):
        replay_run(experiment(AsyncSGD(), samples=320), tmp_path / "journals")
    path.write_bytes(b"not this")
    with pytest.raises(JournalError, match=r"node-1\.journal is not a journal"):
        replay_run(experiment(AsyncSGD(), samples=320), tmp_path / "journals")
    path.unlink()
    with pytest.raises(JournalError, match=r"node-1\.journal is missing"):
        replay_run(experiment(AsyncSGD(), samples=320), tmp_path / "journals")


def test_models_that_differ_are_named_with_parameter_and_both_shapes():
    ours = ExperimentSetup(experiment(SGD(), 1)).layout
    theirs = ExperimentSetup(
        Experiment(**{**experiment(SGD(), 1).__dict__, "problem": Digits(hidden=8)})
    )
    with pytest.raises(RunError) as error:
        require_same_layout(ours, theirs.layout, "node 0", "node 3")
    assert str(error.value) == (
        "the models differ: parameter 0.weight has shape (32, 64) on node 0 and (8, 64) on node 3"
    )


def workers_of_this() -> list[int]:
    """Return the PIDs of the current run's processes, which are children of our fork server."""
    family = parents()
    return [pid for pid, parent in family.items() if family.get(parent) == os.getpid()]


def unhurried(seconds: float, method: Method | None = None) -> Experiment:
    """Return an experiment whose workers sleep most of the time."""
    planned = experiment(method or ADPSGD(), budget=Budget(seconds=seconds), inject=True)
    cluster = replace(planned.cluster, compute=Constant(seconds=0.02))
    return replace(planned, cluster=cluster)


def assert_stopped_worker_is_named() -> None:
    """Stop one worker and kill the fork server as the run begins."""
    stopped: list[int] = []

    def strike(_: Metrics) -> None:
        if not stopped:
            stopped.append(workers_of_this()[-1])
            os.kill(parents()[stopped[0]], signal.SIGKILL)
            os.kill(stopped[0], signal.SIGSTOP)

    with pytest.MonkeyPatch.context() as patch:
        time_out_stopped_processes(patch, 1.5)
        run = run_processes(unhurried(60, LocalSGD()), progress=strike)
    assert run.error is not None
    assert re.match(r"node [01] sent no heartbeat for \d+ s; other nodes: node", run.error)
    state = Path(f"/proc/{stopped[0]}/stat")
    assert not state.exists() or state.read_text().rpartition(")")[2].split()[0] == "Z"


@pytest.mark.linux
@pytest.mark.slow
def test_silent_worker_is_killed_if_the_run_can_continue_without_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    stopped: list[int] = []

    def strike(_: Metrics) -> None:
        if not stopped:
            stopped.append(workers_of_this()[-1])
            os.kill(stopped[0], signal.SIGSTOP)

    time_out_stopped_processes(monkeypatch, 1.5)
    run = run_processes(unhurried(5), tmp_path, strike, checkpoint_every=60.0)
    assert (run.error, run.stop) == (None, "seconds")
    assert "sent no heartbeat for 2 s" in run.notes[0]
    assert "was killed by SIGKILL" in run.notes[1]
    assert not any("rolled back" in note for note in run.notes)
    assert run.metrics[-1].samples > 0
    assert_replays(run, tmp_path)


@pytest.mark.linux
@pytest.mark.slow
def test_two_workers_that_hang_in_succession_are_both_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    stopped: list[int] = []

    def strike(_: Metrics) -> None:
        if not stopped:
            stopped.extend(workers_of_this()[-2:])
            os.kill(stopped[0], signal.SIGSTOP)
            threading.Timer(0.5, os.kill, (stopped[1], signal.SIGSTOP)).start()

    time_out_stopped_processes(monkeypatch, 1.5)
    run = run_processes(unhurried(8, LocalSGD()), tmp_path, strike, checkpoint_every=60.0)
    assert (run.error, run.stop) == (None, "seconds")
    assert sum("sent no heartbeat" in note for note in run.notes) == 2
    assert sum("was killed by SIGKILL" in note for note in run.notes) == 2
    assert any("rolled back" in note for note in run.notes)
    assert run.metrics[-1].samples > 0
    assert_replays(run, tmp_path)


def kill_own_server() -> None:
    """Run the check in a process that has its own fork server."""
    forks._COUNTS_AT_IMPORT = forks.count_threads(), forks.count_open_files()
    forks.start_fork_server_early("cpu")
    assert_stopped_worker_is_named()


@pytest.mark.linux
@pytest.mark.slow
def test_a_silent_process_is_named_and_killed_even_without_its_fork_server():
    """`multiprocessing` then reports that the process has exited, and does not kill it."""
    process = forks.start_fork_server().Process(target=kill_own_server)
    process.start()
    process.join(240)
    assert process.exitcode == 0


def test_worker_that_sent_results_before_collection_counts_as_left(monkeypatch):
    """Its connection and its process have not ended yet."""
    begun = coordinator.Coordinator(experiment(ADPSGD()))
    first, second = begun.members.all
    first.snapshots = []
    begun.state.stop, begun.state.began = "seconds", 1

    def collect_results(members: Members, timeout: float) -> None:
        second.snapshots = []

    monkeypatch.setattr(Members, "is_quiescent", lambda members: True)
    monkeypatch.setattr(lifecycle, "collect_results", collect_results)
    with begun.members.open():
        assert begun._collect()
    assert (first.absence, second.absence) == ("left", None)


def test_collection_after_an_interrupt_does_not_wait_for_a_failed_process():
    begun = coordinator.Coordinator(experiment(ADPSGD()))
    first, second = begun.members.all
    first.error, second.snapshots = "node 0: something is wrong", []
    begun.state.stop = "interrupted"
    with no_timeout_expires(), begun.members.open():
        begun._collect()


def test_run_from_a_daemonic_process_reports_that_it_cannot_start_workers(monkeypatch):
    """Workers of a `Pool` or a `DataLoader` are daemonic."""
    monkeypatch.setitem(multiprocessing.current_process()._config, "daemon", True)
    error = run_processes(experiment(ADPSGD())).error
    assert error is not None
    assert error.startswith("a daemonic process cannot start workers")
