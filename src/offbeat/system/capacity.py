"""The amount of memory that this process may use."""

import math
import mmap
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_PROCESS, _CGROUPS = Path("/proc/self"), Path("/sys/fs/cgroup")


def memory_capacity() -> float:
    """Return the least of the machine's, container's and process's limits, in bytes."""
    return min(_limits())


def memory_available() -> float:
    """Like `memory_capacity`, minus this process's usage. Other processes are not counted."""
    return max(0, min(limit - usage for limit, usage in zip(_limits(), _usage(), strict=True)))


def memory_used() -> int:
    """Return this process's resident bytes, without mapped files, which the system can drop."""
    return _usage()[0]


def _usage() -> list[int]:
    """Return the bytes that count toward each of the `_limits`."""
    if sys.platform == "win32":
        import psutil

        info = psutil.Process().memory_info()
        return [min(info.rss, info.vms), 0, 0]  # On Windows, `vms` is the private memory.
    with suppress(OSError):
        total, resident, of_files, _, _, data, *_ = (_PROCESS / "statm").read_bytes().split()
        pages = int(resident) - int(of_files), int(total), int(data)
        return [count * mmap.PAGESIZE for count in pages]
    return [0, 0, 0]


def _limits() -> list[float]:
    """Return the limits on resident memory, address space and data segments."""
    if sys.platform == "win32":
        import psutil

        return [psutil.virtual_memory().total, math.inf, math.inf]
    import resource

    resident_limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for path in _cgroup_files():
        with suppress(OSError, ValueError):  # The file is absent, or says `max` for no limit.
            resident_limits.append(int(path.read_bytes()))
    rlimits = (resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA))
    return [limit if limit > 0 else math.inf for limit in (min(resident_limits), *rlimits)]


def _cgroup_files() -> Iterator[Path]:
    """Yield the limit files of this process's cgroup and its ancestors, in versions 2 and 1."""
    for controller, name in (("", "memory.max"), ("memory", "memory.limit_in_bytes")):
        yield from (_CGROUPS / level / name for level in cgroup_levels(controller))


def cgroup_levels(controller: str) -> list[Path]:
    """Return this process's cgroup and its ancestors, relative to /sys/fs/cgroup.

    `controller` is a controller of version 1, or "" for version 2.
    """
    group = Path()
    with suppress(OSError):
        for line in os.fsdecode((_PROCESS / "cgroup").read_bytes()).splitlines():
            _, controllers, path = line.split(":", 2)
            if controller in controllers.split(","):
                group = Path(path.lstrip("/"))
    return [controller / level for level in (group, *group.parents)]
