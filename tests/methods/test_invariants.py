from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from torch import Tensor

from offbeat.cluster import Cluster, Fault
from offbeat.core.messages import message
from offbeat.core.suspensions import PeerLost
from offbeat.experiments.experiment import Budget
from offbeat.methods import ADPSGD, StochasticGradientPush
from offbeat.methods.ad_psgd import Difference, Offer
from offbeat.methods.sgp import MIN_SENDING_WEIGHT, PushSum, Share
from offbeat.simulator.delivery import Post
from offbeat.simulator.simulation import Simulation
from offbeat.testing import Ledger, audited, check_conservation, check_ledger, random_cluster
from offbeat.topology import Complete, Graph, Ring
from tests.support.experiments import small_experiment

# Strongly connected, out-degrees 3, 1, 2, 1, 1: no weight stays at 1.
IRREGULAR = Graph(
    edges=((0, 1), (0, 2), (0, 3), (1, 2), (2, 3), (2, 0), (3, 4), (4, 0)), directed=True
)
PUSH = StochasticGradientPush(topology=IRREGULAR)
PUSH_LEDGER, PAIR_LEDGER = StochasticGradientPush.ledger, ADPSGD.ledger
SCHEDULES = 20


@pytest.mark.slow
def test_push_sum_mass_is_conserved_under_random_schedules_with_faults():
    check_ledger(PUSH, PUSH_LEDGER, workers=5, schedules=SCHEDULES)


@pytest.mark.slow
def test_the_ad_psgd_sum_is_conserved_under_random_schedules_with_faults():
    check_ledger(ADPSGD(topology=Ring()), PAIR_LEDGER, workers=5, schedules=SCHEDULES // 2)
    check_ledger(
        ADPSGD(topology=Complete()), PAIR_LEDGER, workers=4, schedules=SCHEDULES // 2, first=1000
    )


@pytest.mark.slow
@pytest.mark.parametrize(("method", "ledger"), [(PUSH, PUSH_LEDGER), (ADPSGD(), PAIR_LEDGER)])
def test_random_schedules_cover_all_fault_kinds_and_lose_messages(method, ledger):
    runs = []
    for seed in range(SCHEDULES // 2):
        simulation = audited(method, ledger, random_cluster(seed, 5), seed=seed)
        simulation.run()
        runs.append(simulation)
    kinds = {fault.kind for s in runs for fault in s.experiment.cluster.faults}
    assert kinds == {"crash", "leave", "join", "slow"}
    assert sum(bool(s.departed) for s in runs) > 3
    assert sum(bool(s.lost_messages) for s in runs) > 1
    assert all(torch.as_tensor(s.applied).abs().sum() > 0.1 for s in runs)
    assert sum(s.checks for s in runs) > len(runs) * 100


@pytest.mark.slow
def test_push_sum_weights_sum_to_the_number_of_workers_that_ever_took_part():
    for seed in range(10):
        simulation = audited(PUSH, PUSH_LEDGER, random_cluster(seed, 5), seed=seed)
        run = simulation.run()
        late = {f.rank for f in simulation.experiment.cluster.faults if f.kind == "join"}
        joined = {int(row["node"]) for row in run.trace.faults if row["kind"] == 2} & late
        mass = simulation.live() + simulation.in_flight_total() + simulation.lost()
        assert simulation.entered[-1] == 5 - len(late) + len(joined)
        assert mass[-1] == pytest.approx(float(simulation.entered[-1]), abs=1e-12)


def consensus_of_push_sum(steps, method=PUSH, cluster=None):
    """Return each worker's z after `steps` rounds without learning, its start and its weight."""
    cluster = cluster or Cluster(workers=5)
    starts = torch.randn(5, 8, generator=torch.Generator().manual_seed(0), dtype=torch.double)
    experiment = small_experiment(method, workers=5, steps=steps, lr=0.0, cluster=cluster)
    simulation = Simulation(experiment, initial=lambda rank: starts[rank])
    assert simulation.run().error is None
    weights = [node.state(PushSum).weight for node in simulation.nodes]
    weights = torch.tensor(weights, dtype=torch.double)
    x = torch.stack([node.parameters for node in simulation.nodes])
    return x / weights[:, None], starts, weights


def test_push_sum_on_an_irregular_digraph_converges_to_the_mean():
    z, starts, weights = consensus_of_push_sum(100)
    mean = starts.mean(dim=0)
    assert (weights - 1).abs().max() > 0.3
    torch.testing.assert_close(z, mean.expand(5, 8), rtol=0, atol=1e-5)
    x = z * weights[:, None]
    assert (x - mean).abs().max() > 0.1


@pytest.mark.slow
def test_push_sum_finds_the_mean_whatever_the_timing():
    for seed in range(4):
        cluster = random_cluster(seed, 5, faults=False)
        z, starts, _ = consensus_of_push_sum(80, cluster=cluster)
        torch.testing.assert_close(z, starts.mean(dim=0).expand(5, 8), rtol=0, atol=1e-4)


def test_push_sum_takes_its_gradients_at_the_unbiased_parameters():
    asked = []
    simulation = Simulation(small_experiment(PUSH, workers=5, steps=10))
    request = simulation.request_gradient

    def noting(task, gradient):
        node = task.node
        z = node.parameters / node.state(PushSum).weight
        asked.append(torch.equal(gradient.snapshot, z))
        request(task, gradient)

    simulation.request_gradient = noting
    assert simulation.run().error is None
    assert len(asked) >= 50
    assert all(asked)


@pytest.mark.parametrize(("kind", "at"), [("crash", 0.1), ("join", 3.99)])
def test_a_worker_that_receives_no_shares_keeps_a_minimum_weight_and_converges(kind, at):
    # On the one-peer exponential graph of four, only 0 and 3 are live. 3 sends to 0, but 0 does
    # not.
    faults = tuple(Fault(kind=kind, rank=rank, at=at) for rank in (1, 2))
    cluster = Cluster(workers=4, faults=faults)
    experiment = small_experiment(
        StochasticGradientPush(), cluster=cluster, budget=Budget(seconds=4)
    )
    simulation = Simulation(experiment)
    run = simulation.run()
    assert run.error is None
    drained = next(node for node in simulation.nodes if node.rank == 3)
    assert drained.round > 350
    weight = drained.state(PushSum).weight
    assert MIN_SENDING_WEIGHT / 2 <= weight < MIN_SENDING_WEIGHT
    # Its de-biased parameters, at which it computes gradients, have also converged.
    assert simulation.setup.evaluate(drained.parameters / weight)["loss"] < run.metrics[0].loss / 9
    assert run.metrics[-1].loss < run.metrics[0].loss / 150


def test_ad_psgd_without_learning_finds_the_mean():
    starts = torch.randn(6, 8, generator=torch.Generator().manual_seed(0), dtype=torch.double)
    experiment = small_experiment(ADPSGD(), workers=6, steps=150, lr=0.0)
    simulation = Simulation(experiment, initial=lambda rank: starts[rank])
    assert simulation.run().error is None
    x = torch.stack([node.parameters for node in simulation.nodes])
    torch.testing.assert_close(x, starts.mean(dim=0).expand(6, 8), rtol=0, atol=1e-3)


def test_a_crash_loses_the_mass_of_the_node_and_of_its_messages_in_flight():
    cluster = Cluster(workers=5, latency=0.05, faults=(Fault(kind="crash", rank=2, at=0.0331),))
    simulation = audited(PUSH, PUSH_LEDGER, cluster)
    assert simulation.run().error is None
    assert 2 in simulation.departed
    assert any(source == 2 for source, _, _ in simulation.lost_messages)
    assert any(to == 2 for _, to, _ in simulation.lost_messages)
    ids = [(to, id(lost)) for _, to, lost in simulation.lost_messages]
    assert len(ids) == len(set(ids))
    live = simulation.live()[-1]
    assert 0.5 < live < 4.9


@pytest.mark.slow
@pytest.mark.parametrize("method", [PUSH, ADPSGD(topology=Complete())], ids=repr)
@pytest.mark.parametrize("latency", [1e-4, 0.03])
def test_conservation_invariants_hold_when_nodes_rejoin(method, latency):
    plan = [
        ("crash", 1, 0.02),
        ("join", 1, 0.051),
        ("leave", 1, 0.09),
        ("join", 1, 0.13),
        ("join", 2, 0.04),
        ("crash", 2, 0.08),
        ("join", 2, 0.085),
        ("crash", 3, 0.07),
    ]
    faults = tuple(Fault(kind=kind, rank=rank, at=at) for kind, rank, at in plan)
    for seed in range(4):
        cluster = Cluster(workers=5, latency=latency, bandwidth=1e5, faults=faults)
        simulation = audited(method, method.ledger, cluster, seed=seed, steps=20)
        simulation.run()
        assert simulation.checks > 100
        assert simulation.departed == {3}
        # With 30 ms latency, a message to or from a departing node is always in flight.
        assert latency < 0.01 or simulation.lost_messages


def test_messages_from_a_worker_that_leaves_are_still_delivered():
    cluster = Cluster(workers=5, latency=0.02, faults=(Fault(kind="leave", rank=2, at=0.05),))
    simulation = audited(PUSH, PUSH_LEDGER, cluster)
    assert simulation.run().error is None
    assert 2 in simulation.departed
    assert all(source != 2 for source, _, _ in simulation.lost_messages)


# Each of these breaks conservation in a way that has been seen in published code.


@dataclass(frozen=True, kw_only=True)
class KeepsAll(StochasticGradientPush):
    """Forgets to scale what it keeps."""

    async def step(self, node):
        kept = node.parameters.clone()
        weight = node.state(PushSum).weight
        await super().step(node)
        node.mix(add=kept * 0.25)
        node.state(PushSum).weight += 0.25 * weight


@dataclass(frozen=True, kw_only=True)
class WeightSentLate(StochasticGradientPush):
    """Computes the shares from x before, but from w after, scaling by the self-weight."""

    async def step(self, node):
        push_sum = node.state(PushSum)
        gradient = await node.gradient(at=node.parameters / push_sum.weight)
        node.apply(gradient)
        peers = node.peers(self.topology)
        push_sum.weight *= peers.self_weight
        for peer, share in peers.out.items():
            node.send(peer, Share(node.parameters * share, push_sum.weight * share))
        node.mix(scale=peers.self_weight)
        for peer in peers.into:
            _, received = await node.recv(Share, source=peer)
            node.mix(add=received.parameters)
            push_sum.weight += received.weight


@dataclass(frozen=True, kw_only=True)
class RowStochastic(StochasticGradientPush):
    """Divides by its in-degree instead of its out-degree."""

    async def step(self, node):
        push_sum = node.state(PushSum)
        gradient = await node.gradient(at=node.parameters / push_sum.weight)
        node.apply(gradient)
        peers = node.peers(self.topology)
        share = 1 / (len(peers.into) + 1)
        for peer in peers.out:
            node.send(peer, Share(node.parameters * share, push_sum.weight * share))
        node.mix(scale=share)
        push_sum.weight *= share
        for peer in peers.into:
            _, received = await node.recv(Share, source=peer)
            node.mix(add=received.parameters)
            push_sum.weight += received.weight


@pytest.mark.parametrize("broken", [KeepsAll, WeightSentLate, RowStochastic])
def test_the_invariant_check_detects_push_sum_that_creates_or_loses_mass(broken):
    with pytest.raises(AssertionError, match=f"invariant of {broken.__name__} is violated by"):
        check_ledger(broken(topology=IRREGULAR), PUSH_LEDGER, workers=5, schedules=3)


@message
class Value:
    parameters: Tensor


@dataclass(frozen=True, kw_only=True)
class SwapsValues(ADPSGD):
    """Exchanges values instead of differences, which overwrites concurrent updates."""

    async def step(self, node):
        peer = node.rng.choice(sorted(node.peers(self.topology).out))
        node.send(peer, Offer(node.parameters))
        gradient = await node.gradient()
        try:
            _, answer = await node.recv(Value, source=peer)
            node.load(answer.parameters)
        except PeerLost:
            pass
        node.apply(gradient)

    async def answer(self, node):
        peer, offer = await node.recv(Offer)
        middle = (node.parameters + offer.parameters) / 2
        node.load(middle)
        node.send(peer, Value(middle))


@dataclass(frozen=True, kw_only=True)
class NotAtomic(ADPSGD):
    """Suspends between reading its parameters and changing them."""

    async def answer(self, node):
        peer, offer = await node.recv(Offer)
        middle = (node.parameters + offer.parameters) / 2
        delta = middle - offer.parameters
        await node.sleep(0.001)
        node.load(middle)
        node.send(peer, Difference(delta))


@pytest.mark.parametrize("broken", [SwapsValues, NotAtomic])
def test_the_invariant_check_detects_averaging_that_creates_or_loses_mass(broken):
    with pytest.raises(AssertionError, match=f"invariant of {broken.__name__} is violated by"):
        check_ledger(broken(topology=Complete()), PAIR_LEDGER, schedules=5)


def test_the_invariant_check_detects_a_runtime_that_drops_messages(monkeypatch):
    arrive = Post._arrive

    def dropping(self, link):
        if self.clock.now > 20_000_000 and len(link.queue) == 1:
            link.queue.clear()
        else:
            arrive(self, link)

    monkeypatch.setattr(Post, "_arrive", dropping)
    with pytest.raises(AssertionError, match="is violated by"):
        check_ledger(PUSH, PUSH_LEDGER, workers=5, schedules=3)


def test_the_invariant_check_fails_for_a_ledger_that_ignores_messages_in_flight():
    nothing = Ledger(held=lambda node: node.parameters, carried=lambda message: None)
    simulation = audited(StochasticGradientPush(topology=IRREGULAR), nothing, Cluster(workers=5))
    with pytest.raises(AssertionError, match=r"after \d+ ns: live"):
        simulation.run()


def test_check_conservation_uses_the_invariant_that_the_method_declares():
    check_conservation(PUSH, workers=5)
    with pytest.raises(AssertionError, match="invariant of KeepsAll is violated by"):
        check_conservation(KeepsAll(topology=IRREGULAR), workers=5)


@pytest.mark.slow
def test_the_gosgd_example_conserves_its_weights(monkeypatch):
    monkeypatch.syspath_prepend(str(Path(__file__).parents[2] / "examples"))
    from gosgd import GoSGD, Share, SumWeight

    def both(parameters, weight):
        return torch.cat([weight * parameters, parameters.new_tensor([weight])])

    ledger = Ledger(
        held=lambda node: both(node.parameters, node.state(SumWeight).value),
        carried=lambda message: (
            both(message.parameters, message.weight) if isinstance(message, Share) else None
        ),
    )
    check_ledger(GoSGD(probability=0.7), ledger, workers=5, schedules=10)
