"""The Ray Train example on a local Ray instance, and the sbatch file on stand-ins for SLURM."""

import os
import re
import sys
import tempfile
from pathlib import Path

import pytest

from tests.docs.test_examples import EXAMPLES
from tests.integrations.scripts import run_script
from tests.support.namespaces import Network, skip_reason

RAY_DRIVER = """
import runpy, sys, ray
script, temporary = sys.argv[1:]
ray.init("local", num_cpus=2, num_gpus=0, resources={"TPU": 0}, include_dashboard=False,
         object_store_memory=80 << 20, _temp_dir=temporary)
sys.argv = [script, "--epochs=2"]
runpy.run_path(script, run_name="__main__")
"""


def test_ray_train_trains_and_saves_on_two_workers(tmp_path):
    if reason := skip_reason():
        pytest.skip(reason)
    # Without this file Ray queries cloud metadata services, even with usage reporting disabled.
    (tmp_path / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    with tempfile.TemporaryDirectory() as short, Network(hosts=1) as network:
        command = [sys.executable, "-c", RAY_DRIVER, str(EXAMPLES / "ray_train.py"), short]
        output = run_script(
            network.hosts[0].command(command),
            tmp_path,
            HOME=str(tmp_path),
            RAY_USAGE_STATS_ENABLED="0",
            RAY_worker_niceness="0",  # By default, other tests would starve the workers.
            RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0",  # Loopback only, on any system.
        )
    (accuracy,) = re.findall(r"2 ranks, epochs 1 to 2, test accuracy ([\d.]+)%", output)
    assert float(accuracy) > 85
    assert len(list(tmp_path.glob("ray_results/*/checkpoint*/state.pt"))) == 2


SRUN = """
shift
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
        MASTER_PORT=str(port),
    )
    ((error, std),) = re.findall(r"2 ranks, mean error ([\d.]+), std ([\d.]+)", output)
    assert float(error) < 0.3
    assert 0.3 < float(std) < 0.7
