"""Count the available CPU cores and this process's threads and open files."""

import math
import os
from contextlib import suppress
from pathlib import Path

_CGROUP = Path("/sys/fs/cgroup")


def available_cores() -> int:
    """Return the number of usable cores, limited by CPU affinity and the container's quota."""
    if hasattr(os, "sched_getaffinity"):
        allowed = len(os.sched_getaffinity(0))
    else:
        allowed = os.cpu_count() or 1
    return max(1, math.floor(min(allowed, _quota())))


def _quota() -> float:
    """Return the container's CPU quota in cores, or infinity if it has none."""
    # Try cgroup v2, then v1. Both give the CPU time allowed per period, and the period, in
    # microseconds. Without a limit, the first is `max` or -1, or the files are absent.
    for names in (["cpu.max"], ["cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"]):
        with suppress(OSError, ValueError):
            text = " ".join((_CGROUP / name).read_text(encoding="ascii") for name in names)
            allowed, period = map(float, text.split())
            return allowed / period if allowed > 0 else math.inf
    return math.inf


def count_threads() -> int:
    """Return this process's thread count, including native threads, or 0 if it is unknown."""
    return _count_entries("/proc/self/task")


def count_open_files() -> int:
    """Return this process's number of open descriptors, or 0 if it is unknown."""
    return _count_entries("/proc/self/fd")


def _count_entries(folder: str) -> int:
    try:
        return len(os.listdir(folder))
    except OSError:
        return 0
