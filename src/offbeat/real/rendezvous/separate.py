"""Jobs in which every worker has a launcher, and thus a process group, of its own.

For example, each site runs its own torchrun, whose ranks form one worker. OFFBEAT_WORKER is that
worker's index, OFFBEAT_WORKERS is their number, and OFFBEAT_STORE is where they all meet.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator

from ...util.errors import RunError
from . import torchrun
from .launchers import temporary_variables

VARIABLES = ("OFFBEAT_STORE", "OFFBEAT_WORKER", "OFFBEAT_WORKERS")


def worker_and_count() -> tuple[int, int]:
    """Return the index of this launcher's worker and the number of workers, or (0, 1).

    Raises:
        RunError: If the variables are incomplete or invalid.
    """
    missing = [name for name in VARIABLES if name not in os.environ]
    if len(missing) == len(VARIABLES):
        return 0, 1
    if missing:
        raise RunError(f"{missing[0]} is not set; set all of {', '.join(VARIABLES)}, or none")
    workers = torchrun.integer_variable("OFFBEAT_WORKERS", 1)
    return torchrun.integer_variable("OFFBEAT_WORKER", 0, workers), workers


@contextlib.contextmanager
def as_one_job(*, is_elastic: bool) -> Generator[int | None]:
    """Temporarily set torchrun's variables as a launcher of all workers would.

    Yields:
        The number of ranks in this worker, or None if workers are not launched separately.
    """
    worker, workers = worker_and_count()
    if (address := os.environ.get("OFFBEAT_STORE")) is None:
        yield None
        return
    host, _, port = address.rpartition(":")
    if not (host and port.isascii() and port.isdigit() and 0 < int(port) < 1 << 16):
        raise RunError(f"OFFBEAT_STORE is {address!r}; it must be the HOST:PORT of offbeat store")
    if not is_elastic:
        raise ValueError(
            "OFFBEAT_STORE is set, but the method has no min_workers; set it (to "
            f"{workers} to require all workers), or start all workers with one launcher"
        )
    rank, size = torchrun.launched_rank_and_size()
    values = (worker * size + rank, workers * size, host.strip("[]"), port)
    with temporary_variables(dict(zip(torchrun.VARIABLES, values, strict=True))):
        yield size
