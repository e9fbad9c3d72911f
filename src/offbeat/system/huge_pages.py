"""Move the memory of a long-running process to 2 MB huge pages.

A step of a small model touches thousands of small pages all over Python's and torch's memory, more
than a processor has the addresses of at hand. The system would do this by itself where it is told
to, but takes minutes.
"""

from __future__ import annotations

import ctypes
import itertools
import math
import mmap
import os
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Self

import numpy as np

from .cores import cores_here

SETTLED_SECONDS = 5.0
"""What lives for less than that is not worth it: it takes a third of a second."""
PAUSE_SECONDS = 0.01
"""After each page, which takes about one, or ten where there are fewer cores than work."""
MOST_PAGES = 1000
"""Of a process of much memory; its oldest, Python's and torch's own, comes first."""
LARGEST = 2 << 20
"""Bytes of a huge page. Where small ones have 64 KiB, as on some ARM machines, it has 512 MB: the
process would stand still while one is copied, and take up to 256 MB more for each."""
_SYSTEM = Path("/sys/kernel/mm/transparent_hugepage")
_MADV_COLLAPSE = 25  # Of <linux/mman.h>, since Linux 6.1.


class HugePages:
    """Moves the process's memory, once, after a `tick`.

    Nothing happens where the system's administrator or its age forbid it.
    """

    def __init__(self) -> None:
        self._due = time.monotonic() + SETTLED_SECONDS

    @classmethod
    def of_one_of(cls, processes: int) -> Self | None:
        """For one of so many processes on a machine; None where there are more than cores.

        They are no serious job, and would each take some memory that they share until then.
        """
        return cls() if processes <= cores_here() else None

    def tick(self) -> None:
        if time.monotonic() >= self._due:
            self._due = math.inf
            # Whoever calls has messages to send.
            threading.Thread(target=self._move, name="huge pages", daemon=True).start()

    def _move(self) -> None:
        for _ in itertools.islice(filter(None, move()), MOST_PAGES):
            time.sleep(PAUSE_SECONDS)


def move() -> Iterator[bool]:
    """Move what is in memory at the first step, a huge page at each; whether it was moved.

    A huge page takes all of its memory. Where most of that is not in use, nothing is moved.
    """
    try:
        size, regions = _size(), list(_regions())
        if size:
            yield from _move(size, regions)
    except (OSError, ValueError):
        return


def _move(size: int, regions: Iterable[tuple[int, int]]) -> Iterator[bool]:
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
    for first, last in regions:
        for address in range(-(-first // size) * size, last // size * size, size):
            worth = _used(address, size) > size // 2
            yield worth and madvise(address, size, _MADV_COLLAPSE) == 0


def _used(address: int, size: int) -> int:
    """How many of these bytes are in memory."""
    entries, first = size // mmap.PAGESIZE, address // mmap.PAGESIZE
    with Path("/proc/self/pagemap").open("rb", buffering=0) as pagemap:
        pages = np.frombuffer(os.pread(pagemap.fileno(), entries * 8, first * 8), dtype=np.uint64)
    return int(np.count_nonzero(pages >> np.uint64(63))) * mmap.PAGESIZE


def _size() -> int:
    """Bytes of a huge page; 0 if there are to be none."""
    if "[never]" in (_SYSTEM / "enabled").read_text():
        return 0
    size = int((_SYSTEM / "hpage_pmd_size").read_text())
    return size if size <= LARGEST else 0


def _regions() -> Iterator[tuple[int, int]]:
    """First and last address of each piece of memory that is this process's, and of no file."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, permissions, _, _, _, *name = line.split(None, 5)
        if permissions == "rw-p" and (not name or name[0].startswith(("[heap]", "[anon"))):
            first, last = (int(address, 16) for address in addresses.split("-"))
            yield first, last
