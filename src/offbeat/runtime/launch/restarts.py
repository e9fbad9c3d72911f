"""Starts: how ranks that a launcher has started together tell their start from earlier ones.

Torchrun may start a job anew with the store, and the keys, of the last attempt. Its count of
restarts does not help: every machine has its own. So rank 0 makes up a name for each start, and
answers whoever asks for it under a key that only this asker can have made up.
"""

from __future__ import annotations

import secrets
import time
from datetime import timedelta

from torch._C._distributed_c10d import PrefixStore, Store

_MOMENT = 0.01
"""Seconds between two looks at who has come."""


def store_of_start(store: Store, rank: int, size: int, timeout: float) -> Store:
    """The job's store, with keys of this start alone; a collective of all its ranks.

    Raises:
        DistError: a rank has not come within so many seconds.
    """
    if rank > 0:
        own = secrets.token_hex(8)
        store.set(_asking(rank), own)
        name = store.get(_answer(own)).decode()
        store.set(_here(name, rank), "")
        return PrefixStore(name, store)
    name = f"offbeat/{secrets.token_hex(8)}"
    answered: dict[int, str] = {}
    absent = set(range(1, size))
    deadline = time.monotonic() + timeout
    while absent := {other for other in absent if not store.check([_here(name, other)])}:
        for other in absent:
            # What is there may be of an earlier start, and another question come later.
            if store.check([_asking(other)]):
                asking = store.get(_asking(other)).decode()
                if answered.get(other) != asking:
                    store.set(_answer(asking), name)
                    answered[other] = asking
        if time.monotonic() > deadline:
            store.wait([_here(name, other) for other in absent], timedelta(milliseconds=1))
        time.sleep(_MOMENT)
    return PrefixStore(name, store)


def _asking(rank: int) -> str:
    return f"offbeat/asking/{rank}"


def _answer(asking: str) -> str:
    return f"offbeat/answer/{asking}"


def _here(name: str, rank: int) -> str:
    return f"{name}/here/{rank}"
