"""Child process: a child's whole life, which ends with the process that started it."""

from __future__ import annotations

import contextlib
import select
import shutil
import signal
import sys
import threading
from typing import Any

import torch

from ...experiments.experiment import Experiment
from ...system.allocator import keep_freed_memory
from ...system.forks import end_at_once
from . import control
from .assignment import Assignment
from .child import Child


def is_over(pipe: Any, seconds: float | None = 0.0) -> bool:
    """Whether the other end of a pipe is closed, or is within that time; reads nothing from it."""
    poll = select.poll()
    poll.register(pipe, 0)
    return bool(poll.poll(None if seconds is None else 1000 * seconds))


def _end_with_parent(assignment: Assignment, lifeline: Any) -> None:
    """Once the process that started this one is gone, nobody is left to clean up after it."""
    is_over(lifeline, None)
    _clean_up(assignment)
    end_at_once(1)


def _clean_up(assignment: Assignment) -> None:
    if assignment.scratch is not None:
        shutil.rmtree(assignment.scratch, ignore_errors=True)


def main(experiment: Experiment, assignment: Assignment, lifeline: Any) -> None:
    """A child's whole life."""
    # A thread of its own, for a role that blocks may hold the host's lock.
    threading.Thread(target=_end_with_parent, args=(assignment, lifeline), daemon=True).start()
    try:
        _live(experiment, assignment, lifeline)
    finally:
        if is_over(lifeline):
            _clean_up(assignment)
        for stream in (sys.stdout, sys.stderr):
            # Closed ones are None, and what they led to may be full or gone.
            with contextlib.suppress(AttributeError, OSError, ValueError):
                stream.flush()
        end_at_once(0)


def _live(experiment: Experiment, assignment: Assignment, lifeline: Any) -> None:
    # The coordinator decides what an interrupt means, or SIGTERM.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    torch.set_num_threads(experiment.threads)
    keep_freed_memory()
    try:
        child = Child(experiment, assignment)
    except Exception as error:
        # There is no connection yet over which to say it.
        lifeline.send_bytes(f"{type(error).__name__}: {error}".encode())
        return
    try:
        child.run()
    except (SystemExit, ConnectionError) as error:
        if isinstance(error, ConnectionError):
            lifeline.send_bytes(str(error).encode())
            child.tell(control.Failed(text=str(error)))
    except Exception as error:
        child.tell(
            control.Failed(text=f"process {assignment.host}: {type(error).__name__}: {error}")
        )
    finally:
        child.host.abort()
