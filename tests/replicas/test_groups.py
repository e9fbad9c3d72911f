"""Grouping, declarations, fallback and early stopping."""

from dataclasses import dataclass, replace
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from offbeat import methods
from offbeat.cluster import Cluster, Fault
from offbeat.compression import Half
from offbeat.experiments.config import build, experiment_parser, parse
from offbeat.experiments.experiment import Budget
from offbeat.optim import LARS
from offbeat.problems import Split, Supervised
from offbeat.replicas import execute, group_experiments, grouping, simulate_group
from offbeat.replicas.model import StackedModel, _uses_cross_entropy
from offbeat.simulator.simulation import Simulation
from offbeat.testing import check_method, check_replicas, fingerprint
from offbeat.testing.replicas import assert_same_run

from .cases import groupable, mlp, problem


def subclass(base, **members):
    return type("Custom", (base,), members)


def test_grouped_experiments_differ_only_in_learning_rate_momentum_and_weight_decay():
    def slow(factor):
        return Cluster(workers=3, slow={0: factor})

    experiments = [
        *groupable(rates=[0.1, {"momentum": 0.9}], cluster=slow(2.0)),
        *groupable(cluster=slow(2.0), seed=1),
        *groupable(rates=[{"weight_decay": 0.1}, {"dampening": 0.1}], cluster=slow(2.0)),
        *groupable(cluster=slow(3.0)),
        *groupable(cluster=slow(2.0), optimizer=LARS),
    ]
    state = torch.get_rng_state()
    assert group_experiments(experiments) == [[0, 1, 4], [2, 3], [5], [6, 7], [8, 9]]
    assert torch.equal(torch.get_rng_state(), state)


def test_problems_from_a_function_are_compared_by_its_arguments(pytestconfig):
    parser = experiment_parser("offbeat")
    common = [
        "--method=AsyncSGD",
        f"--problem={pytestconfig.rootpath}/examples/my_problem.py:spirals",
    ]
    changes = ["--optimizer.lr=0.1", "--problem.noise=0.5", "--optimizer.lr=0.2"]
    experiments = [build(parser, parse(parser, [*common, change])) for change in changes]
    assert group_experiments(experiments) == [[0, 2], [1]]


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"weight": torch.arange(3.0).double()},
        {"ignore_index": 0},
        {"reduction": "sum"},
        {"label_smoothing": 0.1},
    ],
)
def test_only_the_default_cross_entropy_module_takes_the_fast_path(options):
    task = problem(loss=nn.CrossEntropyLoss(**options))
    assert _uses_cross_entropy(task) == (not options)


class Wide(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.hidden = nn.Linear(784, width)
        self.out = nn.Linear(width, 10)

    def forward(self, inputs):
        return self.out(F.relu(self.hidden(inputs)))


def wide_sequential(width):
    return nn.Sequential(nn.Linear(784, width), nn.ReLU(), nn.Linear(width, 10))


@pytest.mark.parametrize(
    ("model", "width", "groups"),
    [(Wide, 64, [[0, 1]]), (Wide, 128, [[0], [1]]), (wide_sequential, 128, [[0, 1]])],
)
def test_a_large_model_has_replicas_only_if_it_needs_no_vmap(model, width, groups):
    data = Split(torch.rand(48, 784), torch.arange(48) % 10)
    task = Supervised(
        model_factory=partial(model, width),
        train=data,
        test=data,
        loss_function=F.cross_entropy,
        batch_size=4,
    )
    assert group_experiments([replace(each, problem=task) for each in groupable()]) == groups


def test_large_groups_are_split_evenly(monkeypatch):
    experiments = groupable(rates=[0.01 * k for k in range(1, 41)])
    assert [*map(len, group_experiments(experiments))] == [20, 20]
    monkeypatch.setattr(grouping, "MAX_CLUSTER_BYTES", 15 * 3 * 53 * 8)
    assert [*map(len, group_experiments(experiments))] == [14, 13, 13]


SINGLE = {
    "method subclass": {"method": subclass(methods.AsyncSGD)()},
    "inner subclass": {"method": methods.SlowMo(inner=subclass(methods.LocalSGD)())},
    "compressor subclass": {"method": methods.ChocoSGD(compressor=subclass(Half)())},
    "torch optimizer subclass": {"optimizer": subclass(torch.optim.SGD)},
    "offbeat optimizer subclass": {"optimizer": subclass(LARS)},
    "optimizer function": {"optimizer": lambda parameters, lr: torch.optim.SGD(parameters, lr)},
    "explicit backend": {"evaluator": "serial"},
    "target": {"budget": Budget(samples=100, accuracy=0.9)},
    "full batch": {"full_batch": True},
    "dropout": {"problem": problem(lambda: nn.Sequential(mlp(), nn.Dropout()))},
    "large model": {"problem": problem(lambda: nn.Linear(6, 30_000))},
    "branching loss": {"problem": problem(loss=lambda o, y: max(o.mean(), o.std()))},
    "broken model": {"problem": problem(lambda: nn.Linear(7, 3))},
}


@pytest.mark.parametrize("name", SINGLE)
def test_unsupported_experiments_are_not_grouped(name):
    assert group_experiments(groupable(**SINGLE[name])) == [[0], [1]]


def test_exactly_the_listed_methods_lack_replica_support():
    supported = grouping.method_supports_replicas
    assert {name for name, kind in methods.METHODS.items() if not supported(kind())} == {
        "RingAllReduceSGD",
        "DeMo",
        "SparseLoCo",
        "DESLOC",
        "SPARTA",
        "RingleaderASGD",
        "FedAvg",
        "FedProx",
        "SCAFFOLD",
        "PowerSGD",
        "DecoupledDiLoCo",
        "SparseAsyncSGD",
        "CompressedAllReduceSGD",
        "ChocoSGD",
    }


def test_method_and_optimizer_subclasses_can_declare_replica_support():
    method = subclass(methods.AsyncSGD, supports_replicas=True)()
    optimizer = subclass(LARS, supports_replicas=True)
    assert group_experiments(groupable(method, optimizer=optimizer)) == [[0, 1]]
    check_replicas(method, optimizer)


@dataclass(frozen=True, kw_only=True)
class Clipped(methods.AsyncSGD):
    supports_replicas = True
    serial = None

    async def exchange(self, node, gradient, versions):
        await super().exchange(node, gradient / gradient.norm().clamp(min=1), versions)


class Noisy(torch.optim.SGD):
    supports_replicas = True

    def step(self):
        self.param_groups[0]["params"][0].grad.add_(torch.rand(()))
        super().step()


@pytest.mark.slow
def test_conformance_suite_rejects_false_declarations_of_replica_support():
    with pytest.raises(AssertionError, match="Clipped declares supports_replicas, but"):
        check_method(Clipped())
    for base in methods.SparseAsyncSGD, methods.RingAllReduceSGD:
        with pytest.raises(AssertionError, match="Custom declares"):
            check_replicas(subclass(base, supports_replicas=True)())
    with pytest.raises(AssertionError, match="SGD with Noisy declares"):
        check_replicas(methods.SGD(), Noisy)


def test_an_invalid_setting_fails_only_its_own_cell():
    experiments = groupable(rates=(0.1, -1.0))
    run, message = simulate_group(experiments)
    assert fingerprint(run) == fingerprint(Simulation(experiments[0]).run())
    assert "Invalid learning rate" in getattr(message, "error", message)


def test_a_metric_that_rejects_a_diverged_model_fails_only_that_cell():
    def strict(outputs, targets):
        if not outputs.abs().max() < 1e6:
            raise ValueError("out of range")
        return F.cross_entropy(outputs, targets)

    experiments = groupable(rates=(0.1, 1e30), problem=problem(metrics={"strict": strict}))
    run, message = simulate_group(experiments)
    assert run.stop == "samples"
    assert message.startswith("ValueError: out of range (test_groups.py:")


def test_a_node_failure_is_reported_as_in_single_runs():
    cluster = Cluster(workers=3, faults=(Fault(kind="crash", rank=1, at=0.02),))
    experiments = groupable(methods.AllReduceSGD(), cluster=cluster)
    for run, experiment in zip(simulate_group(experiments), experiments, strict=True):
        assert run.stop == "error"
        assert_same_run(run, Simulation(experiment).run())


def test_unrelated_experiments_run_separately():
    first, second = groupable()
    second = replace(second, seed=1)
    assert fingerprint(simulate_group([first, second])[1]) == fingerprint(Simulation(second).run())


def test_early_stopped_replicas_match_single_runs_and_compute_no_more_gradients(monkeypatch):
    def rule(limits, index, metrics):
        return len(metrics) == limits[index]

    limits, widths, losses = (2, 99, 3), [], StackedModel.losses
    method = methods.StochasticGradientPush(overlap=1)
    experiments = groupable(method, (0.1, 0.05, 0.01), steps=16)
    singles = [
        simulate_group([experiment], should_stop=partial(rule, [limit]))[0]
        for experiment, limit in zip(experiments, limits, strict=True)
    ]

    def counted(model, parameters, *batch):
        widths.append(parameters[0].shape[1])
        return losses(model, parameters, *batch)

    monkeypatch.setattr(StackedModel, "losses", counted)
    monkeypatch.delattr(execute, "_simulate")
    runs = simulate_group(experiments, should_stop=partial(rule, limits))
    assert [run.stop for run in runs] == ["early", "samples", "early"]
    assert [run.experiment for run in runs] == experiments
    assert list(dict.fromkeys(widths[1:])) == [3, 2, 1]  # The first call checks the model.
    for run, single in zip(runs, singles, strict=True):
        assert_same_run(run, single)


@pytest.mark.parametrize("rates", [(0.1,), (0.1, 0.2)])
@pytest.mark.parametrize("error", [KeyboardInterrupt, KeyError])
def test_interrupts_and_errors_in_the_stop_rule_propagate(rates, error):
    def rule(index, metrics):
        if len(metrics) == 2:
            raise error

    with pytest.raises(error):
        simulate_group(groupable(rates=rates), should_stop=rule)
