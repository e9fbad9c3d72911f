"""Advice on speed is printed only where it applies, and only once."""

import io
from contextlib import redirect_stderr

import pytest

import offbeat
from offbeat.experiments.simulator import speed_advice
from offbeat.experiments.training import speedups
from offbeat.methods import AsyncSGD
from offbeat.system.parallel import parallel_map
from offbeat.util.notices import say_once


@pytest.mark.parametrize(
    ("changed", "settings", "is_advised"),
    [
        ({}, {}, True),
        ({}, {"threads": 2}, False),
        ({"available_cores": lambda: 1}, {}, False),
        ({"LONG_SIMULATION_SECONDS": 1e9}, {}, False),
        ({"MAX_POOL_MODEL_BYTES": 1e9}, {}, False),
    ],
)
def test_a_long_simulation_of_a_large_model_advises_threads(
    changed, settings, is_advised, monkeypatch
):
    said = []
    large_and_long = {"MAX_POOL_MODEL_BYTES": 0, "LONG_SIMULATION_SECONDS": -1}
    machine = {"available_cores": lambda: 4, "say_once": said.append}
    for name, value in (large_and_long | machine | changed).items():
        monkeypatch.setattr(speed_advice, name, value)
    monkeypatch.setattr(speedups, "MAX_POOL_MODEL_BYTES", 0)
    monkeypatch.setattr(speedups, "choose_evaluator", lambda *_, **__: "pool")
    small = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=64)}
    offbeat.simulate(AsyncSGD(), **small, **settings)
    assert ["pass threads=4" in text for text in said] == [True] * is_advised


def say_in_a_new_process(text):
    say_once.cache_clear()
    with redirect_stderr(io.StringIO()) as printed:
        say_once(text)
    return printed.getvalue()


@pytest.mark.slow
def test_the_workers_of_a_pool_give_advice_once():
    with parallel_map(2) as mapped:
        printed = "".join(mapped(say_in_a_new_process, ["some advice"] * 4))
    assert printed == "offbeat: some advice\n"
