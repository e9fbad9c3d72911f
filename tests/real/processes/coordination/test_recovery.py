"""Recovery of real runs: checkpoints, restarts of lost processes and late joins."""

from __future__ import annotations

import functools
import os
import signal
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from offbeat.cli import main
from offbeat.cluster import Constant, Fault
from offbeat.core.method import Method
from offbeat.experiments.experiment import Budget, Experiment
from offbeat.methods import (
    ADPSGD,
    METHODS,
    AllReduceSGD,
    AsyncSGD,
    BackupSyncSGD,
    LocalSGD,
    StochasticGradientPush,
    SyncSGD,
)
from offbeat.runs.run import Metrics, Run
from offbeat.training.checkpoint import (
    Checkpoint,
    CheckpointError,
    latest_checkpoint,
    save_checkpoint,
)
from tests.support.commands import Command
from tests.support.hosts import wait_until
from tests.support.real_runs import (
    assert_replays,
    experiment,
    no_timeout_expires,
    nothing_left_behind,
)
from tests.support.runtime import (
    Coordinator,
    LeasedTokens,
    Recovery,
    RendezvousSettings,
    checkpointing,
    run_processes,
)

pytestmark = pytest.mark.slow

__all__ = ["nothing_left_behind"]


@functools.cache
def fault_free(name: str, workers: int) -> torch.Tensor:
    """Return the parameters after a run of 9,600 samples without faults."""
    return run_processes(experiment(METHODS[name](), workers, samples=9600)).vector


def paced(planned: Experiment) -> Experiment:
    """Pad each gradient to 20 ms, so that a run lasts for seconds on little CPU time."""
    cluster = replace(planned.cluster, compute=Constant(seconds=0.02))
    return replace(planned, cluster=cluster, inject=True)


def test_training_continues_while_a_checkpoint_is_written_slowly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    def save_slowly(*args: Any) -> Path:
        # The write ends only when the workers have used the whole budget.
        wait_until(lambda: coordinator.members.tokens.spent)
        return save_checkpoint(*args)

    monkeypatch.setattr(checkpointing, "save_checkpoint", save_slowly)
    planned = experiment(AsyncSGD(), samples=100 * 16, inject=True)
    cluster = replace(planned.cluster, compute=Constant(seconds=0.01))
    coordinator = Coordinator(replace(planned, cluster=cluster), tmp_path, checkpoint_every=0.1)
    assert coordinator.run().error is None
    checkpoint, _ = latest_checkpoint(tmp_path)
    assert checkpoint.samples == 1600


# These cover a server, error feedback, local steps with an outer optimizer, gossip, and background
# communication.
@pytest.mark.parametrize("name", ["SyncSGD", "PowerSGD", "SlowMo", "ChocoSGD", "StreamingDiLoCo"])
def test_a_resumed_synchronous_run_equals_the_uninterrupted_one(name: str, tmp_path: Path):
    whole = run_processes(experiment(METHODS[name](), samples=3200))
    # The smaller budget stands in for an interrupt. Checkpoints begin after the first gradients.
    first = run_processes(
        experiment(METHODS[name](), samples=1600), tmp_path, checkpoint_every=0.003
    )
    assert first.error is None
    checkpoint, notes = latest_checkpoint(tmp_path)
    assert not notes
    second = run_processes(experiment(METHODS[name](), samples=3200), tmp_path, resume=checkpoint)
    assert second.error is None
    assert torch.equal(second.vector, whole.vector)
    assert second.metrics[0] == first.metrics[0]
    assert second.metrics[-1].samples == whole.metrics[-1].samples
    assert any("counted from that point" in n for n in assert_replays(second, tmp_path).notes)


@pytest.mark.parametrize(
    ("method", "workers", "samples"),
    [
        (AsyncSGD(), 2, 1600),
        (ADPSGD(), 2, 1600),
        # A worker that awaits a second gradient at the end cannot be paused, so run for long enough
        # to get an earlier checkpoint.
        (BackupSyncSGD(), 3, 4800),
    ],
)
def test_asynchronous_run_resumes_from_its_checkpoint(
    method: Method, workers: int, samples: int, tmp_path: Path
):
    first = experiment(method, workers, samples=samples)
    run_processes(first, tmp_path, checkpoint_every=0.01)
    checkpoint, _ = latest_checkpoint(tmp_path)
    assert checkpoint.samples <= samples
    further = experiment(method, workers, samples=2 * samples)
    run = run_processes(further, tmp_path, resume=checkpoint)
    assert run.error is None
    assert run.metrics[-1].samples == 2 * samples
    assert run.metrics[-1].loss < checkpoint.metrics[-1].loss
    assert any("resumed from" in note for note in run.notes)
    assert_replays(run, tmp_path)


@pytest.mark.parametrize("method", [AllReduceSGD(), ADPSGD()])
def test_run_that_reaches_its_time_limit_saves_a_final_checkpoint(method: Method, tmp_path: Path):
    # The time limit usually falls in the middle of every worker's round.
    planned = replace(experiment(method, 3), budget=Budget(seconds=0.5))
    run = run_processes(planned, tmp_path, checkpoint_every=0.2)
    checkpoint, _ = latest_checkpoint(tmp_path)
    assert checkpoint.samples == run.metrics[-1].samples
    assert not run.notes
    assert_replays(run, tmp_path)


@pytest.mark.parametrize("at", [0.2, 0.5])
def test_join_near_the_time_limit_does_not_prolong_the_run(at: float, tmp_path: Path):
    planned = experiment(ADPSGD(), 3, faults=(Fault(kind="join", rank=1, at=at),))
    planned = replace(planned, budget=Budget(seconds=0.6))
    with no_timeout_expires():
        run = run_processes(planned, tmp_path, checkpoint_every=600.0)
    assert run.stop == "seconds"
    checkpoint, _ = latest_checkpoint(tmp_path)
    assert checkpoint.samples == run.metrics[-1].samples


def test_a_checkpoint_of_another_method_is_refused(tmp_path: Path):
    run_processes(experiment(AllReduceSGD()), tmp_path, checkpoint_every=60.0)
    checkpoint, _ = latest_checkpoint(tmp_path)
    with pytest.raises(
        CheckpointError, match="method is AllReduceSGD in the checkpoint and LocalSGD in this run"
    ):
        run_processes(experiment(LocalSGD()), tmp_path, resume=checkpoint)


def test_killed_synchronous_server_rolls_the_run_back_and_the_result_is_unchanged(tmp_path: Path):
    crash = Fault(kind="crash", rank=2, at=0.06)
    run = run_processes(
        experiment(SyncSGD(), samples=9600, faults=(crash,)), tmp_path, checkpoint_every=0.02
    )
    assert run.error is None
    assert any("was killed by SIGKILL" in note for note in run.notes)
    assert any("all nodes rolled back to" in note for note in run.notes)
    # The lost steps were recomputed bitwise identically.
    assert torch.equal(run.vector, fault_free("SyncSGD", 2))
    assert_replays(run, tmp_path)


def test_required_processes_killed_together_are_all_restarted(tmp_path: Path):
    crashes = tuple(Fault(kind="crash", rank=rank, at=0.06) for rank in (1, 2))
    run = run_processes(
        experiment(AllReduceSGD(), 3, samples=9600, faults=crashes), tmp_path, checkpoint_every=0.02
    )
    assert run.error is None
    assert sum("was killed by SIGKILL" in note for note in run.notes) == 2
    assert_replays(run, tmp_path)


def test_run_recovers_when_all_processes_are_killed_together(tmp_path: Path):
    crashes = tuple(Fault(kind="crash", rank=rank, at=0.06) for rank in (0, 1))
    run = run_processes(
        experiment(AllReduceSGD(), samples=9600, faults=crashes), tmp_path, checkpoint_every=0.02
    )
    assert run.error is None
    assert torch.equal(run.vector, fault_free("AllReduceSGD", 2))
    assert_replays(run, tmp_path)


@pytest.mark.parametrize(
    ("method", "at"),
    [(AsyncSGD(servers=2), 1.0), (SyncSGD(servers=2), 0.1999)],
    ids=["later", "on its way"],
)
def test_a_worker_joins_when_all_others_are_gone(method: Method, at: float, tmp_path: Path):
    faults = [Fault(kind="crash", rank=rank, at=0.2) for rank in (0, 2)]
    join = Fault(kind="join", rank=1, at=at)
    planned = experiment(method, 3, faults=(*faults, join))
    run = run_until_node_1_computes(planned, tmp_path)
    assert run.metrics[-1].loss < run.metrics[0].loss
    assert_replays(run, tmp_path)


def test_a_run_fails_when_all_its_workers_are_killed(tmp_path: Path):
    crashes = tuple(Fault(kind="crash", rank=rank, at=0.1) for rank in (0, 1))
    run = run_processes(experiment(AsyncSGD(), samples=160_000, faults=crashes), tmp_path)
    assert run.error is not None
    assert run.error.startswith("no worker is left: node ")
    assert run.error.count("was killed by SIGKILL") == 2


def test_killed_asynchronous_server_is_restored_from_its_checkpoint(tmp_path: Path):
    crash = Fault(kind="crash", rank=2, at=0.1)
    run = run_processes(
        experiment(AsyncSGD(), samples=16_000, faults=(crash,)), tmp_path, checkpoint_every=0.02
    )
    assert run.error is None
    assert run.metrics[-1].samples == 16_000
    assert run.metrics[-1].accuracy > 0.9
    assert_replays(run, tmp_path)


def run_until_node_1_computes(
    planned: Experiment, directory: Path, resume: Checkpoint | None = None
) -> Run:
    """Run until the process that joins as node 1 has computed a gradient, then interrupt."""
    interrupted = False

    def look(_: Metrics) -> None:
        nonlocal interrupted
        (member,) = (member for member in coordinator.members.all if 1 in member.ranks)
        joined = any("node 1 (worker) joined at" in note for note in coordinator.state.notes)
        if joined and member.status is not None and member.status.computed > 0 and not interrupted:
            interrupted = True
            signal.raise_signal(signal.SIGINT)

    planned = replace(planned, budget=Budget(seconds=60.0), evaluate_every=800)
    coordinator = Coordinator(planned, directory, look, resume=resume)
    run = coordinator.run()
    assert (run.stop, run.error) == ("interrupted", None)
    return run


@pytest.mark.parametrize(
    "method", [AsyncSGD(), ADPSGD(), StochasticGradientPush(), BackupSyncSGD()]
)
def test_a_worker_joins_late_with_the_current_model(method: Method, tmp_path: Path):
    join = Fault(kind="join", rank=1, at=0.3)
    run = run_until_node_1_computes(experiment(method, 3, faults=(join,)), tmp_path)
    computed = run.trace.gradients["node"] == 1
    assert computed.any()
    assert run.trace.gradients["start_ns"][computed].min() > 0.3e9
    assert_replays(run, tmp_path)


def kill_when_told(monkeypatch: pytest.MonkeyPatch, *, newcomer: bool) -> list[int]:
    """Kill the new process, or a live one, once the states are sent. Return a list for its host."""
    tell, killed = Recovery._send_states, list[int]()

    def telling(self: Recovery, restore) -> None:
        tell(self, restore)
        if not killed:
            member = (self._new_members() if newcomer else self._members.live())[0]
            killed.append(member.host)
            self._members.kill(member)

    monkeypatch.setattr(Recovery, "_send_states", telling)
    return killed


@pytest.mark.parametrize("lost", ["another worker", "the replacement"])
def test_run_recovers_from_a_second_failure_during_a_restart(
    lost: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    killed = kill_when_told(monkeypatch, newcomer=lost != "another worker")
    crash = Fault(kind="crash", rank=1, at=0.06)
    planned = experiment(AllReduceSGD(), 3, samples=9600)
    run = run_processes(
        replace(planned, cluster=replace(planned.cluster, faults=(crash,))),
        tmp_path,
        checkpoint_every=0.02,
    )
    assert run.error is None
    assert killed == [0 if lost == "another worker" else 1]
    assert run.metrics[-1].samples == 9600
    assert torch.equal(run.vector, fault_free("AllReduceSGD", 3))
    assert_replays(run, tmp_path)


@pytest.mark.parametrize("lost", ["another worker", "the joining worker"])
def test_run_survives_a_worker_failure_during_a_join(
    lost: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    killed = kill_when_told(monkeypatch, newcomer=lost != "another worker")
    join = Fault(kind="join", rank=1, at=0.1)
    run = run_processes(paced(experiment(ADPSGD(), 3, samples=7200, faults=(join,))), tmp_path)
    assert run.error is None
    assert killed == [0 if lost == "another worker" else 1]
    assert run.metrics[-1].samples > 6000
    assert any("failed while joining" in note for note in run.notes) == (
        lost == "the joining worker"
    )
    assert_replays(run, tmp_path)


def test_rollback_to_a_checkpoint_from_before_a_join_keeps_the_new_worker(tmp_path: Path):
    method = SyncSGD()
    late = paced(experiment(method, 3, samples=320, faults=(Fault(kind="join", rank=1, at=600.0),)))
    run_processes(late, tmp_path, checkpoint_every=60.0)
    checkpoint, _ = latest_checkpoint(tmp_path)
    killed = False

    def look(_: Metrics) -> None:
        nonlocal killed
        notes = coordinator.state.notes
        if any("node 1 (worker) joined at" in note for note in notes) and not killed:
            killed = True
            coordinator.members.kill(coordinator.members.of_rank(3))

    due = Fault(kind="join", rank=1, at=checkpoint.seconds / 2)
    planned = paced(experiment(method, 3, samples=8000, faults=(due,), evaluate_every=320))
    coordinator = Coordinator(planned, tmp_path, look, checkpoint_every=60.0, resume=checkpoint)
    run = coordinator.run()
    assert run.error is None
    assert killed
    assert any("all nodes rolled back to" in note for note in run.notes)
    assert (run.trace.gradients["node"] == 1).any()
    assert_replays(run, tmp_path)


def test_run_whose_late_worker_never_joined_can_be_replayed(tmp_path: Path):
    never = Fault(kind="join", rank=1, at=600.0)
    run = run_processes(experiment(ADPSGD(), 3, faults=(never,)), tmp_path)
    assert run.error is None
    assert_replays(run, tmp_path)


def test_killed_worker_rejoins_at_a_scheduled_join(tmp_path: Path):
    faults = (Fault(kind="crash", rank=1, at=0.2), Fault(kind="join", rank=1, at=0.4))
    run = run_until_node_1_computes(experiment(AsyncSGD(), 3, faults=faults), tmp_path)
    assert [("killed" in note, "joined" in note) for note in run.notes] == [
        (True, False),
        (False, True),
    ]
    assert any("counted from that point" in note for note in assert_replays(run, tmp_path).notes)


def rendezvous(slots: int) -> RendezvousSettings:
    """Return settings for this machine alone. Its processes then prefetch budget tokens."""
    return RendezvousSettings(
        listen="tcp:127.0.0.1:0", slots=slots, secret=b"0123456789abcdef", timeout=120.0
    )


@pytest.mark.parametrize("slots", [None, 3], ids=["alone", "with slots for the others"])
def test_worker_that_joined_before_the_checkpoint_is_present_on_resume(
    slots: int | None, tmp_path: Path
):
    run_processes(experiment(AsyncSGD(), 3), tmp_path, checkpoint_every=60.0)
    checkpoint, _ = latest_checkpoint(tmp_path)
    assert 1 in checkpoint.nodes
    joined = Fault(kind="join", rank=1, at=checkpoint.seconds / 2)
    planned = experiment(AsyncSGD(), 3, samples=8000, faults=(joined,))
    others = None if slots is None else rendezvous(slots)
    run = run_processes(planned, tmp_path, rendezvous=others, resume=checkpoint)
    assert run.error is None
    assert not any("node 1 (worker) joined at" in note for note in run.notes)
    assert (run.trace.gradients["node"] == 1).any()
    assert_replays(run, tmp_path)


@pytest.mark.parametrize(
    ("faults", "notes"),
    [
        ((("crash", 0.2), ("join", 0.201)), ["was killed by SIGKILL", "joined"]),
        ((("join", 0.2), ("leave", 0.201)), ["joined", "left"]),
    ],
    ids=str,
)
def test_join_and_departure_in_quick_succession_both_take_effect(
    faults, notes: list[str], tmp_path: Path
):
    plan = tuple(Fault(kind=kind, rank=1, at=at) for kind, at in faults)
    once = iter([signal.SIGINT])

    def look(_: Metrics) -> None:
        if len(coordinator.state.notes) == 2:
            for number in once:
                signal.raise_signal(number)

    planned = experiment(
        AsyncSGD(), 3, budget=Budget(seconds=60.0), evaluate_every=800, faults=plan
    )
    coordinator = Coordinator(planned, tmp_path, look)
    run = coordinator.run()
    assert run.error is None
    assert len(run.notes) == 2
    for note, text in zip(run.notes, notes, strict=True):
        assert text in note


def test_join_that_was_pending_at_the_checkpoint_happens_on_resume(tmp_path: Path):
    late = experiment(AsyncSGD(), 3, faults=(Fault(kind="join", rank=1, at=600.0),))
    run_processes(late, tmp_path, checkpoint_every=60.0)
    checkpoint, _ = latest_checkpoint(tmp_path)
    assert 1 not in checkpoint.nodes
    # As if its process had still been starting at the checkpoint.
    due = Fault(kind="join", rank=1, at=checkpoint.seconds / 2)
    planned = experiment(AsyncSGD(), 3, faults=(due,))
    assert_replays(run_until_node_1_computes(planned, tmp_path, checkpoint), tmp_path)


def test_tokens_prefetched_at_a_checkpoint_are_not_lost_on_resume(tmp_path: Path):
    first = experiment(ADPSGD(), budget=Budget(seconds=0.5))
    run_processes(first, tmp_path, rendezvous=rendezvous(2), checkpoint_every=60.0)
    checkpoint, _ = latest_checkpoint(tmp_path)
    assert checkpoint.tickets == checkpoint.samples // 16 > 0
    further = experiment(ADPSGD(), samples=checkpoint.samples + 3200)
    run = run_processes(further, tmp_path, rendezvous=rendezvous(2), resume=checkpoint)
    assert run.error is None
    assert run.metrics[-1].samples == checkpoint.samples + 3200


def test_tokens_prefetched_during_a_join_are_not_lost(tmp_path: Path):
    join = Fault(kind="join", rank=1, at=0.05)
    planned = experiment(AsyncSGD(), 3, samples=24_000, faults=(join,))
    run = run_processes(planned, tmp_path, rendezvous=rendezvous(4))
    assert run.error is None
    assert any("node 1 (worker) joined at" in note for note in run.notes)
    assert run.metrics[-1].samples == 24_000


def test_leased_tokens_are_requested_again_after_a_reset():
    tickets = LeasedTokens(lambda count: asked.append(count), lambda: None)
    asked: list[int] = []
    tickets.granted((7,), last=True)
    assert tickets.take() == 7
    assert tickets.take() is None
    tickets.reset()
    tickets.granted((5,), last=False)
    assert tickets.take() == 5
    assert asked


def test_run_resumes_bitwise_identically_after_its_launcher_is_killed(tmp_path: Path):
    options = ["--method", "AllReduceSGD", "--budget.samples", "3200"]
    options += ["--optimizer.momentum", "0.9", "--optimizer.lr", "0.01"]
    slowly = ["--inject", "--cluster.compute", "Constant(seconds=0.1)"]
    job = Command("run", *options, *slowly, "--checkpoint", "0.1", cwd=tmp_path)
    job.come_to("runs/*/checkpoints/[0-9]*")
    os.kill(job.pid, signal.SIGKILL)
    code, _, errors = job.finish()
    assert code == -signal.SIGKILL
    (out,) = tmp_path.glob("runs/*")
    again = f"`offbeat run --resume {out.relative_to(tmp_path)}`"
    assert errors == f"offbeat: if this run is killed, resume it with {again}\n"
    for command in ("replay", "report"):
        code, _, errors = Command(command, str(out.relative_to(tmp_path)), cwd=tmp_path).finish()
        assert code == 2
        assert f"is unfinished but has checkpoints: resume it with {again}" in errors
    code, output, errors = Command("run", "--resume", str(out), "--inject=false").finish()
    assert code == 0, errors
    assert "resumed from" in output
    code, _, errors = Command("run", *options, "--out", str(tmp_path / "whole")).finish()
    assert code == 0, errors
    models = [(d / "model.safetensors").read_bytes() for d in (out, tmp_path / "whole")]
    assert models[0] == models[1]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (["--resume", "nowhere"], "--resume nowhere: no such directory"),
        (
            ["--resume", "."],
            ". has no checkpoint to resume from; enable checkpoints with --checkpoint SECONDS",
        ),
        (
            ["--resume", ".", "--out", "x"],
            "--resume . writes to that directory; remove --out x",
        ),
        (
            ["--method", "SGD", "--checkpoint", "0"],
            "--checkpoint is 0 seconds; it must be positive",
        ),
    ],
)
def test_invalid_checkpoint_and_resume_options_print_one_error(
    options: list[str],
    text: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
):
    monkeypatch.chdir(tmp_path)
    assert main(["run", *options]) == 2
    assert capsys.readouterr().err == f"offbeat: {text}\n"
    assert not list(tmp_path.iterdir())
