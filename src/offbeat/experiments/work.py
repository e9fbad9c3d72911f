"""Find runs whose gradients need different work, but take equally long in the simulator."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from .config_diff import is_within, settings, without_addresses, without_folders
from .description import Description, default_of

EQUAL_TIME_NOTE = "All simulated gradients take equally long, whatever the settings of the problem"


class Work(NamedTuple):
    """What a run's gradients compute, and the simulated time that they take."""

    problem: str
    batch_size: object
    settings: str
    """All settings of the problem, and `full_batch`."""
    time: str


def work_of(run: Description) -> Work:
    flat = settings(run.config)
    size = flat.get("problem.batch_size") or default_of(flat, "problem.batch_size")
    own = {n: flat[n] for n in sorted(flat) if is_within(n, "problem") or n == "full_batch"}
    return Work(
        problem=run.problem,
        batch_size="full" if flat.get("full_batch") else size or run.batch_size,
        settings=without_addresses(without_folders(own)),
        time=repr([value for name, value in flat.items() if name.startswith("cluster.compute")]),
    )


def untimed_differences(works: Iterable[Work | None]) -> set[str]:
    """Return the fields of `Work` that differ between runs with the same time per gradient."""
    first_by_time: dict[str, Work] = {}
    found = set[str]()
    for work in filter(None, works):
        first = first_by_time.setdefault(work.time, work)
        if work.settings != first.settings:  # Runs of early releases may lack their batch size.
            found |= {name for name in Work._fields if getattr(work, name) != getattr(first, name)}
    return found
