"""Rank discovery for jobs started by torchrun, srun, mpirun or a compatible launcher.

`rank_and_size` and the predicates read the launcher's variables. A `Rank` has the job's store,
through which the ranks exchange what they need before they are connected. `job_identity` and
`is_of_this_job` let a restarted job recognize its own run directory.
"""

from __future__ import annotations

import math
import os
import secrets
import socket
import time
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from ipaddress import ip_address
from pathlib import Path

from torch.distributed import PrefixStore, Store, distributed_c10d

from ...util.errors import RunError
from ...util.notices import remind_while_waiting
from ...util.torch_private import default_store
from ..transport.wire.addresses import address_towards
from .launchers import TORCHRUN, current_launcher

VARIABLES = TORCHRUN.required
_ADDRESS_KEY, _INTERFACE_KEY = "address", "interface"
_POLL_SECONDS = 0.01
"""Polling interval while waiting for the other ranks, in seconds."""


@dataclass(frozen=True, kw_only=True)
class Rank:
    """This process's rank in its job.

    Args:
        store: the store shared by the ranks that were started together.
    """

    rank: int
    size: int
    store: Store

    def interface(self) -> str:
        """Return the IP address at which other machines reach this rank. All ranks must call this.

        This is the local address that routes to MASTER_ADDR. If that is loopback only on this
        machine, as when Debian resolves its own hostname, the route to a remote rank is used.

        Raises:
            RunError: if there is no route to MASTER_ADDR, or a rank does not respond in time.
        """
        master = os.environ.get("MASTER_ADDR") or _host_of(self.store)
        try:
            own_ip = address_towards(master)
        except OSError as error:
            raise RunError(f"MASTER_ADDR {master} cannot be reached: {error}") from error
        with waiting_for(self.rank, "the interface of all ranks"):
            self.store.set(f"{_INTERFACE_KEY}/{self.rank}", own_ip)
            if ip_address(own_ip).is_loopback:
                ranks = range(self.size)
                all_ips = (self.store.get(f"{_INTERFACE_KEY}/{rank}").decode() for rank in ranks)
                remote = next((ip for ip in all_ips if not ip_address(ip).is_loopback), own_ip)
                own_ip = address_towards(remote)
        return f"[{own_ip}]" if ":" in own_ip else own_ip

    def share(self, key: str, value: bytes) -> bytes:
        """Broadcast rank 0's value to all ranks. Each key can be used only once.

        Raises:
            RunError: if the value does not arrive in time.
        """
        with waiting_for(self.rank, f"rank 0's {key}"):
            if self.rank == 0:
                self.store.set(key, value)  # pyright: ignore[reportArgumentType]
                return value
            return self.store.get(key)

    def publish(self, address: str) -> None:
        """Publish the address of the coordinator of `offbeat run`, which is on rank 0."""
        self.store.set(_ADDRESS_KEY, address)

    def coordinator(self) -> str:
        """Wait for the coordinator's address and return it.

        Raises:
            RunError: if rank 0 does not publish it in time.
        """
        with waiting_for(self.rank, "rank 0's address"):
            return self.store.get(_ADDRESS_KEY).decode()


def _host_of(store: Store) -> str:
    """Return the host of a TCP store, or this machine's name for any other store."""
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    return getattr(store, "host", None) or socket.gethostname()


@contextmanager
def waiting_for(rank: int, what: str) -> Generator[None]:
    """Print periodic notices while waiting for `what`, and convert store errors to RunError."""
    try:
        with remind_while_waiting(f"rank {rank} is waiting for {what}"):
            yield
    except RuntimeError as error:
        line = str(error).strip().partition("\n")[0]
        raise RunError(
            f"rendezvous failed while waiting for {what}: a rank exited, was never started or "
            f"cannot be reached at MASTER_ADDR {os.environ.get('MASTER_ADDR', 'unset')}, "
            f"MASTER_PORT {os.environ.get('MASTER_PORT', 'unset')} ({line})"
        ) from error


def has_launcher() -> bool:
    """Return whether all of the launcher's required variables are set."""
    return all(name in os.environ for name in current_launcher().required)


def is_rank_zero() -> bool:
    """Return whether this is rank 0, which coordinates the job and owns the run directory."""
    return has_launcher() and os.environ[current_launcher().rank] == "0"


def job_identity() -> str | None:
    """Identify the job as "RUN_ID PARENT_PID-PARENT_START", or return None without torchrun."""
    run_id = os.environ.get("TORCHELASTIC_RUN_ID")
    return None if run_id is None else f"{run_id} {os.getppid()}-{_start_time(os.getppid())}"


def _start_time(process: int) -> str:
    """Return a process's start time in clock ticks. PIDs alone repeat across containers."""
    try:
        # It is the 20th field after the process name, which is in parentheses and may have spaces.
        return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[19]
    except OSError:
        return ""


def is_of_this_job(other: str) -> bool:
    """Return whether `other`, a result of `job_identity`, is from an earlier attempt of this job.

    Unnamed jobs share a run ID, so the parent must match too. If torchrun starts a wrapper script,
    the parent changes on restart. A nonzero restart count is then accepted instead, although
    torchrun counts only on the failed rank's machine.
    """
    current = job_identity()
    if current is None or current.rpartition(" ")[0] != other.rpartition(" ")[0]:
        return False  # The run IDs differ.
    return current == other or os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"


def require_alone() -> None:
    """Raise RunError if the launcher's incomplete variables indicate a job with several ranks."""
    launcher = current_launcher()
    if os.environ.get(launcher.rank, "0") == "0" and os.environ.get(launcher.size, "1") == "1":
        return
    names = launcher.required
    defined = ", ".join(f"{name}={os.environ[name]}" for name in names if name in os.environ)
    missing = ", ".join(name for name in names if name not in os.environ)
    advice = "set all four variables, as torchrun does, or none"
    if launcher is not TORCHRUN:
        advice = (
            "export rank 0's hostname and a free port to all ranks, or set WORLD_SIZE=1 to run "
            "each process independently"
        )
    raise RunError(f"the environment has {defined}, but {missing} is not set: {advice}")


def integer_variable(name: str, least: int, below: float = math.inf) -> int:
    """Return an environment variable as an integer, or raise RunError if it is out of range."""
    text = os.environ[name]
    value = int(text) if text.isascii() and text.isdigit() else -1
    if least <= value < below:
        return value
    up_to = "" if below == math.inf else f" and < {below:g}"
    raise RunError(f"{name} is {text!r}; it must be an integer >= {least}{up_to}")


def resolve_host(name: str, timeout: float = 0.0) -> str:
    """Return the IP address of MASTER_ADDR `name`, retrying for up to `timeout` seconds."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            return str(socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)[0][4][0])
        except UnicodeError as error:
            raise RunError(f"MASTER_ADDR {name!r} is not a valid hostname") from error
        except OSError as error:
            if time.monotonic() >= deadline:
                raise RunError(
                    f"MASTER_ADDR {name!r} cannot be resolved: {error.strerror}"
                ) from error
        time.sleep(0.1)


def rank_and_size() -> tuple[int, int]:
    """Return the launcher's rank and world size, or (0, 1). Raises RunError if they are invalid."""
    if not has_launcher():
        require_alone()
        return 0, 1
    launcher = current_launcher()
    size = integer_variable(launcher.size, 1)
    return integer_variable(launcher.rank, 0, size), size


def master_port() -> int:
    return integer_variable("MASTER_PORT", 1, 1 << 16)


def launched_rank_and_size() -> tuple[int, int]:
    """Like `rank_and_size`, but fall back to the default process group."""
    if uses_group():
        return distributed_c10d.get_rank(), distributed_c10d.get_world_size()
    return rank_and_size()


def is_single_rank() -> bool:
    """Return whether neither the launcher nor the default process group has other ranks."""
    return launched_rank_and_size()[1] == 1


def uses_group() -> bool:
    """Return whether the ranks are those of the default process group, not of a launcher."""
    is_in_environment = has_launcher() or os.environ.get("WORLD_SIZE") == "1"
    return not is_in_environment and distributed_c10d.is_initialized()


def has_shared_store() -> bool:
    """Return whether torchrun or the default process group already has a store for this job."""
    agent_has_store = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    return agent_has_store or distributed_c10d.is_initialized()


def from_process_group(timeout: float) -> Rank | None:
    """Return this rank of the default process group, unless the environment defines the job."""
    if not uses_group():
        return None
    rank, size = distributed_c10d.get_rank(), distributed_c10d.get_world_size()
    if size == 1:
        return None
    with waiting_for(rank, "the ranks of the job"):
        store = default_store().clone()  # This leaves the process group's timeout unchanged.
        store.set_timeout(timedelta(seconds=timeout))
        return Rank(rank=rank, size=size, store=store_for_attempt(store, rank, size, timeout))


def store_for_attempt(store: Store, rank: int, size: int, timeout: float) -> Store:
    """Return a view of the job's store that is private to this attempt. All ranks must call this.

    torchrun may restart a job with the keys of the previous attempt, and its restart count differs
    between machines. So rank 0 generates a prefix for each attempt, and sends it to every other
    rank under a random key chosen by that rank. Each rank then confirms under the new prefix.

    Raises:
        DistError: a rank did not join within `timeout` seconds.
    """
    if rank > 0:
        token = secrets.token_hex(8)
        store.set(_request_key(rank), token)
        prefix = store.get(_reply_key(token)).decode()
        store.set(_joined_key(prefix, rank), "")
        return PrefixStore(prefix, store)
    prefix = f"offbeat/{secrets.token_hex(8)}"
    _answer_requests(store, prefix, size, timeout)
    return PrefixStore(prefix, store)


def _answer_requests(store: Store, prefix: str, size: int, timeout: float) -> None:
    """On rank 0, send `prefix` to each rank that asks for it, until all have confirmed."""
    answered: dict[int, str] = {}
    absent = set(range(1, size))
    deadline = time.monotonic() + timeout
    while absent := {other for other in absent if not store.check([_joined_key(prefix, other)])}:
        for other in absent:
            # The key may be from an earlier attempt, so answer again whenever it changes.
            if store.check([_request_key(other)]):
                token = store.get(_request_key(other)).decode()
                if answered.get(other) != token:
                    store.set(_reply_key(token), prefix)
                    answered[other] = token
        if time.monotonic() > deadline:
            # Wait briefly, so that the store raises its own error with the missing keys.
            store.wait([_joined_key(prefix, other) for other in absent], timedelta(milliseconds=1))
        time.sleep(_POLL_SECONDS)


def _request_key(rank: int) -> str:
    return f"offbeat/asking/{rank}"


def _reply_key(token: str) -> str:
    return f"offbeat/answer/{token}"


def _joined_key(prefix: str, rank: int) -> str:
    return f"{prefix}/here/{rank}"
