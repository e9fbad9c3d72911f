"""Saved work must begin as it did, whatever files or environment its code reads."""

import copy
import os
import signal
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import offbeat
from offbeat.api import simulate_experiment
from offbeat.experiments.identity.input_record import check_inputs, record_inputs
from offbeat.grid.manifest import read_document
from offbeat.methods import AllReduceSGD, AsyncSGD
from offbeat.problems import Split, Supervised
from offbeat.schedule import Schedule
from offbeat.simulator.probe import changed_beginning, probe
from offbeat.simulator.probe_record import check_probe

X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :2].argmax(1)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("MOMENTUM", "SHIFT", "DECAY"):
        monkeypatch.setenv(name, "0")


class Shifted(torch.utils.data.Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, k):
        return X[k] + float(os.environ["SHIFT"]), Y[k]


@dataclass(frozen=True)
class LateDecay(Schedule):
    def factor(self, samples):
        return 1.0 if samples < 240 else 1 - float(os.environ["DECAY"])


def optimizer(parameters, lr=0.1):
    return torch.optim.SGD(parameters, lr=lr, momentum=float(os.environ["MOMENTUM"]))


def experiment(**problem):
    defaults = {"model_factory": partial(nn.Linear, 4, 2), "train": Split(X, Y), "test": Shifted()}
    return offbeat.Experiment(
        method=AllReduceSGD(),
        problem=Supervised(**defaults | problem, loss_function=nn.CrossEntropyLoss(), batch_size=4),
        optimizer=optimizer,
        schedule=LateDecay(),
        cluster=offbeat.Cluster(workers=2),
        budget=offbeat.Budget(samples=256),
        evaluate_every=128,
    )


def compare(methods, base=None):
    return offbeat.compare_methods(
        methods, base or experiment(), tune="none", directory="out", seeds=[0]
    )


def files():
    return {path: path.read_bytes() for path in Path("out").rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("variable", "change"),
    [("MOMENTUM", "first steps"), ("SHIFT", "evaluated losses"), ("DECAY", "learning rates")],
)
def test_a_comparison_is_refused_until_the_change_is_undone(monkeypatch, variable, change):
    compare({"a": AllReduceSGD(), "b": AsyncSGD()})
    before = files()
    monkeypatch.setenv(variable, "0.5")
    with pytest.raises(ValueError, match=f"changed the {change} of b; choose another directory"):
        compare({"b": AsyncSGD()})
    assert files() == before
    monkeypatch.setenv(variable, "0")
    assert len(compare({"b": AsyncSGD()}).runs) == 1


def test_a_sweep_has_one_probe_for_its_numbers_and_repeats_it_without_them(monkeypatch):
    def sweep(*rates):
        return offbeat.run_sweep(experiment(), over={"optimizer.lr": rates}, directory="out")

    sweep(0.1, 0.2)
    sweep(0.2, 0.3)
    assert len(read_document(Path("out/sweep.yaml"))["inputs"]["probes"]) == 1
    monkeypatch.setenv("MOMENTUM", "0.5")
    with pytest.raises(ValueError, match="changed the first steps"):
        sweep(0.3)


def test_a_failure_is_not_reused_once_its_cause_is_gone(monkeypatch):
    monkeypatch.setenv("SHIFT", "nan")
    broken = experiment(train=Shifted(), test=Split(X, Y))
    [row] = offbeat.run_sweep(broken, over={"seed": [0]}, directory="out")
    assert "non-finite data" in row.error
    monkeypatch.setenv("SHIFT", "0")
    [row] = offbeat.run_sweep(broken, over={"seed": [0]}, directory="out")
    assert row.error is None


@pytest.mark.parametrize(
    "call",
    [
        lambda: compare({"a": AllReduceSGD()}).runs["a"][0],
        lambda: simulate_experiment(experiment(), directory="out", resume=True),
    ],
)
def test_saved_work_is_refused_while_its_first_steps_raise(monkeypatch, call):
    loss = call().metrics[-1].loss
    before = files()
    monkeypatch.setenv("MOMENTUM", "high")
    with pytest.raises(ValueError, match=r"first steps now fail .*'high'"):
        call()
    assert files() == before
    monkeypatch.setenv("MOMENTUM", "0")
    assert call().metrics[-1].loss == loss


def test_a_checkpoint_and_a_finished_run_are_refused(monkeypatch):
    def interrupt(row):
        if row.samples:
            signal.raise_signal(signal.SIGINT)

    simulate = partial(simulate_experiment, experiment(), directory="out", resume=True)
    with pytest.raises(KeyboardInterrupt):
        simulate(checkpoint=1e-9, progress=interrupt)
    for _ in ("checkpoint", "finished run"):
        monkeypatch.setenv("SHIFT", "1")
        with pytest.raises(ValueError, match="changed the evaluated losses"):
            simulate()
        monkeypatch.setenv("SHIFT", "0")
        assert simulate().metrics[-1].loss == simulate_experiment(experiment()).metrics[-1].loss


@pytest.mark.parametrize(
    ("differing", "factor", "is_refused"),
    [
        ((), 1 + 1e-7, True),
        (("machine",), 1 + 1e-5, False),
        (("machine",), 1 + 1e-3, True),
        (("machine", "draws"), 2, False),
    ],
)
def test_the_tolerance_depends_on_the_machine(differing, factor, is_refused):
    now = probe(experiment())
    saved = copy.deepcopy(now) | dict.fromkeys(differing, 0)
    saved["series"]["steps"][-1] *= factor
    assert bool(changed_beginning([saved], now, experiment())) == is_refused


class Autocast(nn.Sequential):
    def forward(self, x):
        with torch.autocast("cpu"):
            return super().forward(x).float()


def test_an_earlier_run_that_tracked_its_hold_out_was_probed_without_it(monkeypatch):
    record, _ = check_probe({}, experiment())
    record["probes"][0]["machine"] = 0
    tracked = replace(experiment(), track=["validation"], data_version=1)
    assert check_probe(record, tracked)[1] is None
    monkeypatch.setenv("MOMENTUM", "0.9")
    assert "changed the first steps" in check_probe(record, tracked)[1]


def test_half_precision_has_a_wider_tolerance():
    assert probe(experiment(model_factory=lambda: Autocast(nn.Linear(4, 2))))["tolerance"] == 1e-2


class Noisy(Shifted):
    def __init__(self, generator):
        self.generator = generator

    def __getitem__(self, k):
        return X[k] + (self.generator or np.random.default_rng()).normal(), Y[k]


def test_a_probe_leaves_no_trace_and_ignores_the_seed():
    calls = []
    generator = np.random.default_rng(0)
    noisy = replace(experiment(train=Noisy(generator)), track=[calls.append])
    first = probe(noisy)
    assert len(first["series"]["steps"]) == 8
    generator.normal()
    untouched = copy.deepcopy(generator)
    state = torch.get_rng_state()
    assert first == probe(replace(noisy, seed=1))
    assert generator.normal() == untouched.normal()
    assert torch.equal(torch.get_rng_state(), state)
    assert not calls


STEPS = 0


def test_a_resumable_run_finds_the_variables_of_its_code_untouched():
    def final_state(**saving):
        global STEPS
        STEPS = 0
        enclosed = 0
        rates = []

        class Annealed(torch.optim.SGD):
            total = 0

            def step(self, closure=None):
                global STEPS
                nonlocal enclosed
                STEPS += 1
                enclosed += 1
                Annealed.total += 1
                rates.append(1 / (STEPS + enclosed + Annealed.total))
                self.param_groups[0]["lr"] = rates[-1]
                super().step()

        run = simulate_experiment(replace(experiment(), optimizer=Annealed), **saving)
        return run.metrics[-1].loss, rates

    assert final_state(directory="out", resume=True) == final_state()


def test_code_that_does_not_repeat_itself_is_not_refused():
    noisy = experiment(train=Noisy(None))
    saved = probe(noisy)
    now = probe(noisy)
    assert saved != now
    assert changed_beginning([saved], now, noisy) is None


class Rounded(Shifted):
    def __getitem__(self, k):
        return X[k] + 1e-6 * np.random.default_rng().normal(), Y[k]


def test_code_that_repeats_itself_up_to_rounding_is_refused_only_after_an_edit(monkeypatch):
    rounded = experiment(train=Rounded())
    saved, now = probe(rounded), probe(rounded)
    assert saved != now
    assert changed_beginning([saved], now, rounded) is None
    monkeypatch.setenv("MOMENTUM", "0.9")
    assert changed_beginning([saved], probe(rounded), rounded) == "first steps"


@dataclass(frozen=True, kw_only=True)
class Ruled(AllReduceSGD):
    rule: Callable


def test_named_rows_match_their_own_functions_even_if_they_begin_alike():
    one = Ruled(rule=lambda step: 1)
    other = Ruled(rule=lambda step: 2)
    compare({"a": one, "b": other})
    assert len(compare({"b": other, "a": one}).runs) == 2
    assert compare({"a": other, "b": one}).runs["a"][0].experiment.method.rule(0) == 2
    with pytest.raises(ValueError, match="contains a comparison from before"):
        compare({"a": Ruled(rule=lambda step: 3), "b": other})


def test_a_tiny_computed_number_is_compared_relatively():
    def with_decay(decay):
        return [replace(experiment(), method=Ruled(rule=lambda step: decay))]

    saved = record_inputs(with_decay(1e-10 / 3))
    for part in saved["parts"]:
        part["machine"] = 0
    assert check_inputs(saved, with_decay(1e-10 / 3 * (1 + 1e-7)))[1] is None
    assert check_inputs(saved, with_decay(1e-8 / 3))[1]
