"""Simulated round times and crossover bandwidths agree with their closed forms."""

import functools
import itertools

import pytest
import torch
from torch import nn

from benchmarks.accuracy import simulated_rounds
from offbeat.cluster import Cluster, Constant
from offbeat.experiments.experiment import Budget, Experiment
from offbeat.methods import DPSGD, AllReduceSGD, StochasticGradientPush
from offbeat.problems import Split, Supervised
from offbeat.simulator.simulation import Simulation

pytestmark = pytest.mark.slow

MEGABIT_100 = 12.5e6  # bytes per second


class Large(nn.Module):
    """A model with a tenth of the benchmark's parameters, only one of which affects the output."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(600_000))

    def forward(self, inputs):
        return inputs * self.weight[:1]


def period(method, rounds):
    """Return the seconds per round of a built-in method, as if on 100 Mbit/s links.

    Model size and bandwidth are both a tenth of the benchmark's, so messages take equally long.
    """
    data = Split(torch.ones(640, 1), torch.ones(640, 1))
    experiment = Experiment(
        method=method,
        problem=Supervised(
            model_factory=Large,
            train=data,
            test=data,
            loss_function=nn.functional.mse_loss,
            batch_size=4,
        ),
        cluster=Cluster(
            workers=16,
            compute=Constant(seconds=0.1),
            latency=1e-4,
            bandwidth=MEGABIT_100 / 10,
        ),
        optimizer=functools.partial(torch.optim.SGD, lr=0.1),
        budget=Budget(samples=rounds * 64),
        evaluator="serial",
        evaluate_every=10_000,
    )
    run = Simulation(experiment).run()
    assert run.error is None
    ends = run.trace.gradients["end_ns"]
    assert len(ends) == rounds * 16
    return (ends.max() - ends.min()) / 1e9 / (rounds - 1)


def test_all_reduce_sgd_round_matches_the_closed_form():
    assert simulated_rounds.PARAMETERS == 6_000_000
    measured = period(AllReduceSGD(), 2)
    assert measured == pytest.approx(simulated_rounds.closed_form("ring", MEGABIT_100), rel=1e-3)
    assert measured == pytest.approx(simulated_rounds.simulated("ring", MEGABIT_100), rel=1e-3)


def test_stochastic_gradient_push_round_matches_the_closed_form():
    measured = period(StochasticGradientPush(), 2)
    assert measured == pytest.approx(simulated_rounds.closed_form("SGP", MEGABIT_100), rel=1e-3)
    assert measured == pytest.approx(simulated_rounds.simulated("SGP", MEGABIT_100), rel=1e-3)


def test_d_psgd_round_matches_the_closed_form():
    measured = period(DPSGD(), 3)
    assert measured == pytest.approx(simulated_rounds.closed_form("D-PSGD", MEGABIT_100), rel=1e-3)


def test_server_is_slowest_and_gossip_fastest_at_100_mbit():
    seconds = {
        scheme: simulated_rounds.simulated(scheme, MEGABIT_100)
        for scheme in simulated_rounds.SCHEMES
    }
    order = ["server", "direct", "tree", "ring", "SGP"]
    assert sorted(order, key=lambda scheme: -seconds[scheme]) == order
    for scheme in simulated_rounds.SCHEMES:
        form = simulated_rounds.closed_form(scheme, MEGABIT_100)
        assert seconds[scheme] == pytest.approx(form, rel=1e-4)
    # D-PSGD sends two models per round, and ring all-reduce sends 15/8.
    assert seconds["ring"] < seconds["D-PSGD"] < seconds["tree"]


def by_formula(S, n=16, c=0.1, L=1e-4):
    """Return the crossover bandwidths for messages of S bytes, solved from the closed forms."""
    return {
        ("ring", "whole-ring"): S * (n - 1) * (1 - 2 / n) / ((n - 1) * L),
        ("ring", "direct"): S * (n - 1) * (1 - 2 / n) / ((n - 1) * L),
        ("ring", "tree"): S * (8 - 2 * (n - 1) / n) / ((2 * (n - 1) - 8) * L),
        ("ring", "server"): S * (n - 2 * (n - 1) / n) / ((2 * (n - 1) - 2) * L),
        ("whole-ring", "server"): S / ((n - 3) * L),
        ("direct", "server"): S / ((n - 3) * L),
        ("tree", "server"): S * (n - 8) / (6 * L),
        ("ring", "D-PSGD"): S * (2 / n) / (c + (2 * (n - 1) - 1) * L),
        ("SGP", "D-PSGD"): S / c,
    }


def test_crossover_bandwidths_match_the_closed_forms():
    expected = by_formula(S=24e6)
    for pair in itertools.combinations(simulated_rounds.SCHEMES, 2):
        if pair in expected:
            around = expected[pair] / 1.01, expected[pair] * 1.01
            one, other = (
                [simulated_rounds.simulated(scheme, b) for b in around] for scheme in pair
            )
            assert (one[0] - other[0]) * (one[1] - other[1]) < 0, pair
        else:
            assert simulated_rounds.crossing(*pair, simulated_rounds.simulated) is None, pair
