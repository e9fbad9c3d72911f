"""Count the available CPU cores and this process's threads and open files."""

import math
import os
from contextlib import suppress
from pathlib import Path

_CGROUP = Path("/sys/fs/cgroup")
"""Has this container's quota: microseconds of a core in so many; `max` or -1 if it has none."""


def cores_here() -> int:
    """How many cores this process may use, by its affinity and by its container's quota."""
    if hasattr(os, "sched_getaffinity"):
        allowed = len(os.sched_getaffinity(0))
    else:
        allowed = os.cpu_count() or 1
    return max(1, math.floor(min(allowed, _quota())))


def _quota() -> float:
    # Of version 2, and of version 1. Outside of a container there may be neither.
    for names in (["cpu.max"], ["cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"]):
        with suppress(OSError, ValueError):
            text = " ".join((_CGROUP / name).read_text(encoding="ascii") for name in names)
            share, period = map(float, text.split())
            return share / period if share > 0 else math.inf
    return math.inf


def threads_here() -> int:
    """Of all kinds, Python's or not, in this process; 0 where the system does not say it."""
    return _entries("/proc/self/task")


def files_here() -> int:
    """Descriptors that are open in this process; 0 where the system does not say it."""
    return _entries("/proc/self/fd")


def _entries(folder: str) -> int:
    try:
        return len(os.listdir(folder))
    except OSError:
        return 0
