"""Run `job_script` with several ranks on this machine's devices, for `offbeat doctor`."""

from __future__ import annotations

import subprocess
import sys
from tempfile import TemporaryFile

import torch
import torch.distributed as dist

from ..core.method import Method
from ..methods import ADPSGD, DPSGD, AllReduceSGD, AsyncSGD, DeMo, DiLoCo

JOB_METHODS: dict[str, Method] = {
    "AllReduceSGD": AllReduceSGD(),
    "DeMo": DeMo(),
    "AsyncSGD": AsyncSGD(),
    "DPSGD": DPSGD(),
    "ADPSGD": ADPSGD(),
    "DiLoCo(local_steps=4)": DiLoCo(local_steps=4),
}
"""One method for each family and each way to communicate."""
TRAINED_MESSAGE, ERROR = "offbeat doctor: trained", "offbeat doctor: a deliberate error"
"""What each rank prints after training, and the message of the exception that rank 1 raises."""
_STACK_DUMP_HEADER = "Timeout ("
"""`faulthandler` prints this before the stacks of all threads."""


def backend_for(device_type: str, ranks: int) -> str:
    """Return the script's backend. NCCL needs a GPU for each rank."""
    if device_type == "cuda" and not (
        dist.is_nccl_available() and torch.cuda.device_count() >= ranks
    ):
        return "gloo"
    return dist.Backend.default_device_backend_map.get(device_type, "gloo")


def check_job(method: str, device_type: str, ranks: int, *, launches: bool, limit: float) -> None:
    """Check that a job trains, saves before a barrier, and ends when one rank raises.

    Args:
        method: A key of `JOB_METHODS`.
        launches: Whether to use `offbeat launch` instead of `distribute`.
        limit: The seconds after which each rank prints its threads' stacks and exits.

    Raises:
        AssertionError: With the problem in its first line, followed by the job's output.
    """
    torchrun = ["offbeat.real.rendezvous.local_launcher"]
    launcher = ["offbeat", "launch", "--method", method] if launches else torchrun
    command = [sys.executable, "-m", *launcher, f"--nproc-per-node={ranks}", "--nnodes=1"]
    command += ["-m", f"{__package__}.job_script"]
    command += [device_type, "" if launches else method, str(limit)]
    with TemporaryFile("w+", encoding="utf-8", errors="replace") as file:
        process, hangs = subprocess.Popen(command, stdout=file, stderr=file), False
        try:
            process.wait(2 * limit)
        except subprocess.TimeoutExpired:
            hangs = True
        finally:
            process.terminate()  # torchrun then stops its ranks, with SIGKILL if necessary.
            process.wait()
        file.seek(0)
        output = file.read()
    hangs = hangs or _STACK_DUMP_HEADER in output
    if output.count(TRAINED_MESSAGE) != ranks:
        raise AssertionError(f"training {'hangs' if hangs else 'fails'}\n{output}")
    if launches and "training with" not in output:  # `launch` prints this when it replaces DDP.
        raise AssertionError(f"the method was not used\n{output}")
    if hangs or f"RuntimeError: {ERROR}" not in output:
        problem = "does not end the job" if hangs else "is not reported"
        raise AssertionError(f"an exception on one rank {problem}\n{output}")
