"""The marker file by which a restarted job recognizes its own run directory.

It has a line for torchrun's job and one for SLURM's, if the command runs under them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from pathlib import Path

from ..runs.run import Run
from ..system import slurm
from ..util.files import write_text
from .directories import is_empty

_MARKER_FILE = "torchrun-job"
_SLURM_LINE = re.compile(r"^SLURM job (\d+), restart (\d+)$", re.MULTILINE)


def read_marker(directory: Path) -> str:
    """Return the text of a directory's marker, or "" if it has none."""
    with suppress(OSError, ValueError):
        return (directory / _MARKER_FILE).read_text(encoding="utf-8")
    return ""


def is_requeued_in(directory: Path) -> bool:
    """Return whether an earlier attempt of this SLURM job left a run unfinished in `directory`."""
    current, earlier = slurm.attempt(), _SLURM_LINE.search(read_marker(directory))
    if current is None or earlier is None:
        return False
    job, restarts = current
    return int(earlier[1]) == job and int(earlier[2]) < restarts


@contextmanager
def job_marker(
    directory: Path, torchrun_job: str | None = None
) -> Generator[Callable[[Run], None]]:
    """Mark a run directory as this job's, and yield a function to call with a successful run.

    That function removes the marker, unless SLURM may requeue an interrupted run. The marker is
    also removed on exit if the directory is otherwise empty.
    """
    marker, lines = directory / _MARKER_FILE, [torchrun_job] if torchrun_job else []
    if attempt := slurm.attempt():
        lines.append("SLURM job {}, restart {}".format(*attempt))
    if lines:
        write_text(marker, "\n".join(lines))

    def on_success(run: Run) -> None:
        if run.stop != "interrupted" or not _SLURM_LINE.search(read_marker(directory)):
            marker.unlink(missing_ok=True)

    try:
        yield on_success
    finally:
        if is_empty(directory, marker):
            marker.unlink(missing_ok=True)
