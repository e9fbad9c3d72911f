"""Gossip and local SGD against all-reduce, on four emulated machines with 100 Mbit/s links.

    python -m benchmarks.speed.slow_links
    python -m benchmarks.speed.slow_links --quick
    python -m benchmarks.speed.slow_links --turn-taking

Requires root, `ip` and `tc`. Each machine is a network namespace on one switch, limited by `tc
tbf`, and runs one worker with `offbeat run --join`. The Digits model has 250,000 parameters and
takes 80 ms to send. The machines share cores, so compute times are injected by sleeping.

See common/contest.py for learning rate tuning and common/goals.py for the target test accuracy.

Evaluation would send models over the measured links, so the real runs are only timed. The methods
are synchronous, so accuracies come from a simulation with the same seed. The script checks that the
final models are bitwise identical.

`--turn-taking` instead times the rounds of SGP with and without the transport's turn-taking on
saturated links, in alternating order. The result depends on the kernel's TCP congestion control.
"""

from __future__ import annotations

import dataclasses
import functools
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch
import yaml

import offbeat
from benchmarks.common import options
from benchmarks.common.contest import in_turns, print_notes, tune
from benchmarks.common.goals import REFERENCE, as_json, lasted, ratio, table, times
from benchmarks.common.ours import NEVER
from offbeat.api import simulate_experiment
from offbeat.cluster import Lognormal
from offbeat.core.method import Method
from offbeat.experiments.serialization import to_config
from offbeat.methods import AllReduceSGD, LocalSGD, StochasticGradientPush
from offbeat.runs.run import Run, load_run
from tests.support.machines import Machines
from tests.support.namespaces import Network, NetworkHost, skip_reason

METHODS: dict[str, Method] = {
    "AllReduceSGD": AllReduceSGD(),
    "StochasticGradientPush": StochasticGradientPush(),
    "LocalSGD": LocalSGD(),
}
RATE, BANDWIDTH = "100mbit", 12.5e6
"""The bandwidth of a link, in `tc`'s notation and in bytes per second."""
CONCURRENT = Path(__file__).parents[1] / "baselines" / "concurrent_frames.py"

ECHO = """
import socket, sys
with socket.create_server((sys.argv[1], 29300)) as server:
    print("listening", flush=True)
    other, _ = server.accept()
    with other:
        while data := other.recv(1):
            other.send(data)
"""
PING = """
import socket, statistics, sys, time
with socket.create_connection((sys.argv[1], 29300)) as other:
    other.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    def there_and_back(_):
        began = time.perf_counter()
        other.send(b"x")
        other.recv(1)
        return time.perf_counter() - began
    print(statistics.median(map(there_and_back, range(500))))
"""


def run_on(
    machines: Machines, experiment: offbeat.Experiment, folder: Path, script: Path | None = None
) -> Run:
    """Run an experiment on all machines without evaluations, and save it in `folder`.

    Raises:
        RuntimeError: if the run fails.
    """
    config = to_config(dataclasses.replace(experiment, evaluate_every=NEVER))
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        yaml.safe_dump(config, file)
        file.flush()
        machines.begin(["--config", file.name], folder, script)
        machines.finish()
    return load_run(folder)


def latency(hosts: Sequence[NetworkHost]) -> float:
    """Return half the median round-trip time of one byte, in seconds."""
    with hosts[1].start([sys.executable, "-c", ECHO, hosts[1].address]) as server:
        assert server.stdout is not None
        server.stdout.readline()
        found = hosts[0].run([sys.executable, "-c", PING, hosts[1].address])
    return float(found.stdout) / 2


def experiment(samples: int, waiting: float, workers: int = 4) -> offbeat.Experiment:
    """Return the benchmark's experiment. `waiting` is the link latency in seconds."""
    return offbeat.Experiment(
        method=METHODS[REFERENCE],
        problem=offbeat.problems.Digits(hidden=3333),
        cluster=offbeat.Cluster(
            workers=workers,
            compute=Lognormal(seconds=0.02, sigma=0.2),
            bandwidth=BANDWIDTH,
            latency=waiting,
            backward=0,  # Real runs do not overlap.
        ),
        optimizer=functools.partial(torch.optim.SGD, lr=0.1),
        budget=offbeat.Budget(samples=samples),
        evaluate_every=192,
        evaluator="serial",
        inject=True,
    )


def clocked(simulated: Run, measured: Run) -> Run:
    """Return the measured run with the simulated run's metrics, placed at measured times.

    As in the simulator, an evaluation after n gradients takes place when the n-th one ends.

    Raises:
        RuntimeError: if their final models differ.
    """
    if not torch.equal(simulated.vector, measured.vector):
        apart = (simulated.vector - measured.vector).abs().max().item()
        name = type(measured.experiment.method).__name__
        raise RuntimeError(f"{name}: the final model differs from the simulated by {apart:g}")
    ends = np.sort(measured.trace.gradients["end_ns"]) / 1e9
    batch = measured.experiment.problem.batch_size
    rows = [
        dataclasses.replace(row, seconds=float(ends[row.samples // batch - 1]))
        if row.samples
        else row
        for row in simulated.metrics
    ]
    return dataclasses.replace(measured, metrics=rows)


def run_concurrently(machines: Machines, experiment: offbeat.Experiment, folder: Path) -> Run:
    """Like `run_on`, without turn-taking.

    Raises:
        RuntimeError: if the patches did not reach every machine's launcher and worker.
    """
    with tempfile.TemporaryDirectory() as evidence, patch.dict(os.environ, EVIDENCE=evidence):
        run = run_on(machines, experiment, folder, CONCURRENT)
        patched, expected = len(os.listdir(evidence)), 2 * experiment.cluster.workers
    if patched != expected:
        raise RuntimeError(f"turn-taking was disabled in {patched} of {expected} processes")
    return run


def compare_turn_taking(
    machines: Machines, experiment: offbeat.Experiment, seeds: Sequence[int], scratch: Path
) -> dict[str, list[float]]:
    """Print and return SGP's milliseconds per round for each variant and seed."""
    variants = {"with turn-taking": run_on, "without": run_concurrently}
    found: dict[str, list[float]] = {name: [] for name in (*variants, "simulated")}
    for seed in seeds:
        planned = dataclasses.replace(experiment, method=StochasticGradientPush(), seed=seed)
        runs = {"simulated": simulate_experiment(planned)}
        for name in reversed(variants) if seed % 2 else variants:
            measured = variants[name](machines, planned, scratch / f"{name}-{seed}")
            runs[name] = clocked(runs["simulated"], measured)
        assert planned.quota is not None
        for name, run in runs.items():
            found[name].append(1000 * run.seconds / planned.quota)
        print(
            f"seed {seed}:",
            ", ".join(f"{n} {ms[-1]:.0f} ms" for n, ms in found.items()),
            flush=True,
        )
    ratios = np.divide(found["without"], found["with turn-taking"])
    for name, milliseconds in found.items():
        print(f"{name}: a round takes {statistics.median(milliseconds):.0f} ms")
    print(f"without / with: {np.median(ratios):.2f} ({ratios.min():.2f} to {ratios.max():.2f})")
    return found


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument(
        "--seeds", type=options.rounds, default=5, help="number of seeds (default: 5)"
    )
    parser.add_argument(
        "--turn-taking", action="store_true", help="time SGP with and without turn-taking"
    )
    asked = parser.parse_args(arguments)
    if (reason := skip_reason()) is not None:
        raise SystemExit(f"slow_links.py: {reason}")
    began = time.monotonic()
    workers = 3 if asked.quick else 4
    seeds = range(1 if asked.quick else asked.seeds)
    with ExitStack() as stack:
        network = stack.enter_context(Network(hosts=workers, rate=RATE))
        waiting = latency(network.hosts)
        machines = stack.enter_context(Machines(network.hosts))
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        chosen = experiment(480 if asked.quick else 9_600, waiting, workers)
        if asked.turn_taking:
            control = network.hosts[0].run(["cat", "/proc/sys/net/ipv4/tcp_congestion_control"])
            print(f"{workers} machines, 100 Mbit/s links, TCP {control.stdout.strip()}")
            options.write(compare_turn_taking(machines, chosen, seeds, scratch), asked.out)
            return
        rates, simulated = tune(METHODS, chosen, seeds=seeds, quick=asked.quick)

        def for_real(simulated: Run) -> Run:
            planned = simulated.experiment
            folder = scratch / f"{type(planned.method).__name__}-{planned.seed}"
            return clocked(simulated, run_on(machines, planned, folder))

        runs = in_turns(simulated, for_real)
    predicted, found = times(simulated), times(runs)
    print(f"\n{workers} machines on {os.cpu_count()} cores, 100 Mbit/s links, ", end="")
    print(f"{1e6 * waiting:.0f} us;")
    print(f"gradients {chosen.cluster.compute}; {chosen.budget.samples:,} samples, ", end="")
    print(f"{len(seeds)} seeds\n")
    print(table(rates, predicted, found), end="\n\n")
    assert chosen.quota is not None
    for name in METHODS:
        real, virtual = (1000 * lasted(of, name) / chosen.quota for of in (found, predicted))
        print(f"{name}: a round takes {real:.0f} ms, simulated {virtual:.0f} ms")
    for name in METHODS:
        if name != REFERENCE:
            own, virtual = ratio(found, name), ratio(predicted, name)
            print(f"{name}: {own:.2f} of all-reduce's time to the goal, simulated {virtual:.2f}")
        print_notes(name, runs[name])
    seconds = time.monotonic() - began
    print(f"all final models are bitwise identical to the simulator's; {seconds:.0f} s")
    options.write(as_json(rates, predicted, found), asked.out)


if __name__ == "__main__":
    main()
