"""Scenarios that suspend processes briefly, as a loaded or virtual machine does."""

from __future__ import annotations

import functools
from collections.abc import Iterator

from offbeat.methods import METHODS, SGD
from offbeat.real.processes.coordination.processes import run_processes

from .disturbances import run_paused
from .outcomes import LONG, Outcome, Settings, experiment, observed, survivors, synchronous

JOIN = 0.3
"""Seconds after which the last worker joins, in every second run of a method that allows it."""


def pauses(settings: Settings) -> Iterator[Outcome]:
    """Processes are paused at random; the result must not change."""
    names = [name for name, method in METHODS.items() if method is not SGD]
    for name in settings.chosen(names):
        whole = run_processes(experiment(name)).vector if name in synchronous() else None
        for index in range(settings.few):
            seed = f"{settings.seed} {name} {index}"
            late = index % 2 == 1 and name in survivors()
            carry = functools.partial(
                run_paused,
                experiment(name, LONG) if late else experiment(name),
                seed=seed,
                whole=None if late else whole,  # The round in which it joins varies.
                join=JOIN if late else None,
                deadline=settings.deadline,
            )
            what = f"seed {seed}" + f", a worker joins at {JOIN} s" * late
            yield observed("pauses", name, what, carry)
