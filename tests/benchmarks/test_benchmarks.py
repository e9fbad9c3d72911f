"""The benchmarks can be imported, their quick modes run, and their shared code is correct."""

import functools
import importlib
import json
import math
import multiprocessing
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from offbeat.core.trace import Trace
from offbeat.methods import SGD
from offbeat.runs.run import Metrics, Run
from offbeat.studies import load_study
from offbeat.system.forks import start_fork_server
from offbeat.testing import simulated, small_experiment
from tests.support.hosts import wait_until
from tests.support.leaks import adopt_orphans

pytestmark = pytest.mark.slow

FOLDER = Path(__file__).parents[2] / "benchmarks"
SCRIPTS = [
    ".".join(path.relative_to(FOLDER).with_suffix("").parts)
    for pattern in ("speed/[!_]*.py", "accuracy/[!_]*.py", "**/__main__.py")
    for path in sorted(FOLDER.glob(pattern))
]
OVERHEAD, SIMULATOR = "speed.overhead.__main__", "speed.simulator.__main__"
FAULTS = "faults.__main__"


def load(name: str) -> ModuleType:
    return importlib.import_module(f"benchmarks.{name}")


@pytest.fixture(autouse=True)
def _as_a_script(monkeypatch: pytest.MonkeyPatch) -> Generator[None]:
    """Shorten the latency measurement, and restore PyTorch's thread count afterward."""
    # The two threads spin, so each pass takes milliseconds when other tests occupy the cores.
    monkeypatch.setattr("benchmarks.common.cores.PASSES", 2)
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def figures_of(name: str, arguments: Sequence[str], folder: Path) -> dict[str, Any]:
    """Run a benchmark, check that it leaves no process behind, and return its JSON output."""
    before = {process.pid for process in multiprocessing.active_children()}
    out = folder / "figures.json"
    load(name).main([*arguments, "--out", str(out)])
    assert {process.pid for process in multiprocessing.active_children()} == before
    return json.loads(out.read_text())


@pytest.mark.parametrize("name", SCRIPTS)
def test_benchmark_imports_and_is_listed_in_the_readme(name: str):
    assert callable(load(name).main)
    assert f"`{name.removesuffix('.__main__')}`" in (FOLDER / "README.md").read_text()


def test_a_revision_runs_no_part_of_an_unchanged_study():
    study = load_study("topology")
    assert load("studies.revise").changed_parts(study, study) == []


@pytest.mark.parametrize(
    ("name", "arguments", "part"),
    [
        ("speed.gpu", ["--device", "cpu", "--jobs", "mlp-async"], "mlp-async"),
        ("speed.cifar_batches", ["--rounds", "1"], "batches"),
    ],
)
def test_the_benchmarks_for_gpus_also_run_on_the_cpu(name, arguments, part, tmp_path):
    [ratio] = figures_of(name, [*arguments, "--quick"], tmp_path)[part]["ratios"]
    assert 0 < ratio["value"] < math.inf


MEASURED = {
    "steps": ["a step alone", "DDP", "AllReduceSGD"],
    "mean": ["gloo all_reduce", "node.all_reduce"],
    "server": ["a copy", "push and pull"],
    "scheduler": ["torch.optim.SGD.step alone", "a message and its answer"],
    "shared": ["MLP, SGD, 2 workers, separate", "MLP, SGD, 2 workers, shared"],
}


@pytest.mark.parametrize("part", MEASURED)
def test_overhead_quick_mode_reports_each_part(
    part: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
):
    # Skip the optional baseline, which is slow to start.
    monkeypatch.setitem(sys.modules, "decent_dp", None)
    if part == "steps":
        # Each contestant is slow to start too, and all methods start in the same way.
        steps = load("speed.overhead.steps")
        monkeypatch.setattr(steps, "METHODS", {"AllReduceSGD": steps.METHODS["AllReduceSGD"]})
    figures = figures_of(OVERHEAD, [part, "--quick"], tmp_path)
    printed = capsys.readouterr().out
    medians: dict[str, float] = {}
    for found in figures["parts"].values():
        assert found["title"].split(",")[0] in printed
        medians |= found["medians"]
        for ratio in found["ratios"]:
            assert math.isfinite(ratio["value"])
            assert ratio["what"] in printed
    for what in MEASURED[part]:
        # With so few steps, noise can make the measured overhead negative.
        assert medians[what] > 0 or (part == "steps" and what != "a step alone")
    if part == "steps":
        assert "is not installed: skipped" in printed


@pytest.mark.parametrize(
    ("name", "arguments", "text"),
    [
        (
            OVERHEAD,
            ["mean", "--rounds", "0"],
            "invalid number of rounds '0'; expected an integer of at least 1",
        ),
        (
            OVERHEAD,
            ["mean", "--rounds", "-1"],
            "invalid number of rounds '-1'; expected an integer of at least 1",
        ),
        (
            OVERHEAD,
            ["mean", "--rounds", "many"],
            "invalid number of rounds 'many'; expected an integer of at least 1",
        ),
        (
            OVERHEAD,
            ["mean", "--out", "no/such.json"],
            "directory no does not exist; create it first",
        ),
        (
            FAULTS,
            ["--parts", "--out", "no/such.json"],
            "directory no does not exist; create it first",
        ),
        ("speed.hogwild_threads", ["--quick", "--rounds", "0"], "invalid number of rounds '0'"),
        (
            "speed.hogwild_threads",
            ["sped"],
            "unknown part sped; choose from speed, limit, delays, density",
        ),
        ("speed.hogwild_processes", ["--quick", "--rounds", "0"], "invalid number of rounds '0'"),
        ("speed.optimizer_step", ["--quick", "--rounds", "0"], "invalid number of rounds '0'"),
        (SIMULATOR, ["--quick", "--repeats", "0"], "invalid number of rounds '0'"),
        (OVERHEAD, ["means"], "invalid choice: 'means'"),
    ],
)
def test_invalid_options_are_rejected_before_measuring(
    name: str, arguments: list[str], text: str, capsys: pytest.CaptureFixture[str]
):
    with pytest.raises(SystemExit) as ended:
        load(name).main(arguments)
    assert ended.value.code == 2
    assert text in capsys.readouterr().err


def test_benchmark_output_has_medians_and_says_whether_each_ratio_met_its_target(
    capsys: pytest.CaptureFixture[str],
):
    figures = load("common.figures")
    part = figures.Part(name="one", title="One thing, ms")
    for value in (3.0, 100.0, 1.0):
        part.add("ours", value)
    part.compare("low", 0.2, 0.25)
    part.compare("high", 4.0, 5, above=True)
    part.compare("free", 7.0)
    part.compare("often", 0.5, also=[k / 100 for k in range(101)])
    assert part.as_json()["medians"] == {"ours": 3.0}
    assert [ratio["met"] for ratio in part.as_json()["ratios"]] == [True, False, None, None]
    assert part.as_json()["ratios"][3]["between"] == pytest.approx((0.05, 0.95), abs=0.01)
    figures.show([part])
    printed = capsys.readouterr().out
    assert "low: 0.2 (target at most 0.25: met)" in printed
    assert "high: 4 (target at least 5: not met)" in printed
    assert "free: 7\n" in printed
    assert re.search(r"often: 0\.5 \[0\.04\d* to 0\.95\d*\]\n", printed)


def test_gaps_between_gradients_and_message_times_are_computed_from_a_trace():
    ours = load("common.ours")
    run = simulated(small_experiment(SGD(), workers=2, steps=15))
    run.trace = Trace()
    ms = 1_000_000
    for k in range(14):
        # Both wait for worker 1, whose gradients take longer, and then for 2 ms.
        run.trace.rows["gradients"].append((0, 10 * k * ms, (10 * k + 5) * ms, 0.0))
        run.trace.rows["gradients"].append((1, 10 * k * ms, (10 * k + 8) * ms, 0.0))
    np.testing.assert_allclose(ours.gap_seconds(run), [0.005] * 3 + [0.002] * 3)
    np.testing.assert_allclose(ours.together_seconds(run), [0.002] * 3)
    kind = run.trace.kind("Ping")
    for k in range(12):
        run.trace.rows["messages"].append((0, 1, kind, 8, k * ms, k * ms, k * ms, 0))
    np.testing.assert_allclose(ours.message_seconds(run, "Ping"), [0.001])


@contextmanager
def process_number(place, shown):
    (place.folder / str(place.rank)).write_text(shown)
    yield lambda: (place.folder / f"step-{place.rank}").write_text(str(os.getpid()))


@contextmanager
def works_alone(place):
    with (place.folder / f"alone-{place.rank}").open("w", buffering=1) as file:
        yield lambda: os.write(file.fileno(), b"x")


@contextmanager
def fails(place):
    if place.rank == 1:
        raise ValueError("no such baseline")
    yield lambda: None


def test_process_group_times_steps_on_each_rank_and_leaves_no_process_or_file():
    groups = load("common.groups")
    with groups.Group(process_number, "here", beside=works_alone) as group:
        times = group.burst(4, warm=1)
        alone = group.burst(2, warm=1, beside=True)
        folder = Path(group._folder.name)
        numbers = {(folder / f"step-{rank}").read_text() for rank in (0, 1)}
        assert [(folder / f"alone-{rank}").read_text() for rank in (0, 1)] == ["xxx"] * 2
        assert (folder / "1").read_text() == "here"
    assert [len(times), len(alone)] == [8, 4]
    assert min(times) > 0
    assert len(numbers) == 2
    assert str(os.getpid()) not in numbers
    assert not folder.exists()
    assert not any(Path(f"/proc/{number}").exists() for number in numbers)


def _wait_to_be_killed(pipe: Any) -> None:
    groups = load("common.groups")
    with groups.Group(process_number, "here") as group:
        pipe.send(([process.pid for process in group._processes], group._folder.name))
        time.sleep(60)


def test_stopped_processes_do_not_outlive_a_benchmark_that_is_killed():
    context = start_fork_server()
    ours, theirs = context.Pipe()
    # A daemon process could not start children.
    process = context.Process(target=_wait_to_be_killed, args=(theirs,), daemon=False)
    process.start()
    try:
        assert ours.poll(60)
        stopped, folder = ours.recv()
        assert all(Path(f"/proc/{number}").exists() for number in stopped)
    finally:
        process.kill()
        process.join()
    wait_until(lambda: not any(Path(f"/proc/{number}").exists() for number in stopped))
    shutil.rmtree(folder)  # A killed benchmark leaves its directory behind.


def test_process_group_error_names_the_function_that_failed_to_start():
    groups = load("common.groups")
    before = multiprocessing.active_children()
    with pytest.raises(RuntimeError, match=r"test_benchmarks\.fails: ValueError: no such baseline"):
        groups.Group(fails)
    assert multiprocessing.active_children() == before


def test_decent_dp_baseline_takes_steps():
    pytest.importorskip("decent_dp", reason="decent-dp is not installed")
    groups = load("common.groups")
    decent = load("baselines.decent")
    problem = load("common.workloads").RandomData(network="small_mlp")
    with groups.Group(decent.decent_dp, problem, "ring") as group:
        assert len(group.burst(3)) == 6


def run_with(accuracies: list[float]) -> Run:
    """Return a run with these accuracies, evaluated once per second."""
    run = simulated(small_experiment(SGD(), workers=1, steps=2))
    run.metrics = [
        Metrics(seconds=k, samples=k, steps=k, loss=0.0, accuracy=a, consensus=0.0, bytes=0)
        for k, a in enumerate(accuracies, start=1)
    ]
    return run


def test_time_to_goal_is_measured_to_99_percent_of_the_final_all_reduce_accuracy():
    goals = load("common.goals")
    found = goals.times(
        {
            "AllReduceSGD": [run_with([0.5, 0.9, 0.991, 1.0]), run_with([0.8, 0.7])],
            "AsyncSGD": [run_with([0.98, 0.9]), run_with([0.5, 0.75])],
        }
    )
    # The goals are 0.99 of the final accuracies 1.0 and 0.7, not of the best ones.
    assert [t.seconds for t in found["AllReduceSGD"]] == [3, 1]
    assert [t.seconds for t in found["AsyncSGD"]] == [math.inf, 2]
    assert goals.ratios(found, "AsyncSGD") == [math.inf, 2]
    assert [t.accuracy for t in found["AsyncSGD"]] == [0.9, 0.75]


def test_all_reduce_is_tuned_for_accuracy_and_other_methods_for_time():
    contest = load("common.contest")
    failed = run_with([0.99, 0.99, 0.99])
    failed.error = "the loss is not finite"
    tried = {
        0.1: {"AllReduceSGD": [run_with([0.2, 0.9])], "AsyncSGD": [run_with([0.1, 0.2, 1.0])]},
        0.3: {"AllReduceSGD": [run_with([0.9, 0.8])], "AsyncSGD": [run_with([0.1, 0.9, 0.9])]},
        1.0: {"AllReduceSGD": [failed], "AsyncSGD": [failed]},
    }
    assert contest.choose(tried) == {"AllReduceSGD": 0.1, "AsyncSGD": 0.3}
    missed = {
        rate: {"AllReduceSGD": [run_with([0.9])], "AsyncSGD": [run]}
        for rate, run in {0.1: failed, 0.3: run_with([0.2]), 1.0: run_with([0.5])}.items()
    }
    assert contest.choose(missed) == {"AllReduceSGD": 0.1, "AsyncSGD": 1.0}


def test_hogwild_threads_quick_mode_reports_each_part(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    # Measure the latency once. On a busy machine its two threads spin for whole time slices.
    cores = load("common.cores")
    monkeypatch.setattr(cores, "transfer", functools.cache(cores.transfer))
    figures = figures_of("speed.hogwild_threads", ["--quick"], tmp_path)
    printed = capsys.readouterr().out
    assert list(figures) == ["speed", "limit", "delays", "density"]
    for name, measured in figures["speed"].items():
        assert all(ns > 0 for ns in measured["ns"].values())
        # All variants solve the same problem, so their objectives are close. Without a penalty,
        # the few steps are so large that the final objective is mostly noise.
        ends = list(measured["objective"].values())
        assert len(ends) == 7
        # In so short a run, each of HogWild++'s models has seen only a few edges.
        near = [end for name, end in measured["objective"].items() if "HogWild++" not in name]
        assert len(near) == 5
        assert max(near) < 1.01 * min(near) or "without" in name
        assert max(ends) < 1.06 * min(ends) or "without" in name
    assert all(ns > 0 for taken in figures["limit"].values() for ns in taken.values())
    assert "1 thread, blocks of 8" in printed
    assert figures["delays"]["10 simulated workers"]["0"]["hogwild"] > 3
    assert figures["density"]["100"]["collided"] > figures["density"]["2000"]["collided"]


def test_measurements_at_high_core_latency_are_excluded(
    monkeypatch: pytest.MonkeyPatch,
):
    cores = load("common.cores")
    ways, taken = iter([50.0, 60.0, 50.0, 300.0, 70.0, 70.0]), iter([1.0, 1000.0, 3.0])
    monkeypatch.setattr(cores, "transfer", lambda: next(ways))
    trials = cores.Trials()
    for _ in range(3):
        trials.take("one", lambda: next(taken))
    assert trials.values("one") == [1.0, 3.0]
    assert trials.medians() == {"one": 2.0}
    assert (trials.transfer, trials.aside) == (65.0, 1)
    assert "latency was 65 ns" in str(trials)
    assert "1 of 3 measurements" in str(trials)
    monkeypatch.setattr(cores, "transfer", lambda: 300.0)
    trials.take("far", lambda: 7.0)
    assert trials.values("far") == [7.0]
    assert trials.aside == 1


def test_timing_blocks_with_slow_local_steps_or_high_core_latency_are_excluded():
    blocks = load("common.blocks")

    def block(added: float, *each: float, way: float = 50.0) -> Any:
        return blocks.Block(added=added, each=each, way=way)

    # The second process is always slower, which is not a disturbance.
    calm = [block(0.1 * k, 5.0, 6.0 + 0.01 * k) for k in range(18)]
    disturbed = [block(7.0, 5.0, 7.3), block(8.0, 6.1, 6.0), block(9.0, 5.0, 6.0, way=240.0)]
    life = [*disturbed, *calm]
    assert blocks.quiet([life]) == calm
    assert blocks.quiet([life, life]) == calm * 2
    assert "36 of 42 blocks kept" in blocks.counted([life, life])
    # If every block is disturbed, all are kept.
    far = [block(1.0, 5.0, 5.0, way=240.0)] * 3
    assert blocks.quiet([far]) == far
    assert blocks.quiet([far, life]) == calm


def test_timing_block_overhead_subtracts_the_local_step_times_before_and_after(
    monkeypatch: pytest.MonkeyPatch,
):
    blocks = load("common.blocks")
    monkeypatch.setattr(blocks, "transfer", lambda: 50.0)
    # Two processes, and a machine that gets slower.
    alone, together = iter([(2.0, 4.0), (3.0, 5.0), (6.0, 6.0)]), iter([5.0, 7.0])

    class Contestant:
        def burst(self, steps: int, warm: int, *, beside: bool = False) -> list[float]:
            taken = next(alone) if beside else (next(together),) * 2
            return [ms / 1e3 for ms in taken for _ in range(steps)]

    first, second = blocks.take(Contestant(), blocks=2, steps=5)
    assert first.added == pytest.approx(5 - (3 + 4) / 2)
    assert first.each == pytest.approx((3, 5))
    assert second.added == pytest.approx(7 - (4 + 6) / 2)
    assert second.each == pytest.approx((6, 6))


def test_hogwild_processes_quick_mode_reports_each_variant(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    figures = figures_of("speed.hogwild_processes", ["--quick"], tmp_path)
    printed = capsys.readouterr().out
    variants = ["offbeat, 1 thread", "example, default threads", "example, 1 thread"]
    for name in [*variants, "nothing shared, 1 thread"]:
        assert f"| {name} |" in printed
        assert all(len(figures[f"{name}, {processes}"]) == 1 for processes in (1, 2))
    # On a busy machine some variants may not finish a step.
    assert sum(rate for rates in figures.values() for rate in rates) > 0


def test_simulated_runs_quick_mode_reports_simulated_and_measured_times(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    figures = figures_of("accuracy.simulated_runs", ["--quick"], tmp_path)
    printed = capsys.readouterr().out
    assert list(figures) == ["AllReduceSGD", "AsyncSGD", "ADPSGD", "StochasticGradientPush"]
    for name, seconds in figures.items():
        assert f"| {name} | {seconds['simulated']:.2f} | {seconds['measured']:.2f} |" in printed
        # Real gradients take at least as long as simulated ones.
        assert seconds["measured"] > 0.8 * seconds["simulated"] > 0.1


def test_real_memory_counts_the_processes_that_a_run_starts():
    holder = "memory = b'x' * 10**8; print(flush=True); input()"
    command = ["sh", "-c", '"$0" -c "$1"; true', sys.executable, holder]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        parent.stdout.readline()
        measured = load("speed.real_memory").tree_bytes(parent.pid)
        parent.communicate(b"\n")
    assert 10**8 < measured < 1.5 * 10**8


def test_own_code_quick_mode_reports_a_run_and_a_comparison(tmp_path: Path):
    figures = figures_of("speed.own_code", ["--quick", "--cases", "unproved MLP"], tmp_path)
    assert list(figures) == ["unproved MLP, run", "unproved MLP, comparison"]
    assert all(seconds > 0 for clocks in figures.values() for seconds in clocks.values())


def test_false_effects_quick_mode_reports_each_search(tmp_path: Path):
    figures = figures_of("accuracy.false_effects", ["--quick"], tmp_path)
    assert list(figures) == ["coarse grid", "full grid", "race"]
    assert [row["equal pairs"] for row in figures.values()] == [1, 1, 1]
    assert figures["full grid"]["trials per row"] > figures["coarse grid"]["trials per row"]


def test_message_latency_quick_mode_covers_unix_and_tcp(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    figures = figures_of("speed.message_latency", ["--quick"], tmp_path)
    assert "300,000 pooled" in capsys.readouterr().out
    for way in ("unix", "tcp"):
        assert list(figures[way]) == ["64", "300000"]
        for found in figures[way].values():
            assert found["copy"][0] > 0
            for kind in ("copied", "pooled"):
                came, was_read, answered = found[kind]
                assert 0 < came < was_read < answered


def test_optimizer_benchmark_uses_resnet_50_shapes():
    shapes = list(load("speed.optimizer_step").resnet50_shapes())
    assert len(shapes) == 161
    assert sum(math.prod(shape) for shape in shapes) == 25_557_032


def test_optimizer_benchmark_skips_timm_if_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    monkeypatch.setitem(sys.modules, "timm.optim", None)
    figures = figures_of("speed.optimizer_step", ["--quick"], tmp_path)
    assert list(figures["medians"]) == ["LARS", "LAMB", "torch.optim.SGD", "torch.optim.AdamW"]
    assert all(value > 0 for value in figures["medians"].values())
    assert figures["ratios"] == []
    assert "timm is not installed: skipped" in capsys.readouterr().out


@pytest.mark.usefixtures("timm")
def test_optimizer_benchmark_compares_with_timm(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    figures = figures_of("speed.optimizer_step", ["--quick"], tmp_path)
    whats = ["LARS / the faster timm Lars", "LAMB / the faster timm Lamb"]
    assert [ratio["what"] for ratio in figures["ratios"]] == whats
    assert len(figures["medians"]) == 8
    printed = capsys.readouterr().out
    assert all(f"{what}: " in printed for what in whats)


def test_cheap_gradients_quick_mode_compares_both_backends_with_a_baseline(tmp_path: Path):
    cases = ["quadratic", "short-run"]
    figures = figures_of("speed.cheap_gradients", ["--quick", "--only", *cases], tmp_path)
    assert list(figures) == cases
    assert all(ratios["auto"][0] > 0 < ratios["serial"][0] for ratios in figures.values())


def test_simulator_quick_mode_reports_every_row(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    simulator = load(SIMULATOR)
    # Both affect only timings. Collections scan all that earlier tests left, and threads spin.
    monkeypatch.setattr(simulator, "gc", SimpleNamespace(collect=lambda: None))
    monkeypatch.setattr(simulator, "available_cores", lambda: 1)
    simulator.main(["--quick"])
    printed = capsys.readouterr().out
    ratios = dict(re.findall(r"^(.+?) +([\d.]+)  not judged$", printed, re.MULTILINE))
    assert list(ratios) == [row.title for row in simulator.ROWS.values()]
    assert re.search(r"peak memory \d", printed)
    assert simulator.ROWS["digits"].verdict(0.35) == "at most 0.33: missed"
    assert simulator.ROWS["workers"].verdict(1.4) == "at most 1.5: met"


def test_simulated_rounds_benchmark_prints_round_times_and_crossover_bandwidths(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    crossings = load("accuracy.simulated_rounds")
    # test_simulated_rounds.py covers all schemes.
    monkeypatch.setattr(crossings, "SCHEMES", ("SGP", "D-PSGD"))
    crossings.main()
    printed = capsys.readouterr().out
    assert "| D-PSGD | 3.840 | 3.840 | 15.6 |\n| SGP | 2.020 | 2.020 | 29.7 |" in printed
    assert "| D-PSGD | SGP | 1.92 | 1.92 |" in printed


@pytest.mark.parametrize("name", ["AllReduceSGD", "DelayCompensatedSGD", "ADPSGD", "DPSGD"])
def test_a_methods_own_loop_learns_as_its_simulation_does(name: str):
    loops = load("speed.against_loops")
    case, (method, loop) = loops.Case("64-64-10", "adam", 4, 128), loops.METHODS[name]
    inputs, targets = case.data()[1].tensors
    with torch.random.fork_rng():
        torch.manual_seed(0)
        start = torch.nn.functional.cross_entropy(case.network()(inputs), targets).item()
        torch.manual_seed(0)
        end = torch.nn.functional.cross_entropy(loop(case)(inputs), targets).item()
    first, *_, last = loops.simulation(method, case).metrics
    assert start - end == pytest.approx(first.loss - last.loss, rel=0.3)


def test_fault_injection_prints_and_saves_each_outcome(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    few = ["--parts", "workers", "--only", "ADPSGD", "--runs", "1"]
    try:
        (outcome,) = figures_of(FAULTS, few, tmp_path)
    finally:
        adopt_orphans(adopt=False)
    printed = capsys.readouterr().out
    assert outcome["wrong"] == []
    assert f"ok    workers ADPSGD {outcome['what']}" in printed
    assert re.search(r"workers +ADPSGD +1 +1 +0 ", printed)
