"""What ends a run."""

from __future__ import annotations

import os
import sysconfig
import traceback
from pathlib import Path

import torch

_NOT_THE_USERS = tuple(
    os.path.join(folder, "")
    for folder in (
        sysconfig.get_path("stdlib"),
        sysconfig.get_path("purelib"),
        sysconfig.get_path("platlib"),
        os.path.dirname(torch.__file__),
        str(Path(__file__).parents[1]),
    )
)
"""Where the code of Python's library, of packages and of this one is."""


class RunError(Exception):
    """A run that cannot go on. The text is one line for the user."""


class NotResumed(RunError):
    """A run that was to go on and did not come to it; what it had left is as it was."""


class RoleError(RunError):
    """A role raised an exception, or awaited what no node offers."""


class CaptureError(RunError, ValueError):
    """A node that is not between two rounds, or a state that is not the node's."""


def place_of(error: BaseException) -> str:
    """Where the user's own code was when it was raised, such as " (net.py:12)", if anywhere."""
    frames = traceback.extract_tb(error.__traceback__)
    own = [f for f in frames if not f.filename.startswith((*_NOT_THE_USERS, "<"))]
    return f" ({os.path.basename(own[-1].filename)}:{own[-1].lineno})" if own else ""
