"""The environment variables in which launchers pass a process its rank."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator, Mapping
from typing import NamedTuple

from .endpoints import loopback_ip


class Launcher(NamedTuple):
    """The names of a launcher's variables."""

    rank: str
    size: str
    local_rank: str

    @property
    def required(self) -> tuple[str, ...]:
        """The variables needed to connect to the other ranks."""
        return (self.rank, self.size, "MASTER_ADDR", "MASTER_PORT")


TORCHRUN = Launcher("RANK", "WORLD_SIZE", "LOCAL_RANK")
OPEN_MPI = Launcher("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK")
# Not SLURM_NTASKS, which is also set for a single process in a batch script.
SLURM = Launcher("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID")


def current_launcher() -> Launcher:
    """Return the innermost launcher that started several ranks, or `TORCHRUN` by default."""
    variables = os.environ
    if "RANK" in variables:
        return TORCHRUN
    launcher = OPEN_MPI if OPEN_MPI.rank in variables else SLURM
    size = variables.get(launcher.size, "1")
    # Ignore a launcher that started one task, or whose size WORLD_SIZE overrides.
    if size == "1" or variables.get("WORLD_SIZE", size) != size:
        return TORCHRUN
    # In the shell of `srun --pty`, only task 0 runs the user's commands.
    is_shell = "SLURM_PTY_PORT" in variables and variables.get(SLURM.rank) == "0"
    if launcher is SLURM and is_shell and "MASTER_ADDR" not in variables:
        return TORCHRUN
    return launcher


def is_rank_of_srun() -> bool:
    """Return whether srun started this rank, also if a wrapper script then set `RANK`."""
    size = os.environ.get(current_launcher().size)
    is_task = size is not None and size == os.environ.get(SLURM.size)
    return is_task and "TORCHELASTIC_RUN_ID" not in os.environ


def local_rank() -> int:
    """Return this process's rank on its machine, falling back to its global rank, then to 0."""
    launcher = current_launcher()
    rank = os.environ.get(launcher.rank, "")
    # A wrapper script may have copied only the global rank from another launcher, so also try the
    # local rank of each launcher that reports the same global rank.
    matching = [other for other in (OPEN_MPI, SLURM) if os.environ.get(other.rank) == rank]
    local_ranks = [os.environ.get(each.local_rank, "") for each in (launcher, *matching)]
    return next((int(value) for value in (*local_ranks, rank) if value.isdecimal()), 0)


def torchrun_variables() -> dict[str, str]:
    """Return the variables that torchrun would set for this rank of srun or mpirun."""
    from ...system import slurm  # Imported here: a `distribute` script does not need it.

    launcher, variables = current_launcher(), os.environ
    if launcher is TORCHRUN:
        return {}
    values = {
        torchrun_name: variables.get(launcher_name)
        for torchrun_name, launcher_name in zip(TORCHRUN, launcher, strict=True)
    }
    if launcher is OPEN_MPI:
        values["LOCAL_WORLD_SIZE"] = variables.get("OMPI_COMM_WORLD_LOCAL_SIZE")
    elif tasks := slurm.tasks_on_node():
        values["LOCAL_WORLD_SIZE"] = str(tasks)
    return {name: value for name, value in values.items() if value is not None}


def loopback_backends(master: str) -> contextlib.AbstractContextManager[None]:
    """Make new process groups listen on loopback if `master` is, unless the user chose otherwise.

    By default, Gloo listens at the hostname's address, and NCCL avoids loopback.
    """
    names = ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME") if loopback_ip(master) else ()
    return temporary_variables({name: os.environ.get(name) or "lo" for name in names})


@contextlib.contextmanager
def temporary_variables(values: Mapping[str, object]) -> Generator[None]:
    """Set environment variables until the block ends."""
    previous = {name: os.environ[name] for name in values if name in os.environ}
    os.environ.update({name: str(value) for name, value in values.items()})
    try:
        yield
    finally:
        for name in values:
            del os.environ[name]
        os.environ.update(previous)
