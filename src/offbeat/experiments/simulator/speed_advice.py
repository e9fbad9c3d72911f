"""After a long grid, say if more processes would have made it faster."""

from __future__ import annotations

import time

from ...system.cores import available_cores
from ...system.slurm import within_allocation
from ...util.notices import IN_COMMAND, say_once
from ..experiment import Experiment

LONG_SECONDS = 10.0
"""Shorter work gets no advice."""


def advise_on_speed(first: Experiment, began: float, jobs: int) -> None:
    """Advise more `jobs` for a local grid that had work for them.

    `first` is its first experiment, and `began` is the `time.monotonic()` of its start.
    """
    # Commands use all cores by default, so with fewer jobs, their user has chosen the number.
    if IN_COMMAND.get() or time.monotonic() - began <= LONG_SECONDS:
        return
    cores = within_allocation(available_cores())
    if jobs < cores // first.threads and first.device == "cpu":
        say_once(f"some of the {cores} cores were idle; to use them, pass jobs=-1")
