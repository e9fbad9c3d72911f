"""A pytest plugin that makes the tests read and write UTF-8 on Windows, as they do elsewhere.

Python's UTF-8 mode would do that too, but it would hide offbeat's own use of the locale's encoding.
"""

import sys
from pathlib import Path

import pytest

read_text, write_text = Path.read_text, Path.write_text


def default_encoding():
    caller = sys._getframe(2).f_globals.get("__name__", "")
    return None if caller.startswith("offbeat") else "utf-8"


def read(path, encoding=None, *args, **options):
    return read_text(path, encoding or default_encoding(), *args, **options)


def write(path, data, encoding=None, *args, **options):
    return write_text(path, data, encoding or default_encoding(), *args, **options)


def pytest_configure(config):
    if sys.platform == "win32":
        patch = pytest.MonkeyPatch()
        patch.setattr(Path, "read_text", read)
        patch.setattr(Path, "write_text", write)
        config.add_cleanup(patch.undo)
