"""Malenia, Ringleader, FedAvg and FedBuff against float64 references."""

from dataclasses import replace
from functools import partial

import pytest
import torch

from offbeat import testing
from offbeat.cluster import Cluster, Constant
from offbeat.methods import AsyncSGD, FedAvg, FedBuff, MaleniaSGD, RingleaderASGD
from offbeat.problems import Partition
from offbeat.testing import Quadratic, simulated, small_experiment
from offbeat.training.experiment_setup import ExperimentSetup
from tests.support.theory import close

N, LR = 3, 0.05
CLUSTER = Cluster(workers=N, compute=Constant(seconds=0.01), slow={1: 1.73, 2: 4.19}, latency=0)
SIZES = (8, 16, 40)


class Unequal(Partition):
    def shards(self, targets, workers, seed):
        return list(torch.arange(len(targets)).split(SIZES))


def run_of(method, steps=20):
    """Return a run, and the gradient of a worker's k-th minibatch as a function of x."""
    experiment = small_experiment(
        method, workers=N, steps=steps, lr=LR, cluster=CLUSTER, partition=Unequal()
    )
    setup = ExperimentSetup(experiment)

    def gradient(x, rank, k):
        x, batch = x.clone().requires_grad_(), setup.batches[rank].indices(k)
        train = setup.data.train
        loss = experiment.problem.loss(train.inputs[batch] @ x, train.targets[batch])
        return torch.autograd.grad(loss, x)[0]

    return simulated(experiment), gradient


def arrivals(run):
    """Yield the worker of each gradient and its count on that worker, in order of completion."""
    counts, gradients = [0] * N, run.trace.gradients
    for rank in gradients["node"][gradients["end_ns"].argsort()].tolist():
        yield rank, counts[rank]
        counts[rank] += 1


def mean_of_means(table):
    return sum(sum(row) / len(row) for row in table) / N


def empty_table():
    return [[] for _ in range(N)]


def test_malenia_matches_its_pseudocode():
    run, gradient = run_of(MaleniaSGD())
    x, table = torch.zeros(8).double(), empty_table()
    held = [x] * N
    for rank, k in arrivals(run):
        if held[rank] is x:
            table[rank].append(gradient(x, rank, k))
        if all(table):
            x, table = x - LR * mean_of_means(table), empty_table()
        held[rank] = x
    assert x.any()
    close(run.vector, x)


def test_ringleader_matches_its_pseudocode_and_respects_its_staleness_bound():
    run, gradient = run_of(RingleaderASGD())
    x, table, following = torch.zeros(8).double(), empty_table(), empty_table()
    held, updated, steps, born, ages = [(x, 0)] * N, set(), 0, {}, []
    for rank, k in arrivals(run):
        g = gradient(held[rank][0], rank, k)
        born[g] = held[rank][1]
        (following if rank in updated else table)[rank].append(g)
        if all(table) and rank not in updated:
            ages += [steps - born[g] for row in table for g in row]
            x, steps = x - LR * mean_of_means(table), steps + 1
            held[rank] = x, steps
            updated.add(rank)
        if len(updated) == N:
            table, following, updated = following, empty_table(), set()
    close(run.vector, x)
    assert N <= max(ages) <= 2 * N - 2


def test_malenia_and_ringleader_minimize_the_mean_loss_of_unequal_workers_unlike_async_sgd():
    problem = Quadratic(dimension=2, tensors=1, condition=1.0, noise=1.0)
    settings = {"cluster": CLUSTER, "partition": Unequal(), "problem": problem, "full_batch": True}
    experiment = small_experiment(
        AsyncSGD(), workers=N, steps=160, evaluate_every=10**6, **settings
    )
    train = ExperimentSetup(experiment).data.train
    weights = torch.cat([torch.full((size, 1), size**-0.5, dtype=torch.double) for size in SIZES])
    best = torch.linalg.lstsq(weights * train.inputs, weights * train.targets[:, None]).solution
    methods = {MaleniaSGD(): 0.9, RingleaderASGD(): 0.4, AsyncSGD(): 0.3}
    runs = [
        simulated(replace(experiment, method=method, optimizer=partial(torch.optim.SGD, lr=lr)))
        for method, lr in methods.items()
    ]
    errors = [(run.vector - best[:, 0]).norm() for run in runs]
    assert max(errors[:2]) < 1e-3 < 0.03 < errors[2], errors


@pytest.mark.parametrize(
    ("method", "steps", "cohort"),
    [(FedAvg(local_steps=3), (3, 3, 3), 3), (FedAvg(fraction=0.6, local_epochs=1), (2, 4, 10), 2)],
)
def test_fedavg_weights_the_sampled_workers_by_their_samples(method, steps, cohort):
    run, gradient = run_of(method)
    theta, models, done, cohorts = torch.zeros(8).double(), {}, set(), []
    for rank, k in arrivals(run):
        x = models.get(rank, theta)
        models[rank] = x - LR * gradient(x, rank, k)
        if (k + 1) % steps[rank] == 0:
            done.add(rank)
        if len(done) == cohort:
            assert done == set(models)
            theta = sum(SIZES[r] * models[r] for r in done) / sum(SIZES[r] for r in done)
            cohorts.append(frozenset(done))
            models, done = {}, set()
    close(run.vector, theta)
    assert len(set(cohorts)) > (cohort < N)


def test_fedavg_with_client_sampling_passes_the_resume_check():
    testing.check_resume(FedAvg(fraction=0.5, local_steps=2))


@pytest.mark.parametrize("servers", [1, 2])
def test_fedbuff_matches_its_pseudocode(servers):
    run, gradient = run_of(FedBuff(local_steps=2, buffer_size=2, outer_lr=0.7, servers=servers))
    theta, version, buffer = torch.zeros(8).double(), 0, []
    starts, xs = [(theta, 0)] * N, [theta] * N
    for rank, k in arrivals(run):
        xs[rank] = xs[rank] - LR * gradient(xs[rank], rank, k)
        if k % 2:
            start, began = starts[rank]
            buffer.append((start - xs[rank]) / (1 + version - began) ** 0.5)
            if len(buffer) == 2:
                theta, version, buffer = theta - 0.7 * sum(buffer) / 2, version + 1, []
            starts[rank], xs[rank] = (theta, version), theta
    close(run.vector, theta)


@pytest.mark.parametrize(
    ("method", "text"),
    [
        (MaleniaSGD(servers=2), "servers is 2; MaleniaSGD requires 1"),
        (RingleaderASGD(servers=2), "servers is 2; RingleaderASGD requires 1"),
        (FedAvg(servers=2), "servers is 2; FedAvg requires 1"),
        (FedAvg(fraction=0), "fraction is 0; it must be above 0"),
        (FedAvg(local_epochs=0), "local_epochs is 0; it must be at least 1"),
        (FedBuff(buffer_size=0), "buffer_size is 0; it must be at least 1"),
        (FedBuff(outer_lr=0), "outer_lr is 0; it must be positive"),
        (FedBuff(staleness_exponent=-1), "staleness_exponent is -1; it must be at least 0"),
    ],
)
def test_invalid_settings_are_rejected(method, text):
    with pytest.raises(ValueError, match=text):
        method.validate(4)
