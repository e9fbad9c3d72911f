"""Check the results in benchmarks/results/digits.md against the simulator."""

from __future__ import annotations

import dataclasses
import functools
import re
from pathlib import Path

import pytest
import torch

from offbeat.cli.spec import build_from_spec
from offbeat.cluster import Cluster
from offbeat.core.method import Method
from offbeat.experiments.config import build, experiment_parser, parse
from offbeat.experiments.experiment import Budget, Experiment
from offbeat.methods import METHODS
from offbeat.testing import simulated

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/reference/methods.md").read_text()
RESULTS = (ROOT / "benchmarks/results/digits.md").read_text()
# Name, learning rate, accuracy, then seconds and samples to the target.
ROW = re.compile(
    r"^\| (\w+) \| ([\d.]+)\*? \| [\d.]+% \| (?:[\d.]+|not reached) \| ([\d,]*)", re.MULTILINE
)
ROWS = {
    name: (float(rate), int(samples.replace(",", "")) if samples else None)
    for name, rate, samples in ROW.findall(RESULTS)
}
VARIANTS = {
    "StochasticGradientPush(overlap=1)": (1, 22_000),
    "SlowMo(inner=StochasticGradientPush(overlap=1))": (1, 16_000),
    "DelayAdaptiveSGD(threshold=16,late=drop)": (0.03, 26_000),
    "AccumulatedAsyncSGD(global_accumulation=1,local_accumulation=4)": (0.03, None),
    "ElasticAveragingSGD": (0.1, 36_000),
    "Downpour": (0.03, 28_000),
}
"""The tuned learning rate and the samples to the target of settings that the page leaves out."""
OPTIMIZERS = {
    "ElasticAveragingSGD": functools.partial(torch.optim.SGD, momentum=0.9, nesterov=True),
    "Downpour": torch.optim.Adagrad,
}
"""The optimizers of the variants. All others use plain SGD."""
TARGET = 0.93
EVERY = 2000
"""Samples between evaluations, as in the page's runs."""


def experiment(name: str, rate: float, samples: int) -> Experiment:
    parser = experiment_parser("offbeat")
    options = ["--config", str(ROOT / "examples/digits.yaml"), "--method", name]
    return dataclasses.replace(
        build(parser, parse(parser, options)),
        optimizer=functools.partial(torch.optim.SGD, lr=rate),
        budget=Budget(samples=samples, accuracy=TARGET),
        evaluate_every=EVERY,
        evaluate_on="test",
    )


def assert_about(samples: int, printed: int) -> None:
    """Allow for rounding: PowerSGD needs 12,000 samples on one processor and 18,000 on another."""
    assert 0.6 * printed <= samples <= 1.6 * printed


def test_the_methods_page_lists_every_method_in_registry_order():
    assert list(ROWS) == list(METHODS)
    assert [name for name in METHODS if f"`{name}`" not in PAGE] == []
    missed = [name for name, (_, samples) in ROWS.items() if samples is None]
    assert missed == ["SGD", "SparseAsyncSGD"]


# One method per family. The conformance checks cover every method in less time.
@pytest.mark.slow
@pytest.mark.parametrize(
    "name", {METHODS[name].family: name for name in METHODS if name != "SGD"}.values()
)
def test_methods_reach_the_target_in_about_the_documented_samples(name: str):
    rate, printed = ROWS[name]
    # Slightly more than the page's budget, because other processors round differently.
    run = simulated(experiment(name, rate, 80_000))
    assert run.stop == "accuracy"
    reached = run.reached(TARGET)
    assert reached is not None
    assert printed is not None
    assert_about(reached.samples, printed)


@pytest.mark.slow
@pytest.mark.parametrize("name", VARIANTS)
def test_variants_reach_the_target_in_about_the_measured_samples(name: str):
    rate, printed = VARIANTS[name]
    variant = dataclasses.replace(
        experiment("SGD", rate, 80_000 if printed else 60_000),
        method=build_from_spec(name, Method),
        optimizer=functools.partial(OPTIMIZERS.get(name, torch.optim.SGD), lr=rate),
    )
    reached = simulated(variant).reached(TARGET)
    assert (reached is None) == (printed is None)
    if reached is not None and printed is not None:
        assert_about(reached.samples, printed)


def test_sgd_reaches_the_target_when_one_worker_has_all_the_data():
    alone = dataclasses.replace(experiment("SGD", 0.1, 60_000), cluster=Cluster(workers=1))
    assert simulated(alone).stop == "accuracy"
