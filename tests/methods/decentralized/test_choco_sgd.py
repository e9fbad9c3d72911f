"""CHOCO-SGD: its matrix form, its invariants, and convergence where naive compression fails."""

from dataclasses import dataclass, field
from typing import ClassVar

import pytest
import torch

from offbeat.compression import (
    E3M0,
    QSGD,
    Compressed,
    Compressor,
    Half,
    Identity,
    RandomK,
    Sign,
    TopK,
)
from offbeat.core.messages import codec_of
from offbeat.core.method import Method
from offbeat.methods import DPSGD, ChocoSGD, StochasticGradientPush
from offbeat.methods.choco_sgd import Copies
from offbeat.simulator.simulation import Simulation
from offbeat.testing import Quadratic, simulated
from offbeat.topology import (
    Complete,
    DirectedRing,
    Graph,
    MetropolisHastings,
    OnePeerExponential,
    RandomMatching,
    Ring,
    Star,
    Topology,
    WeightedGraph,
)
from offbeat.topology.mixing import mixing_matrix
from offbeat.training.experiment_setup import ExperimentSetup
from tests.support.experiments import small_experiment

LOSSY = [TopK(fraction=0.25), RandomK(fraction=0.5), Sign(), QSGD(bits=2, bucket=8, unbiased=False)]
SYMMETRIC = WeightedGraph(
    weights=((0.5, 0.3, 0, 0.2), (0.3, 0.6, 0.1, 0), (0, 0.1, 0.7, 0.2), (0.2, 0, 0.2, 0.6))
)


def close(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=1e-10)


def spread(workers=4):
    """Return different initial parameters (n, d) for the workers."""
    generator = torch.Generator().manual_seed(1)
    return torch.randn(workers, 8, generator=generator, dtype=torch.float64)


def begun(method, starts, **settings):
    planned = small_experiment(method, workers=len(starts), **settings)
    return planned, Simulation(planned, initial=lambda rank: starts[rank])


def ended(simulation):
    """Run the simulation, and return all workers' final parameters (n, d)."""
    assert simulation.run().error is None
    return torch.stack([node.parameters for node in simulation.nodes])


def gradients_by_hand(planned):
    setup = ExperimentSetup(planned)
    A, b = setup.data.train.inputs, setup.data.train.targets

    def gradients(x, step):
        rows = [setup.batches[rank].indices(step) for rank in range(len(x))]
        pairs = zip(rows, x, strict=True)
        return torch.stack([A[r].T @ (A[r] @ y - b[r]) / len(r) for r, y in pairs])

    return gradients


# Reference compressors for the rows of x (n, d), written from the compressors' docstrings.


def top(x, k):
    kept = torch.zeros_like(x)
    for row, values in zip(kept, x, strict=True):
        largest = values.abs().argsort(descending=True)[:k]
        row[largest] = values[largest]
    return kept


def signs(x):
    """Sign compression with one scale for each of four two-element tensors."""
    parts = x.view(len(x), 4, 2)
    return (parts.abs().mean(dim=2, keepdim=True) * parts.sign()).view_as(x)


def four_bits(x):
    """Round to the nearest of 0 and +-2^-k times the largest magnitude, for k up to 6."""
    powers = torch.tensor([0.0, *(2.0**-k for k in range(7)), *(-(2.0**-k) for k in range(7))])
    levels = x.abs().amax(dim=1, keepdim=True) * powers.double()
    return levels.gather(1, (x[:, :, None] - levels[:, None]).abs().argmin(dim=2))


@pytest.mark.parametrize("topology", [Ring(), SYMMETRIC], ids=["ring", "weights"])
@pytest.mark.parametrize(
    ("compressor", "Q"),
    [
        (TopK(fraction=0.25), lambda x: top(x, 2)),
        (Sign(), signs),
        (Half(), lambda x: torch.from_numpy(x.numpy().astype("float16").astype("float64"))),
        (E3M0(), four_bits),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, Compressor) else "",
)
def test_choco_sgd_matches_its_matrix_form(topology, compressor, Q):
    method = ChocoSGD(topology=topology, compressor=compressor, gamma=0.3)
    starts = spread()
    planned, simulation = begun(method, starts, steps=10, momentum=0.5)
    gradients = gradients_by_hand(planned)
    W = torch.from_numpy(mixing_matrix(topology, 4))
    x, copies, m = starts, torch.zeros_like(starts), torch.zeros_like(starts)
    for step in range(10):
        m = 0.5 * m + gradients(x, step)
        half = x - 0.05 * m
        copies = copies + Q(half - copies)
        x = half + 0.3 * (W - torch.eye(4)) @ copies
    close(ended(simulation), x)
    for node in simulation.nodes:
        held = node.state(Copies).of
        assert set(held) == {node.rank, *node.peers(topology).into}
        for rank, copy in held.items():
            close(copy, copies[rank])


@pytest.mark.parametrize("topology", [Ring(), SYMMETRIC, Complete()], ids=str)
def test_choco_sgd_without_compression_at_gamma_one_gossips_after_the_step(topology):
    starts = spread()
    method = ChocoSGD(topology=topology, compressor=Identity(), gamma=1.0)
    planned, simulation = begun(method, starts, steps=8)
    gradients = gradients_by_hand(planned)
    W = torch.from_numpy(mixing_matrix(topology, 4))
    x = starts
    for step in range(8):
        x = W @ (x - 0.05 * gradients(x, step))
    found = ended(simulation)
    close(found, x)
    # This equals SGP on the same topology, but not D-PSGD, which gossips before the step.
    close(found, ended(begun(StochasticGradientPush(topology=topology), starts, steps=8)[1]))
    before = ended(begun(DPSGD(topology=topology), starts, steps=8)[1])
    assert (found - before).abs().max() > 1e-4
    # With a learning rate of zero, the order does not matter.
    still, gossip = (
        ended(begun(m, starts, steps=8, lr=0.0)[1]) for m in (method, DPSGD(topology=topology))
    )
    close(still, gossip)


@pytest.mark.parametrize("compressor", LOSSY, ids=str)
def test_gossip_preserves_the_mean_and_public_copies_agree(compressor):
    starts = spread()
    method = ChocoSGD(compressor=compressor, gamma=0.2)
    _, simulation = begun(method, starts, steps=12, lr=0.0)
    close(ended(simulation).mean(dim=0), starts.mean(dim=0))
    for node in simulation.nodes:
        for rank, copy in node.state(Copies).of.items():
            assert torch.equal(copy, simulation.nodes[rank].state(Copies).of[rank])


@dataclass(frozen=True, kw_only=True)
class BareGossip(Method):
    """x_i <- x_i - lr g_i, then x_i <- x_i + gamma sum_j W_ij (Q(x_j) - Q(x_i)), without copies."""

    topology: Topology = field(default_factory=Ring)
    compressor: Compressor = field(default_factory=TopK)
    gamma: float = 0.2
    messages: ClassVar = (Compressed,)
    synchronous: ClassVar = True

    async def step(self, node):
        gradient = await node.gradient()
        node.apply(gradient)
        peers = node.peers(self.topology)
        own = self.compressor.compress(node.parameters, node.layout, node.rng)
        for peer in peers.out:
            node.send(peer, own)
        mine, drift = self.compressor.decompress(own, node.layout), torch.zeros(8).double()
        for peer in peers.into:
            _, received = await node.recv(Compressed, source=peer)
            theirs = self.compressor.decompress(received, node.layout)
            drift += peers.out[peer] * (theirs - mine)
        node.mix(add=self.gamma * drift)


@pytest.mark.slow
@pytest.mark.parametrize("compressor", LOSSY, ids=str)
def test_choco_sgd_reaches_consensus_where_naive_compressed_gossip_does_not(compressor):
    starts = spread()

    def apart(method):
        x = ended(begun(method, starts, steps=60, lr=0.0)[1])
        return (x - starts.mean(dim=0)).norm().item()

    assert apart(ChocoSGD(compressor=compressor)) < 0.02
    assert apart(BareGossip(compressor=compressor)) > 0.1


@pytest.mark.slow
def test_choco_sgd_matches_uncompressed_gossip_on_heterogeneous_data():
    # Each worker's 16 samples have a different optimum, and form one minibatch.
    problem = Quadratic(noise=1.0, batch_size=16)

    def found(method, lr):
        planned = small_experiment(method, problem=problem, steps=round(15 / lr), lr=lr)
        return ended(Simulation(planned))

    def off(x):
        return (x - problem.optimum()).norm(dim=1).max().item()

    compressor = TopK(fraction=0.25)
    choco = found(ChocoSGD(compressor=compressor), 0.2)
    whole = found(ChocoSGD(compressor=Identity()), 0.2)
    torch.testing.assert_close(choco, whole, rtol=0, atol=1e-3)
    assert off(found(ChocoSGD(compressor=compressor), 0.1)) < 0.7 * off(choco) < 0.25
    assert off(found(BareGossip(compressor=compressor), 0.1)) > 1.0


@pytest.mark.slow
def test_strong_compression_needs_a_small_gamma():
    starts = spread()

    def apart(gamma):
        method = ChocoSGD(compressor=TopK(fraction=0.01), gamma=gamma)  # One number of eight.
        x = ended(begun(method, starts, steps=150, lr=0.0)[1])
        return (x - x.mean(dim=0)).norm().item()

    assert apart(0.1) < 1e-3
    assert not apart(1.0) < 1.0


def test_messages_have_the_size_of_the_compressed_differences():
    # One of the eight doubles and its index, sent to both neighbors.
    messages = simulated(small_experiment(ChocoSGD(), steps=3)).trace.messages
    assert set(messages["bytes"]) == {codec_of(Compressed).header.size + 8 + 4}
    assert len(messages) == 3 * 4 * 2


@pytest.mark.parametrize(
    ("method", "text"),
    [
        (ChocoSGD(gamma=0.0), "gamma is 0; it must be above 0 and at most 1"),
        (ChocoSGD(gamma=1.5), "gamma is 1.5; it must be above 0 and at most 1"),
        (ChocoSGD(compressor=QSGD(bits=2)), r"contractive compressor, but got QSGD\(bits=2, .*\);"),
        (ChocoSGD(topology=OnePeerExponential()), "OnePeerExponential is time-varying"),
        (ChocoSGD(topology=RandomMatching()), "RandomMatching is time-varying"),
        (ChocoSGD(topology=Star()), "CHOCO-SGD cannot use Star with 4 workers: row 0 .* sums to"),
        (ChocoSGD(topology=DirectedRing()), "DirectedRing with 4 workers is asymmetric"),
        (ChocoSGD(topology=Graph(edges=((0, 1), (2, 3)))), "does not connect 4 workers"),
    ],
)
def test_bad_settings_are_refused(method, text):
    with pytest.raises(ValueError, match=text):
        method.validate(4)


def test_metropolis_hastings_weights_make_a_star_topology_valid():
    ChocoSGD(topology=MetropolisHastings(topology=Star())).validate(4)
