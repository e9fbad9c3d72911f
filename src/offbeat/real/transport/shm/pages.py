"""Detect the modified pages of a copy-on-write mapping.

A mapping of a peer's buffer is reused for later payloads. Pages that this process wrote to have
become private copies, which would hide the new data, so callers discard them first. This check lets
them skip that, and the page faults that follow, if nothing was written.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import struct
from functools import lru_cache

import numpy as np

from ....system import linux

_IN_MEMORY_OR_SWAP, _FILE_BACKED = np.uint64(3 << 62), np.uint64(1 << 61)
"""Flags of a pagemap entry. A page that exists but is not file-backed is a private copy."""
_ENTRY_BYTES = 8

# PAGEMAP_SCAN of <linux/fs.h>, since Linux 6.7: it stops at the first page found.
_PAGEMAP_SCAN = 0xC0606610
_SCAN_ARGUMENT = struct.Struct("12Q")
_IS_FILE, _IS_PRESENT, _IS_SWAPPED = 1 << 2, 1 << 3, 1 << 4


class Pagemap:
    """Queries this process's page table through /proc/self/pagemap."""

    def __init__(self) -> None:
        self._fd: int | None = None
        self._scans = True
        """Whether to use PAGEMAP_SCAN. False once it has failed, as on older kernels."""
        self._scan_result = ctypes.create_string_buffer(24)  # One `struct page_region`.
        # Cache the ioctl's argument, because the same few mappings recur.
        self._scan_argument = lru_cache(maxsize=64)(self._pack_scan_argument)

    def has_private(self, address: int, length: int) -> bool:
        """Return whether any page in the range was modified and is now a private copy.

        Also return True if the page table cannot be read.
        """
        try:
            if self._fd is None:
                self._fd = os.open("/proc/self/pagemap", os.O_RDONLY | os.O_CLOEXEC)
            if self._scans:
                try:
                    return self._scan(self._fd, address, length)
                except OSError:
                    self._scans = False
            return self._read(self._fd, address, length)
        except OSError:
            return True

    def _scan(self, fd: int, address: int, length: int) -> bool:
        """Return whether any page in the range is resident or swapped, and not file-backed."""
        return linux.ioctl(fd, _PAGEMAP_SCAN, self._scan_argument(address, length)) > 0

    def _pack_scan_argument(self, address: int, length: int) -> bytearray:
        """Return the `struct pm_scan_arg` that finds the first private page in a range."""
        packed = _SCAN_ARGUMENT.pack(
            _SCAN_ARGUMENT.size,
            0,  # flags
            address,
            address + length,
            0,  # where the walk ended
            ctypes.addressof(self._scan_result),
            1,  # maximum regions to report
            1,  # maximum pages to report
            _IS_FILE,  # inverted categories
            _IS_FILE,  # required categories, after inversion: not file-backed
            _IS_PRESENT | _IS_SWAPPED,  # any of these categories
            _IS_PRESENT,  # categories to report
        )
        return bytearray(packed)

    def _read(self, fd: int, address: int, length: int) -> bool:
        """Like `_scan`, but read the entry of every page. A short read counts as modified."""
        page_count, first_page = -(-length // mmap.PAGESIZE), address // mmap.PAGESIZE
        content = os.pread(fd, page_count * _ENTRY_BYTES, first_page * _ENTRY_BYTES)
        pages = np.frombuffer(content, dtype=np.uint64)
        private = ((pages & _IN_MEMORY_OR_SWAP) != 0) & ((pages & _FILE_BACKED) == 0)
        return len(pages) != page_count or bool(private.any())

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None
