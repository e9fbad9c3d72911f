"""Real runs on three machines with 100 Mbit/s links agree with the simulator."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Generator
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import pytest
import torch

from benchmarks.speed import slow_links
from offbeat.cluster import Constant
from offbeat.core.trace import Trace
from offbeat.methods import AllReduceSGD
from offbeat.runs.run import Run
from offbeat.testing import simulated, small_experiment
from tests.support.namespaces import Network, left_over, skip_reason

pytestmark = pytest.mark.slow

COMPUTE = 0.04
"""The seconds per gradient, of which about 2 ms are computation and the rest is sleep."""


@pytest.fixture(scope="module")
def network() -> Generator[Network]:
    if (reason := skip_reason()) is not None:
        pytest.skip(reason)
    with Network(hosts=3, rate="100mbit") as network:
        yield network
    assert left_over() == []


def run_of(seconds: list[float]) -> Run:
    """Return a run whose four gradients end at these times, evaluated after 0, 2 and 4 of them."""
    run = simulated(small_experiment(AllReduceSGD(), workers=2, steps=2))
    batch = run.experiment.problem.batch_size
    row = run.metrics[-1]
    run.metrics = [dataclasses.replace(row, samples=k * batch, seconds=k) for k in (0, 2, 4)]
    run.trace = Trace()
    rows = [(k % 2, 0, round(1e9 * end), 0.0) for k, end in enumerate(seconds)]
    for row in rows:
        run.trace.rows["gradients"].append(row)
    return run


def test_simulated_evaluations_get_the_times_of_the_measured_gradients():
    simulation, measured = run_of([1, 1, 2, 2]), run_of([7, 3, 5, 4])
    assert [row.seconds for row in slow_links.clocked(simulation, measured).metrics] == [0, 4, 7]
    measured.vector = measured.vector + torch.eye(1, measured.vector.numel()).view(-1)
    with pytest.raises(
        RuntimeError, match="AllReduceSGD: the final model differs from the simulated by 1"
    ):
        slow_links.clocked(simulation, measured)


@pytest.fixture
def quick(network: Network, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Runs the script with `--quick` on the shared network, and returns its figures."""

    def ready(*, hosts: int, rate: str) -> AbstractContextManager[Network]:
        assert (hosts, rate) == (3, "100mbit")
        return nullcontext(network)

    def run(*options: str) -> dict:
        slow_links.main(["--quick", *options, "--out", str(tmp_path / "figures.json")])
        return json.loads((tmp_path / "figures.json").read_text())

    monkeypatch.setattr(slow_links, "Network", ready)
    monkeypatch.setattr(slow_links, "Lognormal", lambda **_: Constant(seconds=COMPUTE))
    return run


def test_turn_taking_is_disabled_in_every_process_of_the_baseline(quick):
    """The script raises an error if a process is not patched, or if a final model differs."""
    figures = quick("--turn-taking")
    assert list(figures) == ["with turn-taking", "without", "simulated"]
    assert all(ms > 0.8 * figures["simulated"][0] for (ms,) in figures.values())


def test_rounds_on_slow_links_take_as_long_as_simulated(quick, capsys: pytest.CaptureFixture[str]):
    # A busy machine can slow down an attempt.
    assert any(is_nearly_as_fast_as_simulated(quick, capsys) for _ in range(4))


def is_nearly_as_fast_as_simulated(quick, capsys: pytest.CaptureFixture[str]) -> bool:
    """Run the script, assert what holds on any machine, and return whether it was fast enough."""
    figures = quick()
    printed = capsys.readouterr().out
    assert "all final models are bitwise identical to the simulator's" in printed
    assert list(figures) == ["AllReduceSGD", "StochasticGradientPush", "LocalSGD"]
    for name, found in figures.items():
        assert f"{name}: a round takes " in printed
        (real,), (virtual,) = found["runs"], found["runs, simulated"]
        # The models are identical, but the times differ.
        assert real["accuracy"] == virtual["accuracy"] > 0.2
        assert real["lasted"] != virtual["lasted"]
        # Never faster than the links allow.
        assert real["lasted"] > 0.8 * virtual["lasted"], name
    assert figures["AllReduceSGD"]["median ratio"] == 1
    seconds = {name: found["runs"][0]["lasted"] for name, found in figures.items()}
    slowdown = max(
        seconds[name] / figures[name]["runs, simulated"][0]["lasted"] for name in figures
    )
    # The simulated ratio of the two methods is 0.38.
    return slowdown < 4 and seconds["LocalSGD"] < 0.8 * seconds["AllReduceSGD"]


def test_exits_with_a_message_without_network_namespaces(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(slow_links, "skip_reason", lambda: "network namespaces need root")
    with pytest.raises(SystemExit, match=r"^slow_links.py: network namespaces need root$"):
        slow_links.main([])
