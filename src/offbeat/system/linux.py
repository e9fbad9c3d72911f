"""Linux system calls that are missing from Python builds for older C libraries, such as conda's.

Files in memory whose size is sealed, and descriptors of processes (`man 2 memfd_create`, `man 2
pidfd_open`). A call or constant of `os`, `signal` or `fcntl` is there on some machines only.
"""

from __future__ import annotations

import ctypes
import functools
import os

F_ADD_SEALS, F_GET_SEALS = 1033, 1034
F_SEAL_SEAL, F_SEAL_SHRINK, F_SEAL_GROW = 1, 2, 4
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2
# These two have the same numbers on all processors.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434


@functools.cache
def _libc() -> ctypes.CDLL:
    # Loaded on first use, so that this module can be imported on Windows.
    return ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """The descriptor of a new file in memory, empty and without seals.

    Raises:
        OSError: the system has no memory or no descriptor left.
    """
    flags = ctypes.c_uint(_MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    return _checked(_libc().memfd_create(name.encode(), flags))


def pidfd_open(process: int) -> int:
    """A descriptor of a process, which can be read once that has ended.

    Raises:
        ProcessLookupError: it has ended, and somebody knows.
        OSError: the system, or the container's rules, know no such descriptors.
    """
    return _checked(_libc().syscall(_PIDFD_OPEN, process, 0))


def pidfd_send_signal(descriptor: int, number: int) -> None:
    """Send a signal to that process, and to no other that has got its number since.

    Raises:
        ProcessLookupError: it has ended.
    """
    _checked(_libc().syscall(_PIDFD_SEND_SIGNAL, descriptor, number, None, 0))


def _checked(result: int) -> int:
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return result
