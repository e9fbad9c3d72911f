"""Hogwild!: one vector for all workers, in the simulator and between processes."""

from __future__ import annotations

import contextlib
import functools
import gc
import os
import time
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch

from offbeat.api import run_experiment
from offbeat.cluster import Cluster, Fault, Lognormal
from offbeat.cluster import Constant as Equal
from offbeat.engine.node_state import read_state
from offbeat.experiments.experiment import Budget, Experiment
from offbeat.methods import SGD, Hogwild
from offbeat.problems import Digits
from offbeat.real.transport.wire.addresses import local_address
from offbeat.schedule import Cosine
from offbeat.simulator.simulation import Simulation
from offbeat.system.forks import import_timeout, worker_context
from offbeat.testing import Quadratic, simulated, small_experiment
from offbeat.training.checkpoint import latest_checkpoint
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.training.gradient_backends import SerialEvaluator
from offbeat.training.replay import replay_run
from offbeat.training.shared_parameters import CommonParameters, MappedParameters
from tests.support.runtime import Host, run_processes
from tests.support.schedules import recording_schedule

UNEVEN = Cluster(workers=4, compute=Lognormal(sigma=0.5), slow={1: 3.0})
LR, MOMENTUM = 0.05, 0.9
COUNTS = 100_000


@dataclass(frozen=True, kw_only=True)
class Resting(Hogwild):
    """Sleeps between a step and the next gradient, while the other workers continue."""

    async def step(self, node):
        await super().step(node)
        await node.sleep(0.02)


def digits(method, workers: int, *, samples=16_000, lr=LR, faults=()) -> Experiment:
    return Experiment(
        method=method,
        problem=Digits(),
        cluster=Cluster(workers=workers, faults=faults),
        optimizer=functools.partial(torch.optim.SGD, lr=lr),
        budget=Budget(samples=samples),
    )


@contextlib.contextmanager
def hosted(experiment, setup, rank, shared):
    """Yield a host with one worker that uses shared parameters."""
    host = Host(
        experiment.method,
        setup.hosts,
        rank,
        listen=local_address(0),
        secret=b"hogwild",
        may_compute=lambda *_: True,
        on_failure=lambda error: None,
    )
    host.add(setup.node(rank, host, setup.initial, shared=shared))
    host.begin(time.monotonic_ns())
    try:
        yield host
    finally:
        host.finish()
        host.close()


# Simulated


def test_simulated_workers_share_one_parameter_vector():
    simulation = Simulation(small_experiment(Hogwild(), workers=4))
    run = simulation.run()
    assert len({node.parameters.data_ptr() for node in simulation.nodes}) == 1
    assert torch.equal(run.vector, simulation.nodes[2].parameters)
    assert {node.version for node in simulation.nodes} == {len(run.trace.steps)}
    assert {row.consensus for row in run.metrics} == {0.0}


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2, 5])
def test_n_equal_workers_have_a_mean_staleness_of_n_minus_one(workers: int):
    cluster = Cluster(workers=workers, compute=Equal())
    run = simulated(small_experiment(Hogwild(), cluster=cluster, budget=Budget(samples=1200)))
    # Ties in time are broken randomly. But a worker reads the version right after its own step, so
    # its staleness values sum to its last version minus its number of earlier steps.
    steps = len(run.trace.steps)
    assert steps == 300
    assert run.staleness.sum() == (workers - 1) * steps - workers * (workers - 1) // 2


@pytest.mark.parametrize("method", [Hogwild(), Resting()])
def test_hogwild_is_sgd_with_gradients_from_the_version_at_request_time(method: Hogwild):
    experiment = small_experiment(
        method, cluster=UNEVEN, lr=LR, momentum=MOMENTUM, budget=Budget(samples=400)
    )
    run = simulated(experiment)
    setup = ExperimentSetup(experiment)
    evaluator = SerialEvaluator(setup.models.make(), setup.problem.loss, setup.data.train)
    versions = [setup.initial.clone()]
    buffers: dict[int, torch.Tensor] = {}
    taken = [0, 0, 0, 0]
    for step in run.trace.steps:
        rank, version, staleness = (int(step[k]) for k in ("node", "version", "staleness"))
        assert version == len(versions) - 1
        evaluator.buffer.flat.copy_(versions[version - staleness])
        batch = setup.data.train.take(setup.batches[rank].indices(taken[rank]))
        loss = setup.problem.loss(evaluator.buffer.module(batch.inputs), batch.targets)
        parts = torch.autograd.grad(loss, list(evaluator.buffer.module.parameters()))
        gradient = torch.cat([part.reshape(-1) for part in parts])
        taken[rank] += 1
        if rank in buffers:
            # Each worker's momentum includes only its own gradients.
            buffers[rank].mul_(MOMENTUM).add_(gradient)
        else:
            buffers[rank] = gradient.clone()
        versions.append(versions[-1].add(buffers[rank], alpha=-LR))
    assert len(set(run.staleness)) > 3
    assert torch.equal(run.vector, versions[-1])


def test_the_schedule_counts_the_samples_of_all_workers(monkeypatch):
    schedule = recording_schedule(monkeypatch)
    run = simulated(small_experiment(Hogwild(), cluster=UNEVEN, schedule=schedule))
    batch = Quadratic().batch_size
    # Use a set, because creating each worker's optimizer also requests a factor.
    steps = len(run.trace.steps)
    assert sorted(set(schedule.asked)) == [batch * number for number in range(steps)]


def test_workers_that_join_and_leave_share_one_vector_and_version():
    faults = (
        Fault(kind="join", rank=0, at=0.105),
        Fault(kind="crash", rank=1, at=0.155),
        Fault(kind="leave", rank=2, at=0.205),
    )
    cluster = Cluster(workers=3, faults=faults)
    run = simulated(small_experiment(Hogwild(), cluster=cluster, budget=Budget(seconds=0.3)))
    steps = run.trace.steps
    assert steps["version"].tolist() == list(range(len(steps)))
    joined = steps[steps["node"] == 0]
    assert joined["version"][0] > 15
    assert joined["staleness"][0] == 2
    assert joined["staleness"][-1] == 0
    assert run.metrics[-1].loss < run.metrics[0].loss / 20


@pytest.mark.slow
def test_sixteen_simulated_workers_learn_as_much_as_serial_sgd():
    serial = simulated(digits(SGD(), 1, samples=32_000, lr=0.02))
    hogwild = simulated(digits(Hogwild(), 16, samples=32_000, lr=0.02))
    assert hogwild.staleness.max() >= 15
    assert hogwild.metrics[-1].accuracy > serial.metrics[-1].accuracy - 0.02 > 0.9


# Error messages


def test_hogwild_runs_cannot_be_replayed(tmp_path: Path):
    with pytest.raises(ValueError, match=r"^Hogwild updates shared .* cannot be replayed$"):
        replay_run(digits(Hogwild(), 2), tmp_path)


def test_mapped_parameters_reject_tensors_that_are_not_on_the_cpu():
    with pytest.raises(ValueError, match=r"are on device meta; use device cpu$"):
        MappedParameters(torch.empty(3, device="meta"), 2)


# Between processes


@pytest.mark.slow
def test_shared_memory_is_released_with_the_last_reference():
    def descriptors() -> list[str]:
        gc.collect()
        return sorted(os.listdir("/proc/self/fd"))

    before = descriptors()
    shared = MappedParameters(torch.arange(5.0), 2)
    vector = shared.vector
    assert len(descriptors()) > len(before)
    del shared
    assert vector.tolist() == [0, 1, 2, 3, 4]
    del vector
    assert descriptors() == before
    assert not list(Path("/dev/shm").glob("*offbeat*"))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("workers", [1, 3, 600])
def test_step_counters_and_the_shared_vector_do_not_overlap(workers: int, dtype: torch.dtype):
    initial = torch.arange(100, dtype=dtype)
    shared = MappedParameters(initial, workers)
    for rank in range(workers):
        shared.count(rank)
    assert torch.equal(shared.vector, initial)
    assert shared.vector.dtype == dtype
    shared.vector.fill_(-1)
    assert shared.version == workers


def test_a_gradient_uses_the_snapshot_from_the_time_of_its_request():
    experiment = digits(Hogwild(), 1)
    setup = ExperimentSetup(experiment)
    shared = CommonParameters(setup.initial.clone())
    evaluator = SerialEvaluator(setup.models.make(), setup.problem.loss, setup.data.train)
    with hosted(experiment, setup, 0, shared) as host:
        task, request = host.serve_request()
        shared.vector.fill_(float("nan"))  # As another process may, at any time.
        job = setup.job(0, request)
        evaluator.answer(job)
        assert job.vector.isfinite().all()
        shared.vector.copy_(setup.initial)
        shared.count(0)
        host.fulfil(task, request, job.vector, job.loss, host.elapsed)
        assert [row[3] for row in host.records.trace.rows["steps"]] == [1]
        expected = setup.initial - LR * job.vector
        assert torch.allclose(shared.vector, expected, rtol=0, atol=1e-7)


def count(shared: MappedParameters, rank: int, ready, go) -> None:
    """Count steps and write to the shared vector, as a worker process does."""
    ready.release()
    go.acquire()
    for _ in range(COUNTS):
        shared.count(rank)
    shared.vector[rank] = shared.vector[rank] + rank


def test_concurrent_processes_lose_no_step_counts():
    context = worker_context()
    shared = MappedParameters(torch.ones(3), 3)
    ready, go = context.Semaphore(0), context.Semaphore(0)
    started = [
        context.Process(target=count, args=(shared, rank, ready, go), daemon=True)
        for rank in (1, 2)
    ]
    for process in started:
        process.start()
    for _ in started:
        assert ready.acquire(timeout=60 + import_timeout(2))
    for _ in started:
        go.release()
    for process in started:
        process.join(60)
        assert process.exitcode == 0
    assert shared.version == 2 * COUNTS
    assert shared.vector.tolist() == [1, 2, 3]


@pytest.mark.slow
def test_processes_without_locks_learn_as_much_as_serial_sgd():
    workers = 4
    serial = simulated(digits(SGD(), 1))
    run = run_experiment(digits(Hogwild(), workers))
    assert run.error is None
    steps = run.trace.steps
    assert len(steps) == 1000
    assert (steps["staleness"] >= 0).all()
    assert (steps["staleness"] <= steps["version"]).all()
    assert steps["version"].max() < 1000
    assert run.staleness.max() > 0
    assert len(set(steps["node"])) == workers
    assert {row.consensus for row in run.metrics} == {0.0}
    assert run.metrics[-1].accuracy > serial.metrics[-1].accuracy - 0.03 > 0.9


@pytest.mark.slow
def test_training_continues_when_a_process_is_killed():
    crash = Fault(kind="crash", rank=0, at=0.05)
    run = run_experiment(digits(Hogwild(), 3, samples=64_000, faults=(crash,)))
    assert run.error is None
    assert any("node 0 (worker) was killed by SIGKILL" in note for note in run.notes)
    assert run.metrics[-1].accuracy > 0.9


def test_one_resumed_process_is_bitwise_identical_to_serial_sgd(tmp_path: Path):
    momentum = functools.partial(torch.optim.SGD, lr=LR, momentum=MOMENTUM)
    half, whole = (
        replace(
            digits(Hogwild(), 1, samples=samples), optimizer=momentum, schedule=Cosine(total=4000)
        )
        for samples in (1600, 3200)
    )
    run_processes(half, tmp_path, checkpoint_every=0.01)
    resumed = run_processes(whole, tmp_path, resume=latest_checkpoint(tmp_path)[0])
    assert resumed.error is None
    assert torch.equal(resumed.vector, simulated(replace(whole, method=SGD())).vector)


@pytest.mark.slow
def test_processes_resume_from_one_shared_vector_and_step_count(tmp_path: Path):
    run_processes(digits(Hogwild(), 3, samples=4800), tmp_path, checkpoint_every=0.05)
    checkpoint, _ = latest_checkpoint(tmp_path)
    first, *others = (read_state(checkpoint.node(rank)) for rank in range(3))
    assert checkpoint.samples == 4800
    assert first.versions == (300,)
    for other in others:
        assert other.versions == first.versions
        assert all(torch.equal(x, first.parameters[k]) for k, x in other.parameters.items())
    run = run_processes(digits(Hogwild(), 3, samples=9600), tmp_path, resume=checkpoint)
    assert run.error is None
    assert sorted(run.trace.steps["version"])[0] >= 300
    assert run.metrics[-1].samples == 9600
    assert run.metrics[-1].loss < checkpoint.metrics[-1].loss


@pytest.mark.slow
def test_a_process_that_joins_late_trains_from_the_current_shared_version():
    join = Fault(kind="join", rank=1, at=0.1)
    run = run_experiment(digits(Hogwild(), 3, samples=64_000, faults=(join,)))
    assert run.error is None
    assert any("node 1 (worker) joined at" in note for note in run.notes)
    steps = run.trace.steps
    assert len(steps) == 4000
    own = steps["version"][steps["node"] == 1]
    assert own.min() > 0
    assert (steps["staleness"] >= 0).all()
    assert run.metrics[-1].accuracy > 0.9
