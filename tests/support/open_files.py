"""Make `os.replace` treat open files as Windows does."""

import errno
import math
import os
from pathlib import Path
from types import SimpleNamespace

from offbeat.util import files


class OpenFiles:
    """Files that another program holds open. Waiting for them advances a virtual clock."""

    def __init__(self, monkeypatch):
        self.now = 0.0
        self._closing_times = {}
        self._replace = os.replace
        monkeypatch.setattr(os, "replace", self._replace_unless_open)
        clock = SimpleNamespace(monotonic=lambda: self.now, sleep=self._sleep)
        monkeypatch.setattr(files, "time", clock)

    def hold(self, path, seconds=math.inf):
        self._closing_times[Path(path)] = self.now + seconds

    def close(self):
        self._closing_times.clear()

    def _sleep(self, seconds):
        self.now += seconds

    def _replace_unless_open(self, source, target):
        for path, closing_time in self._closing_times.items():
            is_affected = path.is_relative_to(source) or path == Path(target)
            if is_affected and path.exists() and self.now < closing_time:
                error = PermissionError(errno.EACCES, "Access is denied", str(source))
                error.winerror = 32 if path == Path(source) else 5
                raise error
        self._replace(source, target)
