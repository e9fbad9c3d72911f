"""Which worker caused each step, and the tables of a trace as data frames."""

import random
from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch
from torch import Tensor

import offbeat
from offbeat import Cluster, message
from offbeat.cluster import Constant, Exponential, Fault
from offbeat.core.senders import NO_WORKER, Senders
from offbeat.core.trace import TABLES, Trace
from offbeat.methods import (
    DPSGD,
    AsyncSGD,
    FedBuff,
    RingmasterSGD,
    RoundRobinSGD,
    SoftsyncSGD,
    SyncSGD,
)
from offbeat.methods.async_sgd import Pull, Push
from offbeat.replicas.simulation import ReplicaSimulation
from offbeat.report.html.staleness import gradient_owners
from offbeat.simulator.checkpoints import Checkpointing
from offbeat.simulator.simulation import Simulation
from offbeat.testing import small_experiment
from offbeat.testing.experiments import simulated
from offbeat.testing.resumption import run_with_resumptions
from tests.support.releases import unpack
from tests.support.simulator_checkpoints import SIMULATIONS

UNEVEN = Cluster(workers=4, compute=Exponential(), slow={0: 3.0})
TIED = Cluster(
    workers=4, compute=Constant(seconds=0.01), slow={0: 3.0}, latency=0, bandwidth=float("inf")
)


def steps_of(method, cluster=UNEVEN):
    run = simulated(small_experiment(method, steps=15, cluster=cluster))
    return run, run.trace.to_dataframe("steps")


def workers_of(run):
    return run.trace.to_dataframe("steps")["worker"].fillna(NO_WORKER).tolist()


@message
class Hello:
    nothing: Tensor


@dataclass(frozen=True, kw_only=True)
class Chatty(AsyncSGD):
    """Every worker also sends messages without data, and the server polls for gradients."""

    async def step(self, node):
        node.send(node.server, Hello(torch.empty(0)))
        await super().step(node)

    async def serve(self, node):
        await node.sleep(0.002)
        while node.poll(Hello):
            pass
        while received := node.poll(Push):
            worker, push = received
            node.apply(push.gradient, taken_at=push.taken_at)
            node.send(worker, Pull(node.parameters, node.version))


@pytest.mark.parametrize("method", [AsyncSGD(), AsyncSGD(servers=2), Chatty()], ids=repr)
def test_a_server_step_belongs_to_the_sender_even_if_arrivals_tie(method):
    run, steps = steps_of(method, TIED)
    computed = np.bincount(run.trace.gradients["node"])
    for _, of_server in steps.groupby("node"):
        missing = computed - np.bincount(of_server["worker"].to_numpy(int))
        assert 0 <= missing.min() <= missing.max() <= isinstance(method, Chatty)
    assert steps.groupby("worker")["staleness"].mean().idxmax() == 0


def test_steps_follow_the_order_of_reading_and_not_of_arrival():
    run, steps = steps_of(RoundRobinSGD())
    assert steps["worker"].tolist() == gradient_owners(run).tolist() == [0, 1, 2, 3] * 15


def test_a_step_of_a_worker_is_its_own_and_one_of_several_workers_has_none():
    _, steps = steps_of(DPSGD())
    assert steps["worker"].tolist() == steps["node"].tolist()
    assert steps_of(SyncSGD())[1]["worker"].isna().all()


def test_a_load_with_taken_at_belongs_to_its_sender():
    run, steps = steps_of(FedBuff(buffer_size=1, local_steps=2))
    pushed = run.trace.to_dataframe("messages").query("to == 4")["source"]
    assert steps.query("node == 4")["worker"].tolist() == pushed.tolist()


def test_a_dropped_gradient_does_not_count():
    run, steps = steps_of(RingmasterSGD(delay_threshold=3))
    assert len(steps) < len(run.trace.gradients)
    assert steps["worker"].notna().all()


def test_senders_agree_with_a_list_of_all_messages():
    draw, push = random.Random(0), Push(torch.ones(1), 0)
    senders, listed = Senders(), []
    for _ in range(2000):
        action = draw.random()
        if action < 0.5:
            listed.append(senders.add((draw.choice([0, 0, 0, 1, 2]), push))[0])
        elif action < 0.9:
            senders.take_back()
            del listed[-1:]
        else:
            senders.end_step(range(2))
            listed.clear()
        is_one_worker = set(listed) in ({0}, {1})  # Node 2 is another server.
        assert replace(senders).end_step(range(2)) == (listed[0] if is_one_worker else NO_WORKER)


def test_checkpoints_keep_the_senders_of_buffered_gradients():
    cluster = Cluster(workers=4, compute=Exponential(), slow={1: 3.0, 2: 3.0, 3: 3.0})
    experiment = small_experiment(SoftsyncSGD(splitting=2), steps=20, cluster=cluster)
    expected = Simulation(experiment).run()
    run, resumptions = run_with_resumptions(
        lambda: Simulation(experiment), Simulation.run, expected.seconds / 12
    )
    assert len(resumptions) > 3
    assert {0, NO_WORKER} <= set(workers_of(expected))
    assert workers_of(run) == workers_of(expected)


def test_an_earlier_checkpoint_has_workers_from_the_second_new_step_on(tmp_path):
    folder = unpack("0.3.0", tmp_path) / "simulations" / "server"
    resuming = Checkpointing.resuming(
        min(folder.glob("*/checkpoints")).parent, 1e9, is_optional=True
    )
    unknown = resuming.resumed.steps + 1
    resumed = workers_of(SIMULATIONS["server"]().run(resuming.drive))
    expected = workers_of(SIMULATIONS["server"]().run())
    assert 1 < unknown < len(expected)
    assert resumed == [NO_WORKER] * unknown + expected[unknown:]


def test_replicas_have_the_workers_of_single_runs():
    experiments = [
        small_experiment(AsyncSGD(), steps=10, cluster=UNEVEN, lr=lr, evaluator="auto")
        for lr in (0.05, 1e200)
    ]
    for run, experiment in zip(ReplicaSimulation(experiments).run_all(), experiments, strict=True):
        assert workers_of(run) == workers_of(Simulation(experiment).run())


def test_workers_survive_saving_cutting_and_merging(tmp_path):
    run, steps = steps_of(AsyncSGD())
    run.save(tmp_path)
    trace = offbeat.load_run(tmp_path).trace
    assert trace.to_dataframe("steps").equals(steps)
    trace.cut(int(trace.steps["at_ns"][9]))
    merged = Trace()
    merged.merge(Trace.of_columns(trace.columns(), trace.kinds))  # This has no workers.
    merged.merge(trace)
    workers = merged.to_dataframe("steps")["worker"]
    assert workers[:10].isna().all()
    assert workers[10:].tolist() == steps["worker"][:10].tolist()


def test_an_earlier_trace_has_an_empty_column(tmp_path):
    steps = offbeat.load_run(unpack("0.16.0", tmp_path) / "real").trace.to_dataframe("steps")
    assert set(steps["worker"].isna()) == {True}


def test_data_frames_have_seconds_and_names():
    cluster = Cluster(workers=4, faults=(Fault(kind="crash", rank=1, at=0.05),), latency=0.01)
    trace = steps_of(AsyncSGD(), cluster)[0].trace
    frames = {name: trace.to_dataframe(name) for name in TABLES}
    assert [len(frame) for frame in frames.values()] == [len(trace.table(n)) for n in TABLES]
    assert list(frames["steps"]) == ["node", "worker", "seconds", "version", "staleness", "mixes"]
    assert frames["faults"].to_numpy().tolist() == [[1, 0.05, "crash", 1.0]]
    assert set(frames["messages"]["kind"]) == {"Push", "Pull"}
    assert set(frames["messages"]["outcome"]) == {"delivered", "lost"}
    assert frames["gradients"]["end_seconds"].tolist() == (trace.gradients["end_ns"] / 1e9).tolist()
    assert Trace().to_dataframe("messages").empty
    with pytest.raises(ValueError, match="a trace has no table 'step'; choose gradients, steps"):
        trace.to_dataframe("step")


@pytest.mark.slow
def test_a_real_run_and_its_replay_know_their_workers(tmp_path):
    run = offbeat.run(RoundRobinSGD(), budget=offbeat.Budget(samples=640), directory=tmp_path)
    workers = workers_of(offbeat.load_run(tmp_path))
    assert len(workers) > 10
    assert workers == [step % 2 for step in range(len(run.trace.steps))]
    assert workers_of(offbeat.replay(tmp_path)) == workers
