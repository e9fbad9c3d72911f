"""Which random directions depend on the seed of the analyzed run."""

from dataclasses import replace

import pytest

from offbeat.analysis.runs import Settings, analyze, sharpness
from offbeat.methods import SGD
from offbeat.testing import simulated, small_experiment

SETTINGS = Settings(measures=("ball", "trace"), radii=(1.0,), directions=2, probes=2)


def quadratic(seed, lr=0.05):
    """Return a run whose Hessian is constant, so that only the directions affect its measures."""
    return simulated(small_experiment(SGD(), workers=1, steps=2, lr=lr, seed=seed))


def test_the_ball_and_the_trace_add_the_seed_of_the_run():
    first, second = (analyze(quadratic(seed), SETTINGS).summary() for seed in (0, 1))
    paired = analyze(quadratic(1, lr=0.01), SETTINGS).summary()
    shifted = analyze(quadratic(0), replace(SETTINGS, seed=1)).summary()
    for name in ("loss_change", "trace"):
        assert first[name] != pytest.approx(second[name])
        assert paired[name] == pytest.approx(second[name]) == shifted[name]


def test_studies_use_the_same_directions_for_every_seed():
    expected = analyze(quadratic(0), replace(SETTINGS, directions=16)).summary()
    assert sharpness(quadratic(1))["loss_change"] == pytest.approx(expected["loss_change"])
