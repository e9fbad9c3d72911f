"""After long work, name the one argument that would have made it faster."""

from __future__ import annotations

import time
from contextlib import suppress

from ...problems.preloading import first_chunk
from ...system.cores import available_cores
from ...util.fields import overridable_argument
from ...util.notices import say_once
from ..experiment import Experiment
from .gradient_time import measure_batch

LONG_SECONDS = 10.0
"""Shorter work gets no advice."""


def advise_on_speed(first: Experiment, began: float, jobs: int = 0) -> None:
    """Advise `preload`, or else `jobs`, for work that began at this `time.monotonic()`.

    `first` is its first experiment. `jobs` is the number of processes of a local grid that had work
    for more of them, and otherwise 0.
    """
    if time.monotonic() - began <= LONG_SECONDS:
        return
    cores = available_cores()
    if _is_slow_to_read(first):
        say_once(
            "reading a batch takes longer than its gradient; to read the data only once, pass "
            "preload=True to Supervised"
        )
    elif 0 < jobs < cores // first.threads and first.device == "cpu":
        say_once(
            f"some of the {cores} cores were idle; to use them, raise jobs (--jobs), and put a "
            "script's calls under `if __name__ == '__main__':`"
        )


def _is_slow_to_read(experiment: Experiment) -> bool:
    """Return whether reading outweighs the gradients, and `preload` would avoid it."""
    if overridable_argument(experiment.problem, "preload") is False:
        with suppress(Exception, KeyboardInterrupt):  # The finished runs must not be lost.
            first_chunk(experiment.problem.data().train)  # Raises unless it can be preloaded.
            gradient_seconds, read_seconds = measure_batch(experiment)
            return read_seconds > gradient_seconds
    return False
