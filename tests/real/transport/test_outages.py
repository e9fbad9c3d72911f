"""Runs across network namespaces, with and without a link outage."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from offbeat.runs.run import load_run
from tests.support.commands import Command
from tests.support.hosts import wait_until
from tests.support.machines import Machines
from tests.support.namespaces import Network, NetworkHost, left_over, skip_reason
from tests.support.outage_job import STEPS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason())),
]

JOB = Path(__file__).parents[2] / "support" / "outage_job.py"
OUTAGE = 2.0
"""The duration of an outage, in seconds."""


@pytest.fixture(scope="module")
def hosts() -> Iterator[list[NetworkHost]]:
    with Network(hosts=2, rate="100mbit") as network:
        yield network.hosts
    assert left_over() == []


@pytest.fixture(scope="module")
def machines(hosts: list[NetworkHost]) -> Iterator[Machines]:
    with Machines(hosts) as machines:
        yield machines


def ranked(rank: int, hosts: list[NetworkHost]) -> dict[str, str]:
    """Return a rank's environment. As on Debian, the first machine's own name is loopback."""
    own_name = "127.257"  # Like a name, this is no IP address, but it resolves to 127.0.1.1.
    return os.environ | {
        "RANK": str(rank),
        "WORLD_SIZE": str(len(hosts)),
        "MASTER_ADDR": own_name if rank == 0 else hosts[0].address,
        "MASTER_PORT": "29500",
    }


def test_training_loop_survives_a_link_outage(hosts: list[NetworkHost]):
    ranks = [
        Command("StochasticGradientPush", script=JOB, host=host, env=ranked(rank, hosts))
        for rank, host in enumerate(hosts)
    ]
    said = [rank.read_until("step 20") for rank in ranks]
    hosts[1].down()
    time.sleep(OUTAGE)
    hosts[1].up()
    for lines, rank in zip(said, ranks, strict=True):
        lines += rank.read_until("ended")
    ended = [rank.finish() for rank in ranks]
    assert [code for code, _, _ in ended] == [0, 0], ended
    for lines in said:
        assert lines.count(f"step {STEPS - 1}") == 1
        figures = [float(line.split()[1]) for line in lines if line.startswith(("loss", "longest"))]
        before, longest, after = figures
        assert after < before / 100
        if lines is said[1]:
            # The disconnected rank waited for the other.
            assert longest > OUTAGE / 2
    # All ranks end with the common model.
    assert said[0][-2:] == said[1][-2:]


def test_run_command_works_with_ranks_on_separate_machines(
    hosts: list[NetworkHost], tmp_path: Path
):
    command = ["run", "--method", "AllReduceSGD", "--workers", "2", "--patience", "120"]
    command += ["--problem", "LeastSquares", "--budget.samples", "640", "--out", "run"]
    started = [
        Command(*command, host=host, env=ranked(rank, hosts), cwd=tmp_path)
        for rank, host in enumerate(hosts)
    ]
    ended = [rank.finish() for rank in started]
    assert [code for code, _, _ in ended] == [0, 0], ended


def wait_for_traffic(host: NetworkHost, size: int) -> None:
    """Wait until the host has received `size` more bytes, which shows that training has begun."""
    command = ["cat", "/sys/class/net/eth0/statistics/rx_bytes"]
    least = int(host.run(command).stdout) + size
    wait_until(lambda: int(host.run(command).stdout) >= least)


def test_multi_machine_run_survives_a_link_outage(
    hosts: list[NetworkHost], machines: Machines, tmp_path: Path
):
    # The first machine has both workers, and the second the server.
    options = ["--method", "AsyncSGD", "--workers", "2", "--slots", "2"]
    machines.begin([*options, "--budget.samples", "24000"], tmp_path / "run")
    try:
        wait_for_traffic(hosts[1], 300_000)
        hosts[1].down()
        time.sleep(OUTAGE)
    finally:
        hosts[1].up()
        machines.finish()
    run = load_run(tmp_path / "run")
    assert (run.error, run.notes, run.stop) == (None, [], "samples")
    ends = np.sort(run.trace.gradients["end_ns"]) / 1e9
    # Training paused during the outage, and then continued.
    assert OUTAGE / 2 < np.diff(ends).max() < run.seconds
    assert run.metrics[-1].samples == 24_000
