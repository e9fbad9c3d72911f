"""Real runs with `min_workers`: kills, restarts, frozen workers, spare machines and timeouts."""

import os
import queue
import signal
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch

from offbeat.cli import main
from offbeat.cluster import Cluster, Fault
from offbeat.engine.node_state import read_state
from offbeat.engine.recording.journal import JournalError
from offbeat.engine.recording.verdicts import read_incarnations
from offbeat.methods import AllReduceSGD, DiLoCo, LocalSGD, StreamingDiLoCo
from offbeat.runs.run import load_run
from offbeat.testing.kills import run_killed
from offbeat.training.checkpoint import latest_checkpoint
from tests.support.elastic_runs import ElasticRun, commits
from tests.support.real_runs import assert_replays, experiment, time_out_stopped_processes
from tests.support.runtime import (
    Agent,
    AgentSettings,
    FaultInjector,
    RendezvousSettings,
    elastic,
    run_processes,
)

pytestmark = pytest.mark.slow

STEPS = 64


def planned(method, workers=3, **settings):
    return experiment(method, workers, samples=STEPS * workers * 16, lr=0.05, **settings)


def members(directory, rank=0):
    process = read_incarnations(directory / "journals", rank)[0]
    return [commit.verdict.members for commit in commits(process)]


@dataclass(frozen=True, kw_only=True)
class Faulty(StreamingDiLoCo):
    """From step 20, each process of rank 1 consumes one file in `folder` and sends its signal."""

    folder: str

    async def step(self, node):
        if node.rank == 1 and node.round >= 20:
            for path in Path(self.folder).glob("SIG*"):
                path.unlink()
                os.kill(os.getpid(), signal.Signals[path.stem])
        await super().step(node)


@dataclass(frozen=True, kw_only=True)
class Unreliable(DiLoCo):
    """Rank 0 gets NaN parameters. Later it consumes `marker` and loses both of its peers."""

    marker: str

    async def step(self, node):
        if (node.rank, node.round) == (0, 20):
            node.mix(scale=torch.nan)
        if (node.rank, node.round) == (0, 40) and os.path.exists(self.marker):
            os.unlink(self.marker)
            transport = node.runtime.transport
            transport.call_soon(lambda: [transport.disconnect(peer) for peer in (1, 2)])
        await super().step(node)

    def roles(self, node):
        if node.elastic is not None:
            node.elastic.slice_bytes = 1024
        return super().roles(node)


def test_a_non_finite_worker_is_restored_and_a_disconnected_one_replaced(tmp_path):
    (marker := tmp_path / "marker").touch()
    out = tmp_path / "run"
    run = run_processes(planned(Unreliable(min_workers=3, marker=str(marker))), out)
    assert run.error is None
    assert members(out, 1)[:2] == [(0, 1, 2), (1, 2)]
    assert [len(read_incarnations(out / "journals", rank)) for rank in range(3)] == [2, 1, 1]
    assert "StateSlice" in run.trace.kinds
    assert any("worker 0 had non-finite values" in note for note in run.notes)
    assert_replays(run, out)


def test_min_workers_does_not_change_the_result_of_a_run_without_faults():
    runs = [run_processes(planned(DiLoCo(min_workers=least))) for least in (None, 2)]
    assert runs[1].error is None
    assert torch.equal(runs[0].vector, runs[1].vector)


# The run cannot finish without the replacement, so these do not depend on how fast it starts.
@pytest.mark.parametrize(
    ("method", "where", "checkpoint"),
    [
        (AllReduceSGD(min_workers=3), "0:collective:21", 0.05),
        (DiLoCo(min_workers=3), "1:recv:2", 0.05),
        (LocalSGD(min_workers=3), "2:gradient:1", None),
        (StreamingDiLoCo(min_workers=3, overlap=12), "1:collective:3", 0.05),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_killed_worker_rejoins_and_the_run_replays(method, where, checkpoint, tmp_path):
    killed = run_killed(planned(method), FaultInjector.parse(where), tmp_path, 100, checkpoint)
    run = ElasticRun(run=killed.run, seconds=killed.seconds, journals=killed.journals)
    assert run.kills == 1
    assert run.wrong() == []
    survivor = (killed.where.rank + 1) % 3
    assert (run.run.trace.gradients["node"] == survivor).sum() == STEPS
    if checkpoint and method.agreed(STEPS - 1):
        saved = latest_checkpoint(tmp_path)[0]
        states = [read_state(saved.node(rank)).parameters for rank in range(3)]
        torch.testing.assert_close(states[1:], states[:-1], rtol=0, atol=0)


def test_survivors_finish_after_a_kill_and_replay_reports_a_damaged_verdicts_file(tmp_path):
    late = (Fault(kind="join", rank=2, at=1e6),)
    run = run_killed(
        planned(AllReduceSGD(min_workers=1), faults=late),
        FaultInjector.parse("1:gradient:9"),
        tmp_path,
    ).run
    assert run.error is None
    assert members(tmp_path)[:9] == [(0, 1)] * 8 + [(0,)]
    assert len(members(tmp_path)) == STEPS
    assert_replays(run, tmp_path)
    path = tmp_path / "journals" / "node-0.verdicts"
    whole = path.read_bytes()
    for content, problem in ((whole[:200], "truncated"), (b"[\n", "corrupt"), (b"", "missing")):
        path.write_bytes(content)
        with pytest.raises(JournalError, match=f"node-0.verdicts is {problem}"):
            assert_replays(run, tmp_path)


def test_a_frozen_worker_is_replaced(tmp_path, monkeypatch):
    time_out_stopped_processes(monkeypatch, 2.0)
    (tmp_path / "SIGSTOP").touch()
    run = run_processes(planned(Faulty(min_workers=3, folder=str(tmp_path))), tmp_path)
    assert "node 1 sent no heartbeat for 2 s" in run.notes
    assert ElasticRun(run=run, seconds=0, journals=tmp_path / "journals").wrong() == []


def test_below_the_minimum_the_run_saves_a_checkpoint_and_resumes(tmp_path, monkeypatch):
    monkeypatch.setattr(elastic, "MAX_RESTARTS", 0)
    (tmp_path / "SIGKILL").touch()
    settings = planned(Faulty(min_workers=3, folder=str(tmp_path)))
    run = run_processes(settings, tmp_path, timeout=0.1)
    assert run.error == (
        "min_workers is 3, but only 2 of 3 workers are available after waiting 0.1 s "
        f"(--patience); continue with `offbeat run --resume {tmp_path}`"
    )
    assert members(tmp_path) == [(0, 1, 2)] * 2
    assert_replays(run, tmp_path)
    saved = latest_checkpoint(tmp_path)[0]
    assert {rank: read_state(saved.node(rank)).round for rank in saved.nodes} == {0: 26, 2: 26}
    monkeypatch.undo()
    resumed = run_processes(settings, tmp_path, resume=saved)
    assert resumed.error is None
    assert (resumed.trace.gradients["node"] == 0).sum() == STEPS - 26
    assert (resumed.trace.gradients["node"] == 1).any()
    assert_replays(resumed, tmp_path)


def test_run_command_times_out_below_min_workers_and_resumes_with_a_new_worker(tmp_path):
    out, join = str(tmp_path / "run"), "--cluster.faults=[{kind: join, rank: 1, at: %s}]"
    method = ["--method", "DiLoCo", "--method.min_workers", "2", "--budget.samples", "2048"]
    assert main(["run", *method, join % 9999, "--patience", "0.1", "--out", out]) == 1
    assert "only 1 of 2 workers is available after waiting 0.1 s" in load_run(out).error
    assert main(["run", "--resume", out, join % 0.01]) == 0
    assert set(load_run(out).trace.gradients["node"]) == {0, 1}
    assert main(["replay", out]) == 0


def test_a_machine_that_joins_late_takes_over_a_failing_worker(tmp_path, monkeypatch):
    def has_failed_here(self, member, remove=elastic.ElasticRecovery._continue_without):
        remove(self, member)
        self._failures[member.host, None] = elastic.MAX_RESTARTS
        joining = AgentSettings(coordinator=address.get(), slots=1, secret=b"secret")
        agents.append(pool.submit(Agent(settings, joining).run))

    monkeypatch.setattr(elastic.ElasticRecovery, "_continue_without", has_failed_here)
    monkeypatch.setenv("OFFBEAT_CHAOS", "1:collective:2")
    address, agents, settings = queue.SimpleQueue(), [], planned(DiLoCo(min_workers=2), 2)
    here = RendezvousSettings(
        listen="tcp:127.0.0.1:0", slots=2, secret=b"secret", on_listening=address.put
    )
    with ThreadPoolExecutor(1) as pool:
        run = run_processes(settings, tmp_path, rendezvous=here)
    assert [agent.result().stop for agent in agents] == ["samples"]
    assert ElasticRun(run=run, seconds=0, journals=tmp_path / "journals").wrong() == []


def test_worker_loss_errors_name_the_relevant_options(tmp_path):
    where = FaultInjector.parse("0:gradient:3")
    error = run_killed(planned(DiLoCo(), 2), where, tmp_path).run.error
    assert "--method.min_workers" in error
    assert "--checkpoint" in error
    alone = planned(DiLoCo(min_workers=1), 1)
    error = run_killed(alone, where, tmp_path).run.error
    assert error.startswith("all workers that held the training state have failed or left; ")
    assert "--checkpoint" in error
    with pytest.raises(ValueError, match="all_reduce is gloo, which cannot continue"):
        run_processes(replace(alone, cluster=Cluster(workers=2, all_reduce="gloo")))
