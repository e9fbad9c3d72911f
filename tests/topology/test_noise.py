"""Effective neighbors and the convergence rates of the isotropic quadratic."""

import functools

import pytest
import torch

import offbeat
from offbeat import topology as graphs
from offbeat.methods import StochasticGradientPush
from offbeat.problems import SparseRegression
from offbeat.topology.noise import effective_neighbors, quadratic_rate

STAR = graphs.MetropolisHastings(topology=graphs.Star())


# From the formulas of epfml/topology-in-decentralized-learning (8674c3f), in random_walks.py and
# random_isotropic_quadratics.py.
@pytest.mark.parametrize(
    ("topology", "neighbors", "rate"),
    [
        (STAR, 2.3229308, 0.029630064),
        (graphs.Ring(), 6.6010963, 0.033969953),
        (graphs.OnePeerExponential(), 7.8010726, 0.034326913),
        (graphs.MetropolisHastings(topology=graphs.TwoCliques()), 9.5084595, 0.034084179),
        (graphs.Complete(), 16, 0.034625),
    ],
)
def test_effective_neighbors_and_rates_match_vogels_et_al(topology, neighbors, rate):
    assert effective_neighbors(topology, 16, 0.9) == pytest.approx(neighbors)
    assert quadratic_rate(topology, 16, 0.02, 200) == pytest.approx(rate)


@pytest.mark.parametrize("size", [1, 2, 16])
def test_a_ring_converges_like_a_batch_of_its_effective_neighbors(size):
    lr, noise = 0.05, 20
    rate = quadratic_rate(graphs.Ring(), size, lr, noise)
    neighbors = effective_neighbors(graphs.Ring(), size, (1 - lr) ** 2 / (1 - rate))
    assert 1 - rate == pytest.approx((1 - lr) ** 2 + (noise - 1) * lr**2 / neighbors)


def test_simulated_gossip_training_converges_as_quadratic_rate_predicts():
    workers, steps, lr, dimension = 8, 120, 0.02, 198
    run = offbeat.simulate(
        StochasticGradientPush(topology=graphs.Ring()),
        SparseRegression(network="linear", dimension=dimension, samples=960, batch_size=1),
        cluster=offbeat.Cluster(workers=workers),
        optimizer=functools.partial(torch.optim.SGD, lr=lr),
        budget=offbeat.Budget(samples=workers * steps),
    )
    measured = 1 - run.metrics[-1]["distance_to_truth"] ** (2 / steps)
    # A lone worker diverges at this learning rate, and exact gradients would be 35% faster.
    assert measured == pytest.approx(quadratic_rate(graphs.Ring(), workers, lr, 200), rel=0.1)


def test_decay_of_one_and_weights_that_are_not_doubly_stochastic_are_refused():
    with pytest.raises(ValueError, match="decay is 1;"):
        effective_neighbors(graphs.Ring(), 4, 1)
    with pytest.raises(ValueError, match="Star is not doubly stochastic"):
        quadratic_rate(graphs.Star(), 4, 0.1, 2)
