"""What SLURM's environment variables say about the job and the task that this process is in."""

import math
import os
import re


def attempt() -> tuple[int, int] | None:
    """Return the job's ID and how often it has been requeued, or None outside a job."""
    job = _number("SLURM_JOB_ID")
    return (job, _number("SLURM_RESTART_COUNT")) if job else None


def tasks_on_node() -> int | None:
    """Return the number of tasks that `srun` started on this node, or None without `srun`."""
    # "4(x2),1" means 4 tasks on each of two nodes and 1 on the third.
    pairs = re.findall(r"(\d+)(?:\(x(\d+)\))?", os.environ.get("SLURM_STEP_TASKS_PER_NODE", ""))
    counts = [int(count) for count, nodes in pairs for _ in range(int(nodes or 1))]
    by_node = {str(node): count for node, count in enumerate(counts)}
    return by_node.get(os.environ.get("SLURM_NODEID", ""))


def within_allocation(cores: int) -> int:
    """Return `cores`, or this task's CPUs if they are fewer. Not every site enforces that limit."""
    return max(1, int(min(cores, _allocated_cpus())))


def allocated_memory() -> float:
    """Return this task's memory in bytes, or infinity if it is unknown."""
    for_cpus = (_number("SLURM_MEM_PER_CPU") or math.inf) * _allocated_cpus()
    return min(for_cpus, _share_of_node("SLURM_MEM_PER_NODE")) * 2**20


def _allocated_cpus() -> float:
    return min(_number("SLURM_CPUS_PER_TASK") or math.inf, _share_of_node("SLURM_CPUS_ON_NODE"))


def _share_of_node(name: str) -> float:
    return (_number(name) or math.inf) / (tasks_on_node() or 1)


def _number(name: str) -> int:
    """Return a variable's value, or 0 if it is missing or is not a whole number."""
    text = os.environ.get(name, "")
    return int(text) if text.isdecimal() else 0
