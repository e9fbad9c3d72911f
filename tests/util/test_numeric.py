"""Computed numbers, arrays and tensors mean what they say."""

import dataclasses
import math
import re
from functools import partial

import numpy as np
import pytest
import torch

import offbeat
from offbeat import Budget, analysis, cluster, compression, hogwild, methods, problems, topology
from offbeat.cli import main
from offbeat.methods import AllReduceSGD, LocalSGD, staleness
from offbeat.schedule import Constant, Cosine, Polynomial, Steps
from offbeat.simulator.building import default_parts

SMALL = {
    "problem": problems.LeastSquares(dimension=4, samples=64, batch_size=4),
    "cluster": offbeat.Cluster(workers=2),
    "budget": Budget(samples=128),
    "evaluate_every": 128,
}
FRACTIONAL = re.compile(
    r"Budget\.samples|Experiment\.(evaluate_every|delay)|DropBeyond\.limit|"
    r"FedBuff\.(local_steps|concurrency)|\w+\.local_epochs|"
    r"(StochasticGradientPush|DecoupledDiLoCo)\.overlap|\w+\.(warmup|total|milestones|splitting|"
    r"bound|threshold|delay_threshold|start|warm_start|outer_warmup|quorum|min_workers|backups)"
)
DATA = problems.Split(torch.zeros(4, 2), torch.zeros(4))
REQUIRED = {
    Budget: {"seconds": 1},
    offbeat.Experiment: default_parts() | {"method": LocalSGD(), "delay_std": 1.0},
    cluster.Fault: {"kind": "crash", "at": 1},
    cluster.Site: {"name": "a"},
    cluster.Outage: {"at": 1, "until": 2},
    problems.Supervised: {"model_factory": list, "train": DATA, "test": DATA, "batch_size": 1},
    problems.Objective: {"function": sum, "start": [1.0]},
    problems.CSV: {"path": "a.csv"},
    problems.LIBSVM: {"train": "a.svm"},
    problems.MNIST: {"network": "course-lenet"},
    problems.FashionMNIST: {"network": "course-lenet"},
    problems.ImageFolder: {"path": "a"},
}
BASES = (
    offbeat.Method,
    problems.Problem,
    problems.Partition,
    topology.Topology,
    compression.Compressor,
    staleness.StalenessRule,
    hogwild.SparseProblem,
)


def integer_fields():
    """Yield the integer fields of all built-in settings, with their classes."""
    classes = {*REQUIRED, offbeat.Cluster, hogwild.Settings, analysis.Settings}
    classes |= {Constant, Cosine, Polynomial, Steps, *methods.METHODS.values()}
    for module in (compression, hogwild, problems, staleness, topology):
        members = (getattr(module, name) for name in getattr(module, "__all__", dir(module)))
        classes |= {cls for cls in members if isinstance(cls, type) and issubclass(cls, BASES)}
    for cls in filter(dataclasses.is_dataclass, classes):
        for field in dataclasses.fields(cls):
            if re.fullmatch(r"(<class 'int'>|int|tuple\[int, ...\])( \| None)?", str(field.type)):
                yield cls, field


def test_every_integer_field_takes_a_nearly_whole_number_and_names_a_fraction():
    def made(number):
        is_tuple = "tuple" in str(field.type)
        value = vars(cls(**REQUIRED.get(cls, {}) | {field.name: (number,) if is_tuple else number}))
        return value[field.name][0] if is_tuple else value[field.name]

    fields = list(integer_fields())
    assert len(fields) > 200
    for cls, field in fields:
        name = f"{cls.__name__}.{field.name}"
        whole = int(field.default) if isinstance(field.default, int) and field.default else 4
        for number in (whole * (1 - 1e-10), np.float32(whole), torch.tensor(float(whole))):
            assert repr(made(number)) == repr(whole), name
        if FRACTIONAL.fullmatch(name):
            assert made(whole + 0.5) == whole + 0.5, name
        else:
            with pytest.raises(ValueError, match=rf"{field.name} is {whole}\.5; pass an integer"):
                made(whole + 0.5)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: LocalSGD(local_steps=8.000001), "local_steps is 8.000001"),
        (lambda: methods.StaleSynchronousSGD(bound=math.nan), "bound is nan"),
        (lambda: methods.DESLOC(state_steps={"exp_avg": 2.5}), "state_steps is 2.5"),
        (lambda: offbeat.simulate(LocalSGD(), delay=2.5), "delay is 2.5; .* set delay_std"),
        (lambda: offbeat.compare_methods([LocalSGD()], seeds=[0.5]), "seeds is 0.5"),
        (lambda: offbeat.compare_methods([LocalSGD()], seeds=range(10**12)), "limit is 100,000"),
    ],
)
def test_other_numbers_are_refused(make, message):
    with pytest.raises(ValueError, match=message):
        make()


def test_too_many_seeds_are_a_usage_error(capsys):
    assert main(["compare", "AsyncSGD", "--num_seeds", str(10**12)]) == 2
    assert "seeds; the limit is 100,000" in capsys.readouterr().err


def test_only_the_inherited_fields_of_a_subclass_are_converted():
    @dataclasses.dataclass(frozen=True, kw_only=True)
    class Own(methods.DiLoCo):
        own: int = 1
        outer_warmup: int = 0

    method = Own(local_steps=4.0, own=2.5, outer_warmup=1.0)
    assert repr((method.local_steps, method.own, method.outer_warmup)) == "(4, 2.5, 1.0)"
    assert Own(local_steps=math.sqrt).local_steps is math.sqrt


@dataclasses.dataclass(frozen=True, kw_only=True)
class MeanPeriod(LocalSGD):
    def agreed(self, round):
        return (round + 1) // self.local_steps > round // self.local_steps


@dataclasses.dataclass(frozen=True, kw_only=True)
class DeclaredPeriod(MeanPeriod):
    local_steps: float = 2.5


def test_a_subclass_of_a_method_keeps_a_fraction_with_a_note_until_it_declares_the_field():
    def run(method):
        return offbeat.simulate(method, **SMALL | {"budget": Budget(samples=80)})

    inherited, declared = run(MeanPeriod(local_steps=2.5)), run(DeclaredPeriod())
    assert inherited.metrics[-1].bytes * 2.5 == run(LocalSGD(local_steps=1)).metrics[-1].bytes
    assert torch.equal(inherited.vector, declared.vector)
    [note] = inherited.notes
    assert note.startswith("local_steps is 2.5, but the code that MeanPeriod inherits expects an")
    assert declared.notes == run(MeanPeriod(local_steps=2 + 1e-12)).notes == []


@pytest.mark.parametrize(
    ("fractional", "whole"),
    [
        (methods.FedBuff(concurrency=2.5), methods.FedBuff(concurrency=3, buffer_size=3)),
        (methods.FedBuff(concurrency=4.5), methods.FedBuff(concurrency=4, buffer_size=4)),
        (methods.FedBuff(concurrency=math.inf), methods.FedBuff(concurrency=4)),
        (methods.FedBuff(local_steps=1.5), methods.FedBuff(local_steps=2)),
        (methods.FedAvg(local_epochs=1.5), methods.FedAvg(local_steps=6)),
        (methods.FedAvg(local_epochs=1.3), methods.FedAvg(local_steps=5)),
        (methods.SCAFFOLD(local_epochs=1.4), methods.SCAFFOLD(local_steps=6)),
        (methods.BackupSyncSGD(backups=1.5), methods.BackupSyncSGD(backups=1)),
        (methods.SoftsyncSGD(splitting=1.5), methods.SoftsyncSGD(splitting=2)),
        (methods.StochasticGradientPush(overlap=1.5), methods.StochasticGradientPush(overlap=2)),
    ],
)
def test_a_fractional_count_trains_as_the_whole_number_that_the_manual_names(fractional, whole):
    settings = SMALL | {"cluster": offbeat.Cluster(workers=4), "budget": Budget(samples=512)}
    one, other = (offbeat.simulate(method, **settings) for method in (fractional, whole))
    assert one.error is None
    assert one.metrics[-1].loss < one.metrics[0].loss
    assert torch.equal(one.vector, other.vector)


@pytest.mark.parametrize(
    "settings",
    [
        {"method": MeanPeriod(local_steps=2.5)},
        {"method": methods.FedAvg(local_epochs=1.5)},
        {"method": LocalSGD(local_steps=math.inf), "budget": Budget(samples=1000 / 7)},
        {
            "method": methods.SoftsyncSGD(splitting=1.5, rule=staleness.DropBeyond(limit=1.5)),
            "schedule": Steps(warmup=20.5, milestones=np.array([1, 2]) * 128 / 3),
            "evaluate_every": 128 / 3,
            "delay": 1.5,
            "delay_std": 1.0,
        },
    ],
)
def test_a_run_with_fractions_loads(tmp_path, settings):
    run = offbeat.simulate(**SMALL | settings, directory=tmp_path)
    loaded = offbeat.load_run(tmp_path).experiment
    assert repr([getattr(loaded, name) for name in settings]) == repr(
        [getattr(run.experiment, name) for name in settings]
    ).replace("counts=None", "counts='completed'")


def test_a_config_prints_a_whole_float_and_refuses_to_print_a_fraction(capsys):
    line = ["simulate", "--method", "SGD", "--print_config", "--budget.samples"]
    assert main([*line, "1000.5"]) == 2
    assert "cannot show a fraction" in capsys.readouterr().err
    assert main([*line, "1000.0"]) == 0
    assert "samples: 1000\n" in capsys.readouterr().out


@pytest.mark.parametrize("array", [np.array, torch.tensor])
def test_a_list_field_takes_an_array(array):
    assert repr(Steps(epochs=array([0.5, 1.0])).epochs) == "(0.5, 1.0)"
    assert repr(cluster.Site(name="a", nodes=array([0, 1])).nodes) == "(0, 1)"
    assert topology.SelfWeight(topology=topology.Ring(), weight=array([0.5])).weight == (0.5,)
    assert repr(problems.CSV(path="a.csv", features=array([0, 1])).features) == "(0, 1)"


def test_a_sweep_over_arrays_equals_that_over_their_numbers(tmp_path):
    def sweep(periods, rates, directory):
        over = {"method.local_steps": periods, "optimizer.lr": rates}
        return offbeat.run_sweep(LocalSGD(), over=over, directory=directory, **SMALL)

    rates = torch.logspace(-1.5, -1, 2)
    rows = sweep(np.array([np.nextafter(8.0, 0.0)]), rates, tmp_path)
    assert rows == sweep([8], rates.tolist(), None) == sweep([8], rates, tmp_path)
    assert rows[0].values == {"method.local_steps": "8", "optimizer.lr": "0.0316228"}
    assert offbeat.load_run(tmp_path / "cells" / rows[0].cell).experiment.optimizer.keywords == {
        "lr": rates[0].item()
    }


def own_sgd(parameters, lr=0.1, momentum=0.0):
    return torch.optim.SGD(parameters, lr=lr, momentum=momentum)


@pytest.mark.parametrize("array", [np.array, torch.tensor])
def test_a_comparison_of_arrays_is_read_and_grows(tmp_path, array):
    compare = partial(
        offbeat.compare_methods,
        [AllReduceSGD()],
        optimizer=own_sgd,
        rates=array([0.125]),
        over={"problem.batch_size": array([4.0])},
        varying={"optimizer.momentum": array([0.5])},
        tuning_seeds=array([9]),
        directory=tmp_path,
        seeds=[0],
        **SMALL,
    )
    compare(seeds=array([0]))
    compare(seeds=array([0, 1]))
    [entry] = offbeat.compare_runs(tmp_path).entries
    assert [run.description.seed for run in entry.runs] == [0, 1]
    assert (entry.rate, entry.tuned) == (0.125, {"problem.batch_size": "4"})


def test_a_fractional_delay_may_get_its_deviation_from_a_sweep():
    settings = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=64)}
    rows = offbeat.run_sweep(LocalSGD(), delay=1.5, over={"delay_std": [1, 2]}, **settings)
    assert [row.error for row in rows] == [None, None]


def test_times_and_epochs_may_be_tensors():
    def run(number):
        compute = offbeat.cluster.Lognormal(seconds=number(0.25))
        cluster = offbeat.Cluster(
            workers=2, compute=compute, latency=number(0.5), slow={0: number(3.0)}
        )
        budget = offbeat.Budget(epochs=number(0.125), seconds=number(64.0))
        return offbeat.simulate(LocalSGD(local_steps=2), cluster=cluster, budget=budget)

    given, expected = run(torch.tensor), run(float)
    assert (given.metrics, given.description.config) == (
        expected.metrics,
        expected.description.config,
    )


def sweep(**settings):
    return offbeat.run_sweep(AllReduceSGD(), **SMALL | {"over": {"seed": [0]}} | settings)


def compare(**settings):
    return offbeat.compare_methods([AllReduceSGD()], **SMALL | settings)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: sweep(full_batch="False"), "full_batch is the text 'False'; pass True or False"),
        (lambda: sweep(real="False"), "real is the text 'False'"),
        (lambda: sweep(over={"optimizer.lr": ["1e-2", 0.1]}), "lr is the text '1e-2'; pass 1e-2 "),
        (lambda: sweep(optimizer=partial(torch.optim.SGD, nesterov="false")), "pass False without"),
        (lambda: compare(optimizer="Adam"), "optimizer is the text 'Adam'; pass a class"),
        (lambda: compare(rates=[0.1, "1e-2"]), "rates is the text '1e-2'; pass a list of numbers"),
        (lambda: compare(one_machine="no"), "one_machine is the text 'no'"),
        (lambda: Budget(samples="1e4"), "budget.samples is the text '1e4'"),
        (lambda: cluster.Cluster(slow={0: "4"}), "cluster.slow is the text '4'"),
        (lambda: cluster.Lognormal(sigma="1e-1"), "compute.sigma is the text"),
        (lambda: compression.TopK(fraction="1e-2"), "fraction is the text"),
        (lambda: problems.Dirichlet(alpha="1e-1"), "alpha is the text"),
    ],
)
def test_text_for_a_number_a_switch_or_the_optimizer_is_refused(call, message):
    with pytest.raises(ValueError, match=re.escape(message)):
        call()


def test_text_is_kept_for_a_unit_and_for_an_argument_that_takes_text():
    def versioned(parameters, version="1"):
        return torch.optim.SGD(parameters, lr=0.01 * float(version))

    assert cluster.Cluster(latency="1e-2").latency == 0.01
    assert not sweep(optimizer=partial(versioned, version="2"))[0].error
