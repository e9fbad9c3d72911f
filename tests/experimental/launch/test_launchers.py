"""The Ray Train example on a local Ray instance, and the sbatch file on stand-ins for SLURM."""

import os
import re
import sys
from pathlib import Path

import pytest

from tests.integrations.scripts import run_script
from tests.support.examples import EXAMPLES
from tests.support.namespaces import Network, skip_reason

pytestmark = pytest.mark.slow


def test_ray_train_trains_saves_and_contacts_no_other_host(tmp_path):
    if reason := skip_reason():
        pytest.skip(reason)
    with Network(hosts=1) as network:
        (host,) = network.hosts
        output = run_script(
            host.command([sys.executable, str(EXAMPLES / "ray_train.py"), "--epochs=2"]),
            tmp_path,
            RAY_ADDRESS="local",
            RES_OPTIONS="attempts:0",  # PyTorch's store looks up the name of 127.0.0.1.
            RAY_worker_niceness="0",  # By default, other tests would starve the workers.
        )
        names, counts = map(str.split, host.run(["cat", "/proc/net/snmp"]).stdout.split("\n")[:2])
    assert counts[names.index("OutNoRoutes")] == "0"
    (accuracy,) = re.findall(r"2 ranks, epochs 1 to 2, test accuracy ([\d.]+)%", output)
    assert float(accuracy) > 85
    assert len(list(tmp_path.glob("ray_results/*/checkpoint*/state.pt"))) == 2


SRUN = """
[ "$2" = --cpus-per-task=1 ] || exit 1
shift 2
SLURM_PROCID=1 SLURM_LOCALID=1 "$@" &
SLURM_PROCID=0 SLURM_LOCALID=0 "$@" && wait $!
"""


def test_the_sbatch_file_runs_the_gan_on_two_tasks(tmp_path, port):
    for name, body in (("srun", SRUN), ("scontrol", "echo 127.0.0.1; echo 127.0.0.2")):
        (tmp_path / name).write_text(f"#!/bin/sh\n{body}")
        (tmp_path / name).chmod(0o755)
    output = run_script(
        ["bash", EXAMPLES / "train.sbatch", EXAMPLES / "gan.py", "--steps", "600"],
        tmp_path,
        PATH=f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}",
        SLURM_JOB_NODELIST="node[1-2]",
        SLURM_NTASKS="2",
        SLURM_CPUS_PER_TASK="1",
        MASTER_PORT=str(port),
    )
    ((error, std),) = re.findall(r"2 ranks, mean error ([\d.]+), std ([\d.]+)", output)
    assert float(error) < 0.3
    assert 0.3 < float(std) < 0.7
