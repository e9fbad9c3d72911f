"""The final model accounts for messages that are in flight when training ends."""

from dataclasses import dataclass, replace

import pytest
import torch
from torch import nn

from offbeat.cluster import Cluster, Constant
from offbeat.engine.causes import Kind
from offbeat.engine.recording.journal import read_journal
from offbeat.experiments.experiment import Budget
from offbeat.methods import ADPSGD, METHODS, SlowMo, StochasticGradientPush
from offbeat.methods.sgp import PushSum
from offbeat.simulator.simulation import Simulation
from offbeat.testing import Quadratic, random_cluster, small_experiment
from offbeat.training.checkpoint import load_checkpoint
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.training.replay import replay_run
from tests.support.hosts import wait_until
from tests.support.loop_ranks import assert_fine, rank_and_size, run_ranks
from tests.support.runtime import distribute, replay_loop, run_processes, saved_snapshots

OVERLAP = StochasticGradientPush(overlap=3)
STARTS = torch.randn(4, 8, generator=torch.Generator().manual_seed(1), dtype=torch.double)
BUDGETS = [Budget(samples=11 * 16), Budget(seconds=0.083)]


def assert_equal(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize("budget", BUDGETS, ids=["samples", "seconds"])
@pytest.mark.parametrize(
    "method", [OVERLAP, StochasticGradientPush(), SlowMo(inner=OVERLAP, period=100), ADPSGD()]
)
def test_gossip_preserves_the_mean_in_the_final_model(method, budget):
    for seed in range(3):
        cluster = random_cluster(seed, 4, faults=False)
        experiment = small_experiment(method, lr=0.0, cluster=cluster, budget=budget)
        run = Simulation(experiment, initial=lambda rank: STARTS[rank]).run()
        assert run.error is None
        assert_equal(run.vector, STARTS.mean(dim=0))


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_at_learning_rate_zero_every_method_ends_with_its_initial_model_despite_latency(name):
    method = METHODS[name]()
    cluster = Cluster(workers=4, compute=Constant(seconds=0.01), latency=0.013)
    for budget in BUDGETS:
        experiment = small_experiment(method, lr=0.0, cluster=cluster, budget=budget)
        simulation = Simulation(experiment, initial=lambda rank: STARTS[0])
        run = simulation.run()
        assert run.error is None
        assert not simulation.post.under_way
        assert_equal(run.vector, STARTS[0])


@dataclass(frozen=True, kw_only=True)
class LatePush(StochasticGradientPush):
    """Reads a share only when it is due, so that some are unread regardless of timing."""

    overlap: int = 3

    async def _add_shares(self, node, due):
        state = node.state(PushSum)
        later = [entry for entry in state.owed if entry[0] > due]
        state.owed = [entry for entry in state.owed if entry[0] <= due]
        await super()._add_shares(node, due)
        state.owed = later


LATE = LatePush()


class LinearLoss(Quadratic):
    """Gradients do not depend on the parameters, so the exact mean does not depend on timing."""

    def loss(self, outputs, targets):
        return outputs.mean()


def exact_mean(experiment, steps):
    setup = ExperimentSetup(experiment)
    inputs = setup.data.train.inputs
    total = sum(inputs[b.indices(t)].mean(dim=0) for b in setup.batches for t in range(steps))
    return -0.05 * total / len(setup.batches)


def test_real_run_replay_and_resume_include_unread_shares(tmp_path):
    experiment = small_experiment(LATE, workers=2, steps=6, problem=LinearLoss())
    checkpoint = None
    for steps in (6, 12):
        experiment = replace(experiment, budget=Budget(samples=steps * 2 * 4))
        run = run_processes(experiment, tmp_path, checkpoint_every=1000, resume=checkpoint)
        assert run.error is None
        assert_equal(run.vector, exact_mean(experiment, steps))
        assert torch.equal(replay_run(experiment, tmp_path / "journals").vector, run.vector)
        entries = [e for path in tmp_path.glob("journals/*.journal") for e in read_journal(path)]
        assert any(entry.cause.kind is Kind.UNREAD for entry in entries)
        checkpoint = load_checkpoint(max(tmp_path.rglob("checkpoint.json")).parent)
        saved = saved_snapshots(checkpoint, range(2), ExperimentSetup(experiment))
        assert torch.equal(LATE.model(saved), run.vector)


def model_and_optimizer():
    model = nn.Linear(8, 1, bias=False, dtype=torch.double)
    nn.init.zeros_(model.weight)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def train_with_overlap(out):
    rank, _ = rank_and_size()
    model, sgd = model_and_optimizer()
    update = -0.1 * STARTS[:2].mean(dim=0)
    with distribute(model, sgd, method=LATE, record=out / "record", timeout=60) as optimizer:
        for step in range(1, 10):
            # Rank 0 finishes first, which must not affect the last steps of rank 1.
            if (rank, step) == (1, 8):
                wait_until(lambda: 0 in optimizer.node.departed)
            model(STARTS[rank]).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            if step == 4:
                with optimizer.consensus():
                    assert_equal(model.weight[0], step * update)
            if step == 6:
                optimizer.state_dict()
    assert_equal(model.weight[0], 9 * update)
    torch.save(model.weight[0].detach(), out / f"final-{rank}.pt")


@pytest.mark.linux
def test_distribute_and_its_replay_include_unread_shares(tmp_path):
    assert_fine(run_ranks(train_with_overlap, 2, tmp_path))
    replayed = replay_loop(tmp_path / "record", *model_and_optimizer(), method=LATE, workers=2)
    for rank in range(2):
        assert torch.equal(torch.load(tmp_path / f"final-{rank}.pt"), replayed)
