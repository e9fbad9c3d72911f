"""The states in which a kill can leave a directory."""

import os
import shutil
from pathlib import Path

import pytest

from offbeat.runs.locks import LOCK_FILE_NAME
from offbeat.util.files import GRID_LOCK_NAME

LOCKS = (LOCK_FILE_NAME, GRID_LOCK_NAME)  # Windows cannot read a file that is locked.


def states_during(call, directory):
    """Return the result, and what a kill before each file operation would leave in `directory`."""
    states = {}

    def record():
        paths = (path for path in sorted(directory.rglob("*")) if path.name not in LOCKS)
        state = {p.relative_to(directory): p.read_bytes() if p.is_file() else None for p in paths}
        # Nothing reads a draft, so its progress makes no new state.
        states.setdefault(
            tuple(item for item in state.items() if ".part-" not in str(item[0])), state
        )

    def recording(function):
        def recorded(*arguments, **options):
            record()
            if function is copyfile:  # It may have only opened its target.
                Path(arguments[1]).write_bytes(b"")
                record()
            return function(*arguments, **options)

        return recorded

    copyfile = shutil.copyfile
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shutil, "copyfile", recording(copyfile))
        for name in "replace", "rename", "unlink", "mkdir", "rmdir", "fsync":
            patch.setattr(os, name, recording(getattr(os, name)))
        return call(directory), list(states.values())


def restore(state, directory):
    directory.mkdir()
    for name, content in state.items():
        if content is None:
            (directory / name).mkdir()
        else:
            (directory / name).write_bytes(content)


def each_kill(directory, call):
    """Yield once for each state that a kill during `call` can leave, with `directory` in it."""
    _, states = states_during(lambda _: call(), directory)
    assert len(states) > 2
    for state in states:
        shutil.rmtree(directory)
        restore(state, directory)
        yield
