"""`offbeat calibrate` in local processes and under launchers."""

import os
import shutil
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch

from offbeat.calibration import group
from offbeat.cli import main
from offbeat.textio import yaml12
from tests.support.commands import Command
from tests.support.runtime import Rank

PROBLEM = """
import os, time, torch
from offbeat.problems import Problem, Split, Supervised

def problem(width: int = 3, delay: float = 0.0, fault: str = "") -> Problem:
    calls = []

    def loss(outputs, targets):
        calls.append(os.getpid())
        time.sleep(delay)
        if fault and calls.count(os.getpid()) > 6:
            os._exit(9) if fault == "exit" else 1 / 0
        return outputs.square().mean()

    data = Split(torch.ones(40, 2).long(), torch.ones(40, width))
    model = lambda: torch.nn.EmbeddingBag(6, width, sparse=True)
    return Supervised(model_factory=model, train=data, test=data, loss_function=loss, batch_size=2)
"""
OWN = ["calibrate", "--problem=calibrated.py:problem", "--seconds=100ms"]


@pytest.fixture(autouse=True)
def workplace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("calibrated.py").write_text(PROBLEM)


def written(path="cluster.yaml"):
    return yaml12.load(Path(path).read_text())["cluster"]


def launched(*options, variables=("RANK", "WORLD_SIZE")):
    """Run one rank per list of options."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        env = os.environ | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
    rank, size = variables
    ranks = [
        Command(*OWN, *own, env=env | {rank: str(k), size: str(len(options))})
        for k, own in enumerate(options)
    ]
    return [command.finish() for command in ranks]


@pytest.mark.linux
def test_local_calibration_accepts_a_training_config():
    Path("train.yaml").write_text("method: ADPSGD\nworkers: 3\nout: runs/a\nbudget: {samples: 1}\n")
    code, _, errors = Command(
        *OWN, "--config=train.yaml", "--compressor=TopK", "--optimizer=Adam"
    ).finish()
    assert code == 0, errors
    cluster = written()
    assert (cluster["workers"], cluster["shapes"]) == (3, [[6, 3]])
    assert 0 < cluster["backward"] < 1
    for name in ("latency", "bandwidth", "optimizer_seconds", "compress_seconds"):
        assert cluster[name] > 0
    options = ["--method=AllReduceSGD", "--cluster=cluster.yaml", "--budget.samples=96"]
    assert main(["simulate", *options]) == 0


@pytest.mark.linux
@pytest.mark.slow
def test_srun_ranks_time_their_own_steps_and_rank_zero_reports():
    slurm = ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS")
    first, second = launched(["--out=new/c.yaml"], ["--problem.delay=0.2"], variables=slurm)
    assert (first[0], *second[:2]) == (0, 0, ""), first[2] + second[2]
    assert "offbeat plan --cluster new/c.yaml" in first[1]
    cluster = written("new/c.yaml")
    speeds = [cluster.get("slow", {}).get(rank, 1) for rank in range(2)]
    assert cluster["compute"]["init_args"]["seconds"] * sum(speeds) > 0.199
    assert not Path("cluster.yaml").exists()


@pytest.mark.linux
@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--problem.width=4", "the model differs between ranks: 18 parameters"),
        ("--problem.fault=exit", "rank 0 cannot reach another rank"),
    ],
)
def test_mismatched_or_crashed_rank_fails_the_calibration(option, message):
    (code, _, errors), _ = launched([], [option])
    assert code == 1
    assert message in errors
    assert not Path("cluster.yaml").exists()


@pytest.mark.linux
def test_local_failure_reports_its_source_line_and_keeps_the_previous_file():
    Path("cluster.yaml").write_text("previous")
    code, _, errors = Command(*OWN, "--problem.fault=raise", "--overwrite").finish()
    assert code == 1
    assert errors.endswith("ZeroDivisionError: division by zero (calibrated.py:12)\n")
    assert Path("cluster.yaml").read_text() == "previous"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        pytest.param(["--seconds=0"], "seconds is 0", marks=pytest.mark.linux),
        pytest.param(["--workers=0"], "workers is 0", marks=pytest.mark.linux),
        (["--cluster.latency=1"], "--cluster.latency does not apply"),
        pytest.param(["--compressor=TopJ"], "did you mean TopK", marks=pytest.mark.linux),
        (["missing"], "missing has no run.json"),
        (["simulated"], "not measurements"),
        (["real", "--workers=4"], "--workers does not apply to a saved run"),
        (["real", "--out=calibrated.py"], "add --overwrite"),
        (["real", "--out=calibrated.py/c.yaml"], "cannot write --out"),
        (["real", "--out=."], "not a regular file"),
    ],
)
def test_invalid_input_prints_a_single_error(options, message, first_release, capsys):
    for run in ("simulated", "real"):
        shutil.copytree(first_release / run, run)
    assert main(["calibrate", *options]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


@pytest.mark.linux
def test_ranks_that_share_a_gpu_use_gloo(monkeypatch):
    monkeypatch.setattr(group, "_gpu", lambda device: "the only GPU")
    store, cuda = torch.distributed.HashStore(), torch.device("cuda")

    def join(rank):
        return group.Group(Rank(rank=rank, size=2, store=store), "127.0.0.1", cuda, 60)

    with ThreadPoolExecutor(2) as pool:
        groups = list(pool.map(join, range(2)))
    assert [(each.uses_nccl, each.device.type) for each in groups] == [(False, "cpu")] * 2
