"""Make torchrun's restarts reliable. They are the only recovery that `offbeat launch` has."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

from ...real.rendezvous.torchrun import store_for_attempt


def will_restart() -> bool:
    """Return whether torchrun starts this rank again if it fails."""
    count = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
    limit = os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0")
    return int(count) < int(limit)


def rendezvous_of_attempt(original: Any, /, *args: Any, **kwargs: Any) -> Iterator[Any]:
    """Wrap torch's `rendezvous`, so that `init_process_group` sees only this attempt's keys.

    torchrun's store survives a restart, and still has the addresses of the previous ranks.
    """
    for store, rank, size in original(*args, **kwargs):
        if (timeout := kwargs.get("timeout")) is not None:
            store.set_timeout(timeout)
        yield store_for_attempt(store, rank, size, store.timeout.total_seconds()), rank, size
