"""The coordinator's decisions, on records and a control channel without any process."""

from __future__ import annotations

import itertools
import time
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from offbeat.core.method import Method
from offbeat.engine.status import Status
from offbeat.methods import ADPSGD, AllReduceSGD, BackupSyncSGD, StochasticGradientPush
from offbeat.testing import small_experiment
from offbeat.util.errors import RunError
from tests.support.hosts import Clock
from tests.support.runtime import (
    HEARTBEAT_TIMEOUT,
    MAX_PAUSES,
    MAX_RESTARTS,
    Capture,
    Captured,
    Coordinator,
    Pause,
    PendingRestore,
    Proceed,
    Restore,
    agent,
    as_tensors,
    lifecycle,
    membership,
    spawning,
)

IDLE = Status(
    idle=True, parked=False, stuck=False, waiting=[], sent={}, received={}, rounds={},
    pausing=None, paused=set(), computed=0, steps=0, bytes_sent=0, departed=set(),
)  # fmt: skip


def mocked(method: Method, *arguments: Any, **settings: Any) -> Coordinator:
    """Return a coordinator of two workers that starts no process and sends nothing."""
    coordinator = Coordinator(small_experiment(method, workers=2), *arguments, **settings)
    members = coordinator.members
    members.channel, members.spawner, members.tokens = Mock(addresses=["unix:a"]), Mock(), Mock()
    members.channel.receiving.return_value = set()
    members.channel.receive.return_value = []
    members.spawner.ended.return_value = {}
    return coordinator


def sent(coordinator: Coordinator) -> list[Any]:
    """Return the messages sent to process 0."""
    calls = coordinator.members.channel.send.call_args_list
    return [call.args[1] for call in calls if call.args[0] == 0]


def report(coordinator: Coordinator, **fields: Any) -> None:
    for member in coordinator.members.live():
        member.status = replace(IDLE, **fields)


# Quiescence and heartbeats


@pytest.mark.parametrize("replaced", [False, True])
def test_the_run_is_not_quiescent_until_a_departure_is_detected(replaced: bool):
    coordinator = mocked(ADPSGD())
    members = coordinator.members
    members.all[1].absence = "was killed by SIGKILL"
    if replaced:
        members.replace(members.all[1]).is_joining = True
    report(coordinator, stuck=True)
    assert not members.is_quiescent()
    report(coordinator, stuck=True, departed={1})
    assert members.is_quiescent()


def blocked_on_a_leaver(method: Method, sign: str) -> Coordinator:
    """Return a run whose worker 0 waits for worker 1, which is leaving but has not exited."""
    coordinator = mocked(method)
    coordinator.state.began, coordinator.members.tokens.taken = time.monotonic_ns(), 0
    coordinator.state.evaluations = Mock(busy=False, **{"begin_if_due.return_value": None})
    coordinator.state.limit_reached = lambda: None
    report(coordinator, stuck=True)
    leaver = coordinator.members.all[1]
    leaver.status = replace(IDLE, parked=True)
    signs = {"awaits_join": True, "snapshots": [], "disconnected_at": float("inf")}
    setattr(leaver, sign, signs[sign])
    return coordinator


@pytest.mark.parametrize("method", [StochasticGradientPush(), ADPSGD()])
@pytest.mark.parametrize("sign", ["awaits_join", "snapshots", "disconnected_at"])
def test_waiting_for_a_leaving_worker_does_not_end_the_run(method: Method, sign: str):
    coordinator = blocked_on_a_leaver(method, sign)
    members = coordinator.members

    def exits():
        yield from ({}, {})
        members.all[1].disconnected_at = time.monotonic()
        yield {1: "exited"}
        report(coordinator, parked=True, departed={1})  # Worker 0 has used up the budget.
        yield {}

    members.spawner.ended.side_effect = exits()
    coordinator._train()
    assert coordinator.state.stop == "samples"
    assert members.spawner.ended.call_count == 4


@pytest.mark.parametrize("leaver_is", ["blocked", "gone", "hung"])
def test_a_leaving_worker_does_not_hide_a_deadlock(leaver_is: str):
    coordinator = blocked_on_a_leaver(StochasticGradientPush(), "awaits_join")
    leaver = coordinator.members.all[1]
    if leaver_is == "blocked":
        report(coordinator, stuck=True)
    elif leaver_is == "gone":
        leaver.absence = "left"
        report(coordinator, stuck=True, departed={1})
    else:
        leaver.snapshots = []
        leaver.last_heartbeat -= 2 * membership.DEPARTURE_TIMEOUT
    coordinator.members.spawner.ended.side_effect = [{}]  # A second poll fails.
    with pytest.raises(RunError, match="deadlock"):
        coordinator._train()


def test_heartbeat_timeout_exempts_a_process_with_results_or_a_partial_message():
    members = mocked(ADPSGD()).members
    first, second = members.all
    first.last_heartbeat = second.last_heartbeat = time.monotonic() - 50
    assert members.silent(30) == [first, second]
    members.channel.receiving.return_value = {0}
    assert members.silent(30) == [second]
    members.channel.receiving.return_value = set()  # The message has just been completed.
    assert members.silent(30) == [second]
    second.snapshots = []
    assert members.silent(30) == []


def test_a_pause_of_the_coordinator_does_not_count_as_silence(monkeypatch: pytest.MonkeyPatch):
    members, now = mocked(ADPSGD()).members, time.monotonic()
    monkeypatch.setattr(membership, "time", Mock(monotonic=lambda: now))
    members.poll(0.1)
    now += 100  # Its machine slept.
    members.poll(0.1)
    assert members.silent(30) == []
    for _ in range(80):
        now += 0.5
        members.poll(0.1)
    assert members.silent(30) == members.all


def test_results_are_awaited_while_they_are_being_received(monkeypatch: pytest.MonkeyPatch):
    members, clock = mocked(ADPSGD()).members, Clock(began := time.monotonic())
    for module in (lifecycle, membership):
        monkeypatch.setattr(module, "time", clock)
    slow, hung = members.all

    def receive(timeout: float) -> list[Any]:
        clock.now += 0.005
        if clock.now - began > 0.1:
            slow.snapshots = []
        return []

    members.channel.receive = receive
    members.channel.receiving = lambda: {0} if slow.snapshots is None else set()
    lifecycle.collect_results(members, timeout=0.02)
    assert slow.snapshots is not None
    assert hung.snapshots is None


def test_journal_timeout_outlasts_agent_shutdown_and_an_interrupt_ends_the_wait(tmp_path: Path):
    assert HEARTBEAT_TIMEOUT > agent.EXIT_TIMEOUT + spawning.KILL_TIMEOUT
    coordinator = mocked(ADPSGD(), tmp_path)
    state, members = coordinator.state, coordinator.members
    state.began, members.all[1].agent, members.remote.agents[7] = 1, 7, [members.all[1]]
    members.poll = Mock(side_effect=lambda _: members.poll.call_count == 3 and state.interrupt())
    lifecycle.release_agents(state, members, None, HEARTBEAT_TIMEOUT)
    assert members.poll.call_count == 3
    assert state.notes == [
        "the journals of node 1 were not received, so the run cannot be replayed"
    ]


# Pauses


def test_a_report_from_the_previous_pause_is_ignored():
    coordinator = mocked(AllReduceSGD())
    checkpointer = coordinator.checkpointer
    checkpointer.capture(lambda nodes: checkpointer.proceed())
    report(coordinator, pausing=1, rounds={0: 3, 1: 3})
    checkpointer.advance()
    for host in range(2):
        checkpointer.receive(host, Captured(request_id=1, nodes=as_tensors({host: b"state"})))
    checkpointer.advance()
    assert sent(coordinator) == [Pause(pause_id=1, at_round=0), Capture(request_id=1), Proceed()]
    checkpointer.capture(print)
    checkpointer.advance()
    assert sent(coordinator)[3:] == [Pause(pause_id=2, at_round=0)]
    report(coordinator, pausing=2, rounds={0: 5, 1: 5})
    checkpointer.advance()
    assert sent(coordinator)[4:] == [Capture(request_id=2)]


def test_a_pause_is_abandoned_if_a_worker_stays_blocked():
    coordinator, rounds = mocked(BackupSyncSGD()), itertools.count()
    coordinator.checkpointer.capture(print)
    while coordinator.checkpointer.busy:
        # Worker 1 runs another round at each request, and worker 0 remains blocked.
        pause_id = sent(coordinator)[-1].pause_id
        report(
            coordinator, pausing=pause_id, stuck=True, paused={1}, rounds={0: 3, 1: next(rounds)}
        )
        coordinator.checkpointer.advance()
    messages = sent(coordinator)
    assert messages[:2] == [Pause(pause_id=1, at_round=0), Pause(pause_id=2, at_round={0: 4, 1: 1})]
    assert (len(messages), messages[-1]) == (MAX_PAUSES + 1, Proceed())
    assert coordinator.state.notes == [
        "checkpoint skipped: a worker is blocked in the middle of a round"
    ]


# Restores


@pytest.mark.parametrize(("pause_id", "restored"), [(None, False), (7, True)])
def test_restore_is_sent_only_if_the_processes_report_the_expected_pause(pause_id, restored: bool):
    coordinator = mocked(ADPSGD())
    report(coordinator, pausing=7, paused={0, 1})
    coordinator.state.restore = PendingRestore(
        states={}, checkpoint=None, is_rollback=False, pause_id=pause_id, timeout=60.0
    )
    coordinator.recovery.advance()
    assert [type(message) for message in sent(coordinator)] == [Restore] * restored


def restarting(directory: Path) -> Coordinator:
    """Return a coordinator that has just started a replacement for worker 1."""
    coordinator = mocked(AllReduceSGD(), directory, checkpoint_every=60.0)
    coordinator.state.began = time.monotonic_ns()
    coordinator.recovery.remove(coordinator.members.all[1], "was killed by SIGKILL")
    return coordinator


def test_a_resumed_run_waits_for_the_crash_that_explains_a_failure():
    resume = MagicMock(path="saved", seconds=1.0, tickets=0, nodes={0: b"", 1: b""})
    resume.experiment = {"budget": {"samples": 64}}
    coordinator = mocked(ADPSGD(), resume=resume)
    state, members = coordinator.state, coordinator.members
    state.note("checkpoint skipped")
    members.all[0].is_starting, members.all[0].error = False, "node 0 failed"
    members.poll = lambda _: state.note("node 1 was killed")
    with pytest.raises(RunError, match=r"^node 0 failed; checkpoint skipped; node 1 was killed$"):
        coordinator._require_no_failure()
    assert state.notes[0].startswith("resumed from saved")


def test_restarts_between_two_checkpoints_are_limited(tmp_path: Path):
    coordinator = restarting(tmp_path)
    for _ in range(MAX_RESTARTS - 1):
        coordinator.members.all[1].exit_reason = "exited with code 1"
        coordinator.recovery.advance()
    assert coordinator.members.all[1].incarnation == MAX_RESTARTS
    coordinator.members.all[1].exit_reason = "exited with code 1"
    with pytest.raises(
        RunError, match="node 1 exited with code 1: reached the limit of 3 restarts"
    ):
        coordinator.recovery.advance()


@pytest.mark.parametrize(
    ("addresses", "text"),
    [
        ((), "node 1 could not be restarted: timed out after"),
        (("unix:b",), "the remaining processes did not resume within"),
    ],
)
def test_restoring_the_processes_after_a_restart_times_out(
    addresses: tuple[str, ...], text: str, tmp_path: Path
):
    coordinator = restarting(tmp_path)
    coordinator.members.all[1].addresses = addresses
    coordinator.recovery.advance()
    coordinator.state.restore.deadline = 0.0
    with pytest.raises(RunError, match=text):
        coordinator.recovery.advance()
