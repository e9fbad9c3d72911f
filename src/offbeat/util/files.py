"""Files that are whole or not there, and files that one process holds at a time."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

PART = ".part-"
"""How the names of files and directories begin that are not complete yet."""


@contextmanager
def whole(path: Path) -> Generator[Path]:
    """Where to write a file that takes the name `path` when the block has ended well."""
    part = path.with_name(f"{PART}{path.name}")
    try:
        yield part
        os.replace(part, path)
    finally:
        part.unlink(missing_ok=True)


def hold(file: int) -> bool:
    """Lock a file until it is closed, or this process ends; False if another process holds it.

    Args:
        file: open for writing, without which there is no such lock over NFS.
    """
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        pass  # Not every file system has locks.
    return True
