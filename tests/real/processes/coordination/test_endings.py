"""Failures, departures and interrupts at the end of a real run must not hang it or lose results."""

from __future__ import annotations

import functools
import os
import signal
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from offbeat.cluster import Cluster, Fault
from offbeat.core.method import Method
from offbeat.experiments.experiment import Budget
from offbeat.methods import ADPSGD, AllReduceSGD, AsyncSGD, LocalSGD, SyncSGD
from offbeat.runs.run import Metrics
from offbeat.training.replay import replay_run
from tests.support.hosts import wait_until
from tests.support.real_runs import (
    assert_replays,
    experiment,
    no_timeout_expires,
    nothing_left_behind,
    time_out_stopped_processes,
)
from tests.support.runtime import (
    Checkpointer,
    Coordinator,
    Members,
    Recovery,
    control,
    lifecycle,
    run_processes,
)

pytestmark = pytest.mark.slow

__all__ = ["nothing_left_behind"]


@pytest.mark.parametrize("method", [AsyncSGD(), SyncSGD()])
def test_run_succeeds_if_all_workers_are_killed_after_the_last_gradient(
    method: Method, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    is_quiescent, killed = Members.is_quiescent, list[int]()

    def looking(self: Members) -> bool:
        parked = all(
            member.status and member.status.parked
            for member in self.live()
            if 2 not in member.ranks
        )
        if parked and not killed:
            for rank in (0, 1):
                killed.append(rank)
                self.kill(self.of_rank(rank))
        return is_quiescent(self) and len(self.live()) == 1

    monkeypatch.setattr(Members, "is_quiescent", looking)
    run = run_processes(experiment(method), tmp_path)
    assert (run.error, run.stop) == (None, "samples")
    assert killed
    assert run.metrics[-1].samples == 1600
    assert_replays(run, tmp_path)


def lose_at_the_end(monkeypatch: pytest.MonkeyPatch, rank: int, *, written: bool) -> list[int]:
    """Kill a node once: after the final checkpoint if `written` is set, and otherwise before it.

    Returns:
        A list to which the rank is appended when it is killed.
    """
    save_final, killed = Checkpointer.save_final, list[int]()

    def keeping(self: Checkpointer, timeout: float) -> None:
        if written:
            save_final(self, timeout)
        if not killed:
            killed.append(rank)
            self._members.kill(self._members.of_rank(rank))
        if not written:
            save_final(self, timeout)

    monkeypatch.setattr(Checkpointer, "save_final", keeping)
    return killed


@functools.cache
def fault_free(method: Method) -> torch.Tensor:
    return run_processes(experiment(method)).vector


@pytest.mark.parametrize(
    ("method", "written"),
    [(LocalSGD(), False), (LocalSGD(), True), (SyncSGD(), False)],
    ids=["worker before", "worker after", "server before"],
)
def test_killing_a_required_process_around_the_final_checkpoint_keeps_the_result(
    method: Method, written: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    planned = experiment(method)
    whole = fault_free(method)
    rank = 2 if method.server_count else 1
    lose_at_the_end(monkeypatch, rank, written=written)
    run = run_processes(planned, tmp_path, checkpoint_every=0.05)
    assert (run.error, run.stop) == (None, "samples")
    assert any(f"node {rank}" in note and "was killed by SIGKILL" in note for note in run.notes)
    assert any("rolled back" in note for note in run.notes) != written
    assert torch.equal(run.vector, whole)
    assert run.metrics[-1].samples == 1600
    assert_replays(run, tmp_path)


def test_run_recovers_if_the_server_is_killed_at_the_time_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    killed = lose_at_the_end(monkeypatch, 2, written=False)
    planned = replace(experiment(AsyncSGD()), budget=Budget(seconds=0.5))
    run = run_processes(planned, tmp_path, checkpoint_every=0.05)
    assert (run.error, run.stop) == (None, "seconds")
    assert killed
    assert run.metrics[-1].loss < run.metrics[0].loss
    assert_replays(run, tmp_path)


def test_worker_lost_after_the_final_checkpoint_is_included_in_the_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    collect_results = lifecycle.collect_results

    def having(members: Members, timeout: float) -> None:
        others = [member for member in members.live() if 1 not in member.ranks]

        def have_noticed() -> bool:
            return all(not member.status or 1 in member.status.departed for member in others)

        wait_until(lambda: have_noticed() or members.poll(0.02))
        collect_results(members, timeout)

    monkeypatch.setattr(lifecycle, "collect_results", having)
    lose_at_the_end(monkeypatch, 1, written=True)
    planned = replace(experiment(ADPSGD(), 3), budget=Budget(seconds=0.5))
    run = run_processes(planned, tmp_path, checkpoint_every=0.05)
    assert (run.error, run.stop) == (None, "seconds")
    assert any("after the final checkpoint was saved" in note for note in run.notes)
    assert_replays(run, tmp_path)


def test_worker_that_leaves_while_the_run_stops_is_noted_as_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    handle = Coordinator._handle_message

    def stopped_first(self: Coordinator, member, message) -> None:
        if isinstance(message, control.Done) and self.state.stop is None:
            self._stop("seconds")
        handle(self, member, message)

    monkeypatch.setattr(Coordinator, "_handle_message", stopped_first)
    leave = Fault(kind="leave", rank=1, at=0.3)
    planned = replace(experiment(ADPSGD(), 4, faults=(leave,)), budget=Budget(seconds=60.0))
    run = run_processes(planned, tmp_path)
    assert (run.error, run.stop) == (None, "seconds")
    assert run.seconds < 60
    assert any("node 1 (worker) left at" in note for note in run.notes)
    assert_replays(run, tmp_path)


def test_target_accuracy_is_reached_again_after_a_rollback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    lose_at_the_end(monkeypatch, 1, written=False)
    planned = experiment(AllReduceSGD(), budget=Budget(accuracy=0.8, seconds=60.0))
    run = run_processes(replace(planned, evaluate_every=320), tmp_path, checkpoint_every=20.0)
    assert (run.error, run.stop) == (None, "accuracy")
    assert any("all nodes rolled back to 0.00 s" in note for note in run.notes)
    assert run.metrics[-1].accuracy >= 0.8
    assert_replays(run, tmp_path)


def test_interrupt_during_result_collection_loses_no_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    collect_results = lifecycle.collect_results

    def having(members: Members, timeout: float) -> None:
        signal.raise_signal(signal.SIGINT)
        collect_results(members, timeout)

    monkeypatch.setattr(lifecycle, "collect_results", having)
    run = run_processes(experiment(LocalSGD()), tmp_path)
    assert (run.error, run.stop, run.notes) == (None, "samples", [])
    assert run.metrics[-1].samples == 1600
    assert_replays(run, tmp_path)


def test_interrupt_before_a_rollback_keeps_the_progress_of_survivors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    add, added = Recovery._restart, list[int]()

    def adding(self: Recovery, member) -> None:
        add(self, member)
        if not added:
            added.append(member.host)
            signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr(Recovery, "_restart", adding)
    crash = Fault(kind="crash", rank=1, at=0.6)
    planned = experiment(LocalSGD(), faults=(crash,), budget=Budget(seconds=60.0))
    run = run_processes(planned, tmp_path, checkpoint_every=0.25)
    assert (run.error, run.stop) == (None, "interrupted")
    assert added
    assert not any("rolled back" in note for note in run.notes)
    of_survivor = (run.trace.gradients["node"] == 0).sum()
    assert 16 * of_survivor <= run.metrics[-1].samples <= 2 * 16 * of_survivor + 128
    assert_replays(run, tmp_path)


def test_run_fails_if_time_runs_out_after_a_rollback_to_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    lose_at_the_end(monkeypatch, 2, written=False)
    planned = experiment(AsyncSGD(), budget=Budget(seconds=0.5))
    run = run_processes(planned, tmp_path, checkpoint_every=60.0)
    assert run.stop == "error"
    assert run.error is not None
    assert run.error.startswith(
        "the time budget ran out after a rollback discarded all progress; node 2 "
    )


def test_leave_scheduled_after_the_time_limit_has_no_effect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    is_quiescent = Members.is_quiescent
    monkeypatch.setattr(
        Members, "is_quiescent", lambda r: coordinator.state.seconds > 0.9 and is_quiescent(r)
    )
    faults = tuple(Fault(kind="leave", rank=rank, at=0.55) for rank in (0, 1))
    planned = experiment(ADPSGD(), faults=faults, budget=Budget(seconds=0.5))
    coordinator = Coordinator(planned, tmp_path)
    run = coordinator.run()
    assert (run.error, run.stop, run.notes) == (None, "seconds", [])
    assert_replays(run, tmp_path)


@pytest.mark.parametrize("method", [ADPSGD(), AsyncSGD()])
def test_results_survive_killing_all_processes_after_the_final_checkpoint(
    method: Method, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    stop_run = Coordinator._stop

    def stopping(self: Coordinator, why: str) -> None:
        stop_run(self, why)
        for member in self.members.live():
            self.members.kill(member)

    monkeypatch.setattr(Coordinator, "_stop", stopping)
    planned = experiment(method, budget=Budget(seconds=0.5))
    run = run_processes(planned, tmp_path, checkpoint_every=60.0)
    assert (run.error, run.stop) == (None, "seconds")
    assert all("after the final checkpoint was saved" in note for note in run.notes)
    assert run.metrics[-1].samples > 0
    assert_replays(run, tmp_path)


def test_a_run_that_is_interrupted_twice_can_be_replayed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    def having(members: Members, timeout: float) -> None:
        signal.raise_signal(signal.SIGINT)

    def look(row: Metrics) -> None:
        if row.samples > 0 and not interrupted:
            interrupted.append(row.samples)
            signal.raise_signal(signal.SIGINT)

    interrupted = list[int]()
    monkeypatch.setattr(lifecycle, "collect_results", having)
    planned = replace(experiment(AsyncSGD(), budget=Budget(seconds=60.0)), evaluate_every=800)
    run = run_processes(planned, tmp_path, look)
    assert (run.error, run.stop) == (None, "interrupted")
    assert interrupted
    assert replay_run(run.experiment, tmp_path / "journals").metrics[-1].samples > 0


def test_replay_uses_only_the_workers_that_returned_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    def having(members: Members, timeout: float) -> None:
        stop(coordinator.members, 1)
        monkeypatch.setattr(lifecycle, "EXIT_TIMEOUT", 1.0)  # Earlier waits must not time out.
        members.broadcast(control.Finish())
        wait_until(lambda: members.poll(0.02) or members.all[0].snapshots is not None)
        for _ in range(2):
            signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr(lifecycle, "collect_results", having)
    coordinator = Coordinator(experiment(ADPSGD()), tmp_path)
    run = coordinator.run()
    assert (run.error, run.stop) == (None, "interrupted")
    assert_replays(run, tmp_path)


@pytest.mark.parametrize("written", [False, True], ids=["lost", "final checkpoint"])
def test_process_that_returns_no_results_is_named_in_a_note(
    written: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    planned, collect_results = experiment(LocalSGD()), lifecycle.collect_results
    whole = fault_free(LocalSGD())

    def having(members: Members, timeout: float) -> None:
        stop(coordinator.members, 1)
        monkeypatch.setattr(lifecycle, "EXIT_TIMEOUT", 1.0)  # Earlier waits must not time out.
        collect_results(members, timeout)

    monkeypatch.setattr(lifecycle, "collect_results", having)
    time_out_stopped_processes(monkeypatch, 1.0)
    coordinator = Coordinator(planned, tmp_path, checkpoint_every=60.0 if written else None)
    run = coordinator.run()
    assert (run.error, run.stop) == (None, "samples")
    assert any("node 1" in note and "returned no results" in note for note in run.notes)
    assert torch.equal(run.vector, whole) == written
    assert_replays(run, tmp_path)


def test_shutdown_does_not_wait_for_a_joining_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    add = Members.start

    def adding(self: Members, member) -> None:
        add(self, member)
        stop(self, member.host)

    monkeypatch.setattr(Members, "start", adding)
    join = Fault(kind="join", rank=1, at=0.2)
    planned = experiment(ADPSGD(), 3, faults=(join,), budget=Budget(seconds=0.5))
    with no_timeout_expires():
        run = run_processes(planned, tmp_path)
    assert (run.error, run.stop, run.notes) == (None, "seconds", [])


def stop(members: Members, host: int) -> None:
    """Freeze a process with SIGSTOP."""
    process = members.spawner._processes[host].child.process
    assert process.pid is not None
    os.kill(process.pid, signal.SIGSTOP)


def test_a_stragglers_unfinished_gradient_is_dropped(tmp_path: Path):
    cluster = Cluster(workers=2, slow={0: 300})
    run = run_processes(
        replace(experiment(AsyncSGD(), samples=48, inject=True), cluster=cluster), tmp_path
    )
    assert run.trace.gradients["node"].tolist() == [1, 1, 1]
    assert (run.stop, run.metrics[-1].steps, run.shortfall) == ("samples", 3, None)
    assert_replays(run, tmp_path)
