"""Address and metadata exchange between the ranks of a `distribute` job.

Before the ranks can connect to each other, they publish their machines and listening addresses in a
c10d store with `Rendezvous.exchange`. `listening` and `reachable` then choose between Unix sockets
and TCP for each pair.
"""

from __future__ import annotations

import itertools
import os
import secrets
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path

from torch import distributed
from torch.distributed import PrefixStore

from ...util.errors import RunError
from ...util.notices import remind_while_waiting
from . import separate, torchrun
from .access import SECRET_VARIABLE, Access
from .endpoints import peer_address
from .launchers import current_launcher
from .store import open_job_store
from .torchrun import Rank, from_process_group, store_for_attempt, waiting_for

_JOINED: list[Rank] = []
"""The cached result of the first rendezvous. As under torchrun, a process has one store."""
_CALL_NUMBERS = itertools.count()
"""Numbers the calls of `Rendezvous.of_job`, so that each gets its own key prefix."""
_REFUSAL = "refused: "
"""Prefix of the value that a rank publishes when it cannot join, followed by the reason."""


def rank_and_size() -> tuple[int, int]:
    """Return this process's rank and the number of ranks, for example to partition the data.

    They come from torchrun, srun or mpirun, or else from the default process group, as in
    `distribute`. Without either, the result is (0, 1). If each worker has its own launcher, the
    ranks of all workers are counted.

    Raises:
        RunError: If the launcher's variables are incomplete or invalid.
    """
    (rank, size), (worker, workers) = torchrun.launched_rank_and_size(), separate.worker_and_count()
    return worker * size + rank, workers * size


class Rendezvous(Rank):
    """The ranks of a job and a store with a separate key prefix for one call to `distribute`."""

    @classmethod
    def of_job(cls, timeout: float, access: Access | None = None) -> Rendezvous:
        """Join the launcher's ranks or the default process group's; run alone without either.

        Raises:
            RunError: if the other ranks do not join in time, or the launcher's variables are
                invalid.
        """
        if (job := from_process_group(timeout)) is not None:
            return cls(rank=job.rank, size=job.size, store=job.store)
        is_alone = os.environ.get(current_launcher().size, "1") == "1"
        job = _JOINED[0] if _JOINED and not is_alone else join_job(timeout, access or Access())
        if job.size == 1:  # Not cached, since this process may later start ranks of its own.
            return cls(rank=job.rank, size=job.size, store=job.store)
        _JOINED[:] = [job]
        job.store.set_timeout(timedelta(seconds=timeout))
        store = PrefixStore(f"{next(_CALL_NUMBERS)}", job.store)
        return cls(rank=job.rank, size=job.size, store=store)

    def exchange(self, key: str, value: str) -> dict[int, str]:
        """All-gather a string and return the values by rank.

        Rank 0 waits until all ranks have read the values, because its process may host the store.

        Raises:
            RunError: if a rank has called `refuse` or does not respond in time.
        """
        ranks = range(self.size)
        with waiting_for(self.rank, f"the {key} of all ranks"):
            self.store.set(f"{key}/{self.rank}", value)
            values = {rank: self.store.get(f"{key}/{rank}").decode() for rank in ranks}
            self.store.set(f"{key}/{self.rank}/read", "")
            if self.rank == 0:
                self.store.wait([f"{key}/{rank}/read" for rank in ranks])
        for text in values.values():
            if text.startswith(_REFUSAL):
                raise RunError(text.removeprefix(_REFUSAL))
        return values

    def require_same_secret(self, access: Access) -> None:
        """Raise RunError on all ranks if their secrets differ, which an open store does not check.

        Ranks that connect through the transport do not need this, because its handshake does it.
        """
        proof = access.job_secret(self.share("challenge", secrets.token_bytes(32)), self.store)
        proofs = self.exchange("proof", proof.hex())
        for rank, other in proofs.items():
            if other != proofs[0]:
                raise RunError(
                    f"ranks 0 and {rank} have different secrets; set the same {SECRET_VARIABLE} on "
                    "all ranks"
                )

    def refuse(self, key: str, reason: str) -> None:
        """Make `exchange` of `key` fail on the other ranks with `reason`."""
        with waiting_for(self.rank, f"the {key} of all ranks"):
            self.store.set(f"{key}/{self.rank}/read", "")
            self.store.set(f"{key}/{self.rank}", f"{_REFUSAL}{reason}")


def join_job(timeout: float, access: Access) -> Rendezvous:
    """Rendezvous with the launcher's other ranks, if any, waiting up to `timeout` seconds.

    Raises:
        RunError: if the other ranks do not join in time, or the launcher's variables are invalid.
    """
    rank, size = torchrun.rank_and_size()
    if size == 1:
        return Rendezvous(rank=rank, size=size, store=distributed.HashStore())  # Windows lacks it.
    # Validate first, since PyTorch would wait until the timeout or print a long error.
    torchrun.master_port()
    master = os.environ["MASTER_ADDR"]
    with remind_while_waiting(f"rank {rank} is waiting for MASTER_ADDR {master!r} to resolve"):
        torchrun.resolve_host(master, timeout)
    with (
        waiting_for(rank, "the ranks of the job"),
        open_job_store(rank, size, timeout, access) as store,
    ):
        return Rendezvous(rank=rank, size=size, store=store_for_attempt(store, rank, size, timeout))


def machine() -> str:
    """Return an ID of the boot and network namespace. Ranks that share it can use Unix sockets."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{boot}/{os.stat('/proc/self/ns/net').st_ino}"


def numbered(machines: Mapping[int, str]) -> list[int]:
    """Return each rank's machine index. Machines are ordered by their lowest rank."""
    names = list(dict.fromkeys(machines[rank] for rank in sorted(machines)))
    return [names.index(machines[rank]) for rank in sorted(machines)]


def listening(job: Rank, machines: Mapping[int, str], unix: str, access: Access) -> list[str]:
    """Return this rank's listening addresses: Unix for local peers and TCP for remote ones."""
    peer_is_local = [
        machines[other] == machines[job.rank] for other in machines if other != job.rank
    ]
    addresses: list[str] = []
    if any(peer_is_local) or not peer_is_local:  # A rank without peers also needs an address.
        addresses.append(unix)
    if not all(peer_is_local):
        addresses.append(access.listen(job.interface()))
    return addresses


def reachable(
    rank: int, machines: Mapping[int, str], published: Mapping[int, str]
) -> dict[int, str]:
    """Choose the address at which this rank connects to each other rank.

    Raises:
        RunError: if a rank on another machine listens only on loopback.
    """
    chosen: dict[int, str] = {}
    for other, text in published.items():
        if other == rank:
            continue
        is_local = machines[other] == machines[rank]
        chosen[other] = peer_address(text.split(), same_machine=is_local)
        # Compare only the boot IDs, without the network namespaces; see `machine`.
        boots = {machines[r].partition("/")[0] for r in (rank, other)}
        if len(boots) > 1 and chosen[other].startswith(("tcp:127.", "tcp:[::1]")):
            raise RunError(
                f"rank {other} listens on loopback, which rank {rank} cannot reach from another "
                "machine; set MASTER_ADDR to an address of rank 0's machine that all machines "
                "can reach"
            )
    return chosen
