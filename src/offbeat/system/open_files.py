"""The limit on open files, and how many processes and shared tensors it allows."""

import contextlib
import math
import sys

from .platforms import is_linux

FILE_LIMIT = 1 << 16
"""The soft limit to request on Linux. A higher one would slow down child programs that close
every possible descriptor."""
SELECT_LIMIT = 1024
"""`select` takes only descriptors below this, or on Windows half as many sockets."""
_FILES_PER_PROCESS = 4
"""For each process, the coordinator holds a socket, a lifeline and two pipes."""
_OTHER_FILES = 100
"""An allowance for the files of the program itself, such as those of a notebook's kernel."""


def raise_file_limit() -> float:
    """Raise the soft limit on open files as far as the hard limit allows, and return it.

    On Linux, the usual 1024 is too low for the buffers of many peers. This may be the user's
    process, where select() fails on descriptors above 1023. That is no regression: such descriptors
    occur only with 1024 files open, where the old limit failed too. macOS starts at 256.
    """
    if sys.platform == "win32":
        return math.inf
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < (wanted := min(hard, FILE_LIMIT if is_linux() else SELECT_LIMIT)):
        with contextlib.suppress(OSError, ValueError):  # A sandbox may forbid it.
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return wanted
    return soft


def has_room_for(files: int) -> bool:
    """Return whether the raised limit allows so many files beside those of the program."""
    return files + _OTHER_FILES <= raise_file_limit()


def max_processes() -> float:
    """Return how many processes the coordinator of a real run can watch."""
    if is_linux():
        return math.inf
    return max(1, (min(raise_file_limit(), SELECT_LIMIT) - _OTHER_FILES) // _FILES_PER_PROCESS)
