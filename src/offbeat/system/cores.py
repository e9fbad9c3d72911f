"""Count the available CPU cores and this process's threads and open files."""

import math
import os
import sys
from contextlib import suppress
from pathlib import Path

from .capacity import cgroup_levels

_CGROUP = Path("/sys/fs/cgroup")


def available_cores() -> int:
    """Return the number of usable cores, limited by CPU affinity and cgroup quotas."""
    if hasattr(os, "sched_getaffinity"):
        allowed = len(os.sched_getaffinity(0))
    else:
        allowed = os.cpu_count() or 1
    return max(1, math.floor(min(allowed, _quota())))


def _quota() -> float:
    """Return the least CPU quota of this process's cgroup and its ancestors, in cores."""
    # Try cgroup v2, then v1. Both give the CPU time allowed per period, and the period, in
    # microseconds. Without a limit, the first is `max` or -1, or the files are absent.
    quota = math.inf
    for controller, names in (
        ("", ["cpu.max"]),
        ("cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]),
    ):
        for level in cgroup_levels(controller):
            with suppress(OSError, ValueError):
                text = b" ".join((_CGROUP / level / name).read_bytes() for name in names)
                allowed, period = map(float, text.split())
                if allowed > 0:
                    quota = min(quota, allowed / period)
    return quota


def count_threads() -> int:
    """Return this process's thread count, including native threads, or 0 if it is unknown."""
    return _count_entries("/proc/self/task")


def count_open_files() -> int:
    """Return this process's number of open descriptors, or 0 if it is unknown."""
    # Under Wine, the folder lists the descriptors of Wine's server.
    return _count_entries("/proc/self/fd") if sys.platform == "linux" else 0


def _count_entries(folder: str) -> int:
    try:
        return len(os.listdir(folder))
    except OSError:
        return 0
