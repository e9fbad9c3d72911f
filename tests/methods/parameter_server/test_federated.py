"""Federated methods against plain loops of their papers' rules, and their cost in idle clients."""

import sys
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.cluster import Cluster, Fault
from offbeat.experiments.serialization import to_config
from offbeat.methods import SCAFFOLD, FedAvg, FedBuff, FedProx
from offbeat.methods.scaffold import Controls
from offbeat.problems import Partition, Split, Supervised
from offbeat.schedule import Polynomial
from offbeat.simulator import simulation as simulator
from offbeat.simulator.simulation import Simulation
from offbeat.testing import Quadratic, simulated, small_experiment
from offbeat.testing.resumption import is_same_run, run_with_resumptions
from offbeat.training.experiment_setup import ExperimentSetup
from tests.support.theory import close

STEPS, LR, BATCH = 4, 0.1, 8
INPUTS = torch.randn(3, 5, generator=torch.Generator().manual_seed(0)).double()
ZERO = torch.zeros(15).double()


@dataclass(frozen=True, kw_only=True)
class Blocks(Partition):
    sizes: tuple[int, ...]

    def shards(self, targets, workers, seed):
        return list(torch.arange(len(targets)).split(self.sizes))


def linear():
    model = nn.Linear(5, 3, bias=False).double()
    nn.init.zeros_(model.weight)
    return model


def run_of(method, sizes, gradients=9 * STEPS, model=linear, slow=None, **settings):
    """Each client holds copies of one sample, so the order of its minibatches does not matter."""
    owners = torch.arange(3).repeat_interleave(torch.tensor(sizes))
    splits = dict.fromkeys(("train", "validation", "test"), Split(INPUTS[owners], owners))
    run = offbeat.simulate(
        replace(method, local_steps=STEPS),
        Supervised(model_factory=model, loss_function=F.cross_entropy, batch_size=BATCH, **splits),
        cluster=Cluster(workers=3, slow=slow or {}),
        partition=Blocks(sizes=sizes),
        optimizer=partial(torch.optim.SGD, lr=LR),
        budget=offbeat.Budget(samples=gradients * BATCH),
        evaluator="serial",
        **settings,
    )
    assert run.error is None
    return run


def trained(theta, client, mu=0.0, drift=0.0, rates=(LR,) * STEPS):
    x = theta
    for lr in rates:
        error = (x.view(3, 5) @ INPUTS[client]).softmax(0) - torch.eye(3)[client]
        x = x - lr * (error.outer(INPUTS[client]).flatten() + mu * (x - theta) + drift)
    return x


@pytest.mark.parametrize(
    ("method", "sizes", "server"),
    [
        (FedAvg(), (5, 40, 80), partial(torch.optim.SGD, lr=1)),
        (FedAvg(outer_momentum=0.9), (16, 40, 80), partial(torch.optim.SGD, lr=1, momentum=0.9)),
        (
            FedAvg(outer_optimizer="adam"),
            (16, 40, 80),
            partial(torch.optim.Adam, lr=0.01, betas=(0.9, 0.99), eps=1e-3),
        ),
        (FedProx(mu=0.5, outer_lr=0.7), (1, 16, 24), partial(torch.optim.SGD, lr=0.7)),
    ],
    ids=["small client", "momentum", "adam", "proximal"],
)
def test_the_federated_server_optimizer_steps_toward_the_sample_weighted_client_average(
    method, sizes, server
):
    theta, mu = ZERO.clone(), getattr(method, "mu", 0.0)
    optimizer = server([theta])
    for _ in range(3):
        theta.grad = theta - sum(n * trained(theta, i, mu) for i, n in enumerate(sizes)) / sum(
            sizes
        )
        optimizer.step()
    run = run_of(method, sizes)
    close(run.vector, theta)
    assert run.notes == []


@pytest.mark.parametrize(("fraction", "cohort"), [(1.0, 3), (0.6, 2)])
def test_scaffold_matches_option_two_of_its_paper(fraction, cohort):
    run = run_of(SCAFFOLD(fraction=fraction, outer_lr=0.8), (16, 16, 40), 6 * cohort * STEPS)
    theta, shared, own = ZERO, ZERO, [ZERO] * 3
    for ranks in run.trace.gradients["node"].reshape(6, -1):
        ends = {i: trained(theta, i, drift=shared - own[i]) for i in set(ranks.tolist())}
        changes = {i: (theta - end) / (STEPS * LR) - shared for i, end in ends.items()}
        own = [control + changes.get(i, 0) for i, control in enumerate(own)]
        shared = shared + cohort / 3 * sum(changes.values()) / cohort
        theta = theta + 0.8 * sum(end - theta for end in ends.values()) / cohort
    close(run.vector, theta)


@pytest.mark.parametrize(
    ("method", "steps"),
    [(FedProx(mu=0.5), (STEPS,) * 3), (FedAvg(local_epochs=1), (2, 2, 4))],
    ids=["steps", "epochs"],
)
def test_a_schedule_advances_evenly_over_each_clients_steps_of_a_round(method, steps):
    sizes, theta, mu = (16, 16, 32), ZERO, getattr(method, "mu", 0.0)
    for round in range(3):
        rates = [[LR * (1 - (round + k / count) / 3) for k in range(count)] for count in steps]
        theta = sum(n * trained(theta, i, mu, rates=rates[i]) for i, n in enumerate(sizes)) / 64
    run = run_of(method, sizes, 3 * sum(steps), slow={0: 10.0}, schedule=Polynomial())
    close(run.vector, theta)


def test_the_schedule_of_sampled_clients_does_not_depend_on_their_speeds():
    run = partial(run_of, SCAFFOLD(fraction=0.6), (16, 16, 40), 8 * STEPS, schedule=Polynomial())
    assert torch.equal(run(slow={0: 10.0}).vector, run().vector)


def test_scaffold_drops_the_control_variate_of_a_crashed_client():
    cluster = Cluster(workers=4, faults=(Fault(kind="crash", rank=1, at=0.1),))
    simulation = Simulation(small_experiment(SCAFFOLD(local_steps=2), cluster=cluster, steps=30))
    simulation.run()
    controls = simulation.scheduler.nodes[4].state(Controls)
    assert controls.clients.keys() == {0, 2, 3}
    close(controls.total, sum(controls.clients.values()))


def test_a_fedbuff_client_with_less_than_a_batch_trains_on_its_own_samples():
    run = run_of(FedBuff(concurrency=1), (5, 40, 80))
    theta, clients = ZERO, run.trace.gradients["node"][::STEPS].tolist()
    for client in clients:
        theta = trained(theta, client)
    assert 0 in clients
    close(run.vector, theta)


def test_a_client_with_one_sample_can_use_batch_norm():
    run = run_of(
        FedAvg(), (1, 9, 9), model=lambda: nn.Sequential(linear(), nn.BatchNorm1d(3)).double()
    )
    assert 0 in run.trace.gradients["node"]


def test_a_client_with_an_empty_shard_is_given_a_sample():
    [note] = run_of(FedAvg(), (0, 9, 9)).notes
    assert note.startswith("partition: worker 0 held no samples and was topped up")


def crowd(method, workers, gradients):
    problem = Quadratic(samples=2 * workers, batch_size=2)
    budget = offbeat.Budget(samples=2 * gradients)
    return small_experiment(method, workers=workers, problem=problem, budget=budget)


def test_fedbuff_limits_concurrency():
    method = FedBuff(buffer_size=5, local_steps=2, concurrency=10)
    gradients = simulated(crowd(method, 40, 300)).trace.gradients
    starts, ends = gradients["start_ns"], gradients["end_ns"]
    assert max(((starts <= t) & (t < ends)).sum() for t in starts) == 10
    assert len(np.unique(gradients["node"])) > 30
    assert method.unequal_rounds
    assert not FedBuff().unequal_rounds


SAMPLING = [FedAvg(fraction=0.25, local_steps=2), FedBuff(concurrency=2, local_steps=2)]


@pytest.mark.parametrize("method", SAMPLING)
@pytest.mark.parametrize("seconds", [None, 0.1])
def test_building_clients_on_demand_changes_no_result(method, seconds, monkeypatch):
    experiment = crowd(method, 24, 40)
    experiment = replace(experiment, budget=replace(experiment.budget, seconds=seconds))
    expected = simulated(experiment)
    monkeypatch.setattr(simulator, "MOST_PREBUILT", 0)
    simulation = Simulation(experiment)
    run = simulation.run()
    assert len(simulation.nodes) < 24
    assert torch.equal(run.vector, expected.vector)
    for table in ("gradients", "messages", "steps", "waits"):
        assert getattr(run.trace, table).tolist() == getattr(expected.trace, table).tolist()
    distances = [row.consensus for row in expected.metrics]
    assert [row.consensus for row in run.metrics] == pytest.approx(distances, abs=1e-12)


@pytest.mark.parametrize("method", SAMPLING)
def test_a_simulation_that_builds_clients_on_demand_resumes_identically(method, monkeypatch):
    monkeypatch.setattr(simulator, "MOST_PREBUILT", 0)
    experiment = replace(crowd(method, 16, 24), evaluate_every=10**6, schedule=Polynomial())
    expected = simulated(experiment)
    make, every = partial(Simulation, experiment), expected.seconds / 3
    run, resumptions = run_with_resumptions(make, Simulation.run, every)
    assert resumptions
    assert is_same_run(run, expected)


def calls(experiment):
    """Count the Python and C calls of a simulation after its data is partitioned."""
    simulation, count = Simulation(experiment), 0
    simulation.setup.data = replace(
        simulation.setup.data, test=simulation.setup.data.test.sample(8)
    )
    simulation.evaluation._optimum = None  # Suboptimality reads the data of all clients.

    def profile(*_):
        nonlocal count
        count += 1

    sys.setprofile(profile)
    try:
        assert simulation.run().error is None
    finally:
        sys.setprofile(None)
    return count


@pytest.mark.parametrize(
    "method",
    [lambda n: FedAvg(fraction=5 / n, local_steps=2), lambda n: FedBuff(concurrency=5)],
    ids=["FedAvg", "FedBuff"],
)
def test_idle_clients_add_almost_no_function_calls_to_a_simulation(method):
    few, many = (calls(crowd(method(n), n, 80)) for n in (2000, 20_000))
    assert many < 1.1 * few


def test_function_calls_of_a_simulated_fedavg_round_grow_linearly_with_its_clients():
    few, many = (calls(crowd(FedAvg(local_steps=1), n, n)) for n in (32, 128))
    assert many < 4.4 * few


def test_non_federated_methods_reject_shards_smaller_than_a_batch():
    with pytest.raises(ValueError, match="fewer than batch_size"):
        ExperimentSetup(
            small_experiment(offbeat.methods.LocalSGD(), problem=Quadratic(samples=8), workers=4)
        )


def test_outer_optimizer_and_concurrency_defaults_are_omitted_from_the_config():
    saved = {*to_config(FedAvg())["init_args"], *to_config(FedBuff())["init_args"]}
    assert not saved & {"outer_optimizer", "outer_momentum", "outer_eps", "concurrency"}
    assert "outer_lr" not in to_config(FedAvg())["init_args"]


@pytest.mark.parametrize(
    ("method", "text"),
    [
        (FedAvg(outer_lr=0), "outer_lr is 0; it must be positive"),
        (FedAvg(outer_eps=0), "outer_eps is 0; it must be positive"),
        (FedProx(mu=-1), "mu is -1; it must be at least 0"),
        (SCAFFOLD(servers=2), "servers is 2; SCAFFOLD requires 1"),
        (FedBuff(concurrency=0), "concurrency is 0; it must be at least 1"),
        (FedBuff(concurrency=2, servers=2), "FedBuff with a concurrency limit requires 1"),
    ],
)
def test_invalid_settings_are_rejected(method, text):
    with pytest.raises(ValueError, match=text):
        method.validate(4)
