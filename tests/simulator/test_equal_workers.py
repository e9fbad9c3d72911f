"""All-reduce workers that share one model give the run of workers that each have their own."""

from dataclasses import dataclass, replace
from functools import partial

import cloudpickle
import pytest
import torch
from torch import nn

from offbeat import Budget, Cluster, Experiment, LiveSimulation
from offbeat.cluster import Access, Fault
from offbeat.engine.node_state import read_state
from offbeat.methods import AllReduceSGD, RingAllReduceSGD
from offbeat.optim import LARS, shareable, without_decay
from offbeat.problems import Split, Supervised
from offbeat.schedule import Cosine, TorchSchedule
from offbeat.simulator import footprint
from offbeat.simulator.checkpoints import Checkpointing
from offbeat.simulator.equal_workers import has_equal_workers
from offbeat.simulator.simulation import Simulation
from offbeat.testing.resumption import is_same_run, run_with_resumptions
from tests.support.simulator_checkpoints import Saved, SavingOnce

X = torch.randn(96, 100, generator=torch.Generator().manual_seed(0))
SLOW_LINK = Cluster(workers=4, slow={0: 2.0}, access={1: Access(up=1e5, down=1e5)})


def problem_of(width=4):
    def model():
        return nn.Sequential(nn.Linear(100, width), nn.BatchNorm1d(width), nn.Linear(width, 3))

    split = Split(X, X[:, :3].argmax(1))
    splits = {"train": split, "validation": split, "test": split}
    return Supervised(
        model_factory=model, loss_function=nn.CrossEntropyLoss(), batch_size=4, **splits
    )


EXPERIMENT = Experiment(
    method=AllReduceSGD(),
    problem=problem_of(),
    cluster=SLOW_LINK,
    optimizer=partial(torch.optim.Adam, lr=0.01),
    budget=Budget(samples=128),
    evaluate_every=20,
    evaluator="serial",
)


class Separate(Simulation):
    may_share_model = False


def groups(named_parameters, lr=0.01, kind=torch.optim.AdamW):
    return kind(without_decay(named_parameters), lr=lr)


def spread(state):
    return {"spread": sum((worker - state.parameters).norm() for worker in state.workers)}


@pytest.mark.parametrize(
    "settings",
    [
        {"track": ["workers", spread], "schedule": Cosine(warmup=32)},
        {"optimizer": partial(torch.optim.SGD, lr=0.1, momentum=0.9), "evaluator": "vmap"},
        {"optimizer": partial(LARS, lr=1.0), "clip_norm": 0.1, "clip_mean": True},
        {"schedule": TorchSchedule(partial(torch.optim.lr_scheduler.StepLR, step_size=2), "step")},
        {"delay": 2, "delay_std": 1.0},
        {"optimizer": shareable(groups), "clip_norm": 0.1, "clip_mean": True},
        {"optimizer": partial(shareable(groups), lr=0.1), "delay": 1},
        {"optimizer": shareable(partial(groups, kind=torch.optim.RMSprop))},
        {"cluster": Cluster(workers=5, all_reduce="tree", collectives="messages")},
        {"cluster": Cluster(workers=4, backward=0.6, optimizer_seconds=0.001)},
        {"budget": Budget(seconds=0.2)},
    ],
    ids=lambda settings: "-".join(settings),
)
def test_sharing_changes_no_result(settings):
    experiment = replace(EXPERIMENT, **settings)
    run = (simulation := Simulation(experiment)).run()
    assert is_same_run(run, Separate(experiment).run())
    assert len(simulation.matrix) == 1
    assert len({(n.parameters.data_ptr(), id(n.optimizer)) for n in simulation.nodes}) == 1


class OwnSGD(torch.optim.SGD):
    pass


@dataclass(frozen=True, kw_only=True)
class OwnCosine(Cosine):
    pass


@pytest.mark.parametrize(
    "settings",
    [
        {"optimizer": OwnSGD},
        {"optimizer": lambda parameters: torch.optim.SGD(parameters)},
        {"schedule": OwnCosine()},
        {"method": RingAllReduceSGD()},
        {"method": AllReduceSGD(min_workers=2)},
        {"cluster": Cluster(workers=4, faults=(Fault(kind="slow", rank=1, at=0.1, factor=2),))},
    ],
)
def test_other_runs_keep_a_model_and_its_memory_for_each_worker(settings):
    other = replace(EXPERIMENT, **settings)
    assert not has_equal_workers(other)
    assert len(Simulation(other).matrix) == 4
    shared, separate = (
        footprint.needed_bytes(e, 32, 10**6, 1, False, 2) for e in (EXPERIMENT, other)
    )
    assert separate - shared == 3 * 3 * 10**6


def test_a_live_simulation_reports_each_workers_update():
    def updates(optimizer):
        settings = {"cluster": SLOW_LINK, "budget": Budget(samples=64), "optimizer": optimizer}
        live = LiveSimulation(
            AllReduceSGD(), problem_of(), clip_norm=0.1, clip_mean=True, **settings
        )
        return [(u.worker, u.seconds, u.gradient, u.parameters, live.workers) for u in live]

    shared = updates(torch.optim.SGD)
    assert len(shared) == 16
    torch.testing.assert_close(shared, updates(OwnSGD))


def test_shareable_refuses_what_cannot_be_shared():
    with pytest.raises(ValueError, match="optimizer groups is declared shareable, but returns"):
        Simulation(replace(EXPERIMENT, optimizer=partial(shareable(groups), kind=OwnSGD)))
    with pytest.raises(ValueError, match="pass a function that creates the optimizer"):
        shareable(OwnSGD)


def test_a_factory_stays_shareable_in_another_process():
    received = cloudpickle.loads(cloudpickle.dumps(partial(shareable(groups), lr=0.1)))
    assert has_equal_workers(replace(EXPERIMENT, optimizer=received))
    assert not has_equal_workers(replace(EXPERIMENT, optimizer=groups))


@pytest.mark.parametrize(
    ("evaluator", "optimizer"), [("serial", shareable(groups)), ("pool", EXPERIMENT.optimizer)]
)
def test_a_large_model_resumes_bitwise_from_several_checkpoints(evaluator, optimizer):
    cluster = Cluster(workers=4, access={1: Access(up=1e7, down=1e7)})
    experiment = replace(EXPERIMENT, problem=problem_of(640), evaluator=evaluator, cluster=cluster)
    experiment = replace(experiment, optimizer=optimizer)
    expected = Separate(experiment).run()
    assert expected.layout.size > 64_000
    run, resumptions = run_with_resumptions(
        lambda: Simulation(experiment), Simulation.run, expected.seconds / 8
    )
    assert len(resumptions) >= 3
    assert is_same_run(run, expected)


def saved_states(simulation, directory, seconds):
    with pytest.raises(Saved):
        simulation.run(SavingOnce(directory, seconds, is_optional=True).drive)
    saved = Checkpointing.resuming(directory).resumed
    return [read_state(saved.node(rank)) for rank in saved.nodes]


def test_workers_at_different_steps_resume_apart_and_then_share(tmp_path):
    """Earlier releases wrote such checkpoints, as `Separate` does."""
    expected, are_in_step = Separate(EXPERIMENT).run(), set()
    for number, seconds in enumerate(expected.trace.steps["at_ns"][4:8] / 1e9):
        states = saved_states(Separate(EXPERIMENT), folder := tmp_path / str(number), seconds)
        are_in_step.add(len({state.versions for state in states}) == 1)
        simulation = Simulation(EXPERIMENT)
        run = simulation.run(Checkpointing.resuming(folder, 1e9, is_optional=True).drive)
        assert is_same_run(run, expected)
        assert len({node.parameters.data_ptr() for node in simulation.nodes}) == 1
        states = saved_states(Simulation(EXPERIMENT), folder / "shared", seconds)
        assert {state.rank for state in states} == {0, 1, 2, 3}
        assert all(state.optimizer and state.versions == states[0].versions for state in states)
    assert False in are_in_step


def test_a_resumed_run_builds_one_optimizer(tmp_path):
    saved_states(Simulation(EXPERIMENT), tmp_path, 0.1)
    simulation, built = Simulation(EXPERIMENT), []
    make = simulation.setup.make_optimizer
    simulation.setup.make_optimizer = lambda named: built.append(1) or make(named)
    run = simulation.run(Checkpointing.resuming(tmp_path, 1e9, is_optional=True).drive)
    assert is_same_run(run, Separate(EXPERIMENT).run())
    assert len(built) == 1
