"""Make torchrun's restarts reliable. They are the only recovery that `offbeat launch` has."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

from ...runtime.rendezvous.torchrun import store_for_attempt


def will_restart() -> bool:
    """Return whether torchrun starts this rank again if it fails."""
    count, limit = (
        os.environ.get(f"TORCHELASTIC_{n}", "0") for n in ("RESTART_COUNT", "MAX_RESTARTS")
    )
    return int(count) < int(limit)


def rendezvous_of_attempt(original: Any, /, *args: Any, **kwargs: Any) -> Iterator[Any]:
    """Hide the keys of earlier attempts, such as their addresses, from `init_process_group`."""
    for store, rank, size in original(*args, **kwargs):
        if (timeout := kwargs.get("timeout")) is not None:
            store.set_timeout(timeout)
        yield store_for_attempt(store, rank, size, store.timeout.total_seconds()), rank, size
