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
    if sys.platform == "win32":
        import psutil

        return max(0, memory_capacity() - psutil.Process().memory_info().rss)
    used = [0, 0, 0]
    with suppress(OSError):
        pages = (_PROCESS / "statm").read_bytes().split()
        # These columns are the resident, total and data pages, in the order of `_limits`.
        used = [int(pages[column]) * mmap.PAGESIZE for column in (1, 0, 5)]
    return max(0, min(limit - usage for limit, usage in zip(_limits(), used, strict=True)))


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
    # Each line of /proc/self/cgroup is `id:controller:path`. The controller is "" in version 2.
    groups = {"": "/", "memory": "/"}
    with suppress(OSError):
        lines = os.fsdecode((_PROCESS / "cgroup").read_bytes()).splitlines()
        entries = (line.split(":", 2) for line in lines)
        groups |= {controller: path for _, controller, path in entries}
    for controller, name in (("", "memory.max"), ("memory", "memory.limit_in_bytes")):
        group = Path(groups[controller].lstrip("/"))
        yield from (_CGROUPS / controller / level / name for level in (group, *group.parents))
