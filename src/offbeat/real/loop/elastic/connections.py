"""The connections of one process of a job with `min_workers` to the other ranks.

Ranks may be restarted, and an *incarnation* numbers the successive processes of one rank. `Member`
learns the peers' addresses from the job's log, and uses this class to connect to them and to keep
new processes out of collectives that began without them.
"""

from __future__ import annotations

from collections.abc import Mapping, Set

from ....util.errors import RunError
from ....util.notices import remind_while_waiting
from ...host.elastic import ElasticHost, Hello
from ...rendezvous.access import UNREACHABLE_ADVICE
from ...rendezvous.rendezvous import numbered, reachable
from ..protocol.channel import Channel
from .shards import Endpoint

Peers = Mapping[int, tuple[int, Endpoint]]
"""The incarnation and the endpoint of each process, by rank."""


class Connections:
    """Dials the processes that registered before this one. Those that register later dial it.

    Args:
        own: The machine of this process, and the addresses at which other ranks reach it.
    """

    def __init__(self, channel: Channel, elastic: ElasticHost, own: Endpoint) -> None:
        self._channel, self._host, self._rank = channel, channel.host, channel.rank
        self._elastic, self.own = elastic, own
        self._dialed: dict[int, str] = {}
        """The published addresses of the ranks that this process has to dial."""
        self._has_connected: set[int] = set()
        channel.subscribe(Hello, self._on_hello)

    def dial(self, earlier: Peers) -> None:
        """Connect to each of these processes, unless it is removed from the job meanwhile."""
        self._dialed = {rank: endpoint.addresses for rank, (_, endpoint) in earlier.items()}
        machines = {rank: endpoint.machine for rank, (_, endpoint) in earlier.items()}
        addresses = reachable(self._rank, machines | {self._rank: self.own.machine}, self._dialed)
        for rank, (incarnation, _) in earlier.items():
            address = addresses[rank]
            try:
                with remind_while_waiting(
                    f"rank {self._rank} cannot reach rank {rank} at {address}"
                ):
                    self._elastic.connect({rank: (incarnation, address)}, self._channel.timeout)
            except ConnectionError as error:
                self._channel.require_alive()
                raise RunError(f"rank {self._rank} {error}; {UNREACHABLE_ADVICE}") from None

    def require_reachable(self, registered: Set[int]) -> None:
        """Raise RunError if one of these ranks has departed without ever connecting to this one."""
        with self._host.lock:
            unreached = sorted(registered & (self._host.router.departed - self._has_connected))
            if not unreached or self._host.host_lock.failure is not None:
                return
        if unreached[0] in self._dialed:
            caller, callee, addresses = self._rank, unreached[0], self._dialed[unreached[0]]
        else:
            caller, callee, addresses = unreached[0], self._rank, self.own.addresses
        raise RunError(
            f"rank {caller} reached the store, but not rank {callee} at {addresses.split()[-1]}; "
            f"{UNREACHABLE_ADVICE}"
        ) from None

    def locate(self, peers: Peers) -> None:
        """Tell the host which ranks share a machine. Requires the lock."""
        machines = {rank: endpoint.machine for rank, (_, endpoint) in peers.items()}
        ranks = range(self._channel.size)
        self._host.locate(numbered({rank: machines.get(rank, "") for rank in ranks}))

    def restrict_to(self, incarnations: Mapping[int, int]) -> None:
        """Limit the channel's collectives to these incarnations, by rank. Requires the lock."""
        connected = enumerate(self._elastic.incarnations)
        self._channel.absent = {rank for rank, n in connected if incarnations.get(rank) != n}

    def _on_hello(self, rank: int, _: Hello) -> None:
        """Forget a rank's previous process, and mark the new one absent until `restrict_to`."""
        self._has_connected.add(rank)
        self._channel.unread.pop(rank, None)
        self._channel.absent.add(rank)
