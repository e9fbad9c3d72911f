"""Refusing simulations that cannot fit in memory."""

import inspect
from dataclasses import dataclass, replace
from functools import partial

import pytest
import torch

from offbeat.methods import DPSGD, AllReduceSGD, AsyncSGD, ChocoSGD, FedAvg
from offbeat.simulator import footprint
from offbeat.simulator.simulation import Simulation
from offbeat.system import capacity
from offbeat.testing import Quadratic, small_experiment
from offbeat.topology import Complete, Ring
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.util.errors import RunError


def test_a_simulation_that_cannot_fit_is_refused_before_any_node_is_built(monkeypatch):
    monkeypatch.setattr(footprint, "memory_available", lambda: 1e7)
    monkeypatch.setattr(ExperimentSetup, "node", None)
    many = small_experiment(AsyncSGD(), workers=5000, problem=Quadratic(samples=20_000))
    text = r"5,000 workers .* at least 0\.06 GB of memory, but 0\.01 GB .* reduce cluster\.workers"
    with pytest.raises(ValueError, match=text):
        Simulation(many)
    few_active = replace(
        many, method=FedAvg(fraction=0.001), budget=replace(many.budget, samples=800)
    )
    assert Simulation(few_active).matrix.numel() == 0


def needed_bytes(experiment, states=0):
    nbytes = ExperimentSetup(experiment).initial.nbytes
    return footprint.needed_bytes(experiment, experiment.gradients, nbytes, 1, False, states)


def test_memory_estimate_includes_optimizer_state(monkeypatch):
    plain = small_experiment(AllReduceSGD())
    room = needed_bytes(plain, states=1)
    monkeypatch.setattr(footprint, "memory_available", lambda: room)
    Simulation(plain)
    with pytest.raises(ValueError, match="needs at least"):
        Simulation(replace(plain, optimizer=partial(torch.optim.Adam, lr=0.1)))


@pytest.mark.parametrize(("topology", "copies"), [(Ring(), 6 * 3), (Complete(), 6 * 6)])
def test_memory_estimate_includes_the_public_copies_of_choco_sgd(monkeypatch, topology, copies):
    plain = ExperimentSetup(small_experiment(DPSGD(topology=topology), workers=6))
    choco = replace(plain.experiment, method=ChocoSGD(topology=topology))
    needed = needed_bytes(plain.experiment) + copies * plain.initial.nbytes
    assert needed_bytes(choco) == needed
    monkeypatch.setattr(footprint, "memory_available", lambda: needed - 1)
    with pytest.raises(ValueError, match="use a sparser topology, since ChocoSGD"):
        Simulation(choco)


def exhaust_cpu():
    torch.empty(1 << 60, dtype=torch.uint8)


def exhaust_mps():
    raise RuntimeError("MPS backend out of memory (MPS allocated: 9.00 GB)")


@pytest.mark.parametrize(("exhaust", "backend"), [(exhaust_cpu, "serial"), (exhaust_mps, "vmap")])
def test_running_out_of_memory_later_keeps_the_results(exhaust, backend):
    @dataclass(frozen=True, kw_only=True)
    class Greedy(AllReduceSGD):
        async def step(self, node):
            await super().step(node)
            exhaust()

    run = Simulation(replace(small_experiment(Greedy()), evaluator=backend)).run()
    assert (f"--evaluator serial, because the {backend}" in run.error) == (backend == "vmap")
    assert run.error.startswith("the simulation ran out of memory; reduce cluster.workers")
    assert run.metrics


def test_running_out_of_memory_in_every_evaluation_leaves_no_role_open(monkeypatch):
    simulation = Simulation(small_experiment(AsyncSGD()))
    monkeypatch.setattr(simulation, "_evaluate", lambda **_: exhaust_cpu())
    with pytest.raises(RunError, match="ran out of memory"):
        simulation.run()
    roles = [task.coroutine for tasks in simulation.scheduler.tasks.values() for task in tasks]
    assert {inspect.getcoroutinestate(role) for role in roles} == {inspect.CORO_CLOSED}


@pytest.mark.linux
@pytest.mark.parametrize(
    ("entry", "file"),
    [
        ("0::/jobs/7", "jobs/memory.max"),
        ("4:memory:/jobs/7", "memory/jobs/7/memory.limit_in_bytes"),
    ],
)
def test_available_memory_respects_nested_cgroups_and_the_address_space_limit(
    entry, file, tmp_path, monkeypatch
):
    import resource

    page = resource.getpagesize()
    (tmp_path / "cgroup").write_text(f"{entry}\n")
    (tmp_path / "statm").write_text("300 70 60 0 0 20 0")  # Mapped files take 60 pages.
    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).write_text(f"{100 * page}\n")
    monkeypatch.setattr(capacity, "_PROCESS", tmp_path)
    monkeypatch.setattr(capacity, "_CGROUPS", tmp_path)
    assert (capacity.memory_capacity(), capacity.memory_available()) == (100 * page, 90 * page)
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (350 * page, -1))
    assert capacity.memory_available() == 50 * page
