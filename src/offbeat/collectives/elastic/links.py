"""Decides which end of a broken connection has to leave.

`Quorum` calls `cut` when a worker reports a lost peer, polls the workers that `workers_to_poll`
returns, passes their replies to `answer`, and removes the worker that `culprit` names.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

Link = tuple[int, int]


def _link(a: int, b: int) -> Link:
    return min(a, b), max(a, b)


@dataclass
class Links:
    """The broken connections among the workers, and the peers that each reports unreachable.

    A broken connection looks the same from both ends, so neither report is trusted. All workers are
    polled for their unreachable peers, and the end with the fewest working connections leaves.
    """

    broken: set[Link] = field(default_factory=set[Link])
    asked: set[int] = field(default_factory=set[int])
    unheard: dict[int, tuple[int, ...]] = field(default_factory=dict[int, tuple[int, ...]])
    """The unreachable peers of each worker that has answered the current poll."""
    poll: int = 0
    """The number of the current poll. Answers to earlier ones are ignored."""

    def cut(self, rank: int, peer: int) -> None:
        """Record that `rank` has lost `peer`, and poll again if the answers may be outdated."""
        # The loss is no news if `rank` listed `peer` in its answer or, before it has answered, if
        # `peer` already has a broken connection.
        suspects = {end for link in self.broken for end in link}
        is_expected = peer in self.unheard.get(rank, suspects)
        if not is_expected:
            self.poll += 1
            self.asked, self.unheard = set(), {}
        self.broken.add(_link(rank, peer))

    def answer(self, rank: int, poll: int, unheard: Iterable[int]) -> None:
        """Record the peers that `rank` cannot reach, if it answers the current poll."""
        if rank in self.asked and poll == self.poll:
            self.unheard[rank] = tuple(unheard)

    def workers_to_poll(self, ranks: set[int]) -> list[int]:
        """Forget all workers but `ranks`, and return those that must be asked now."""
        self.broken = {link for link in self.broken if ranks.issuperset(link)}
        already_asked = self.asked
        self.asked = ranks if self.broken else set[int]()
        self.unheard = {rank: peers for rank, peers in self.unheard.items() if rank in self.asked}
        return sorted(self.asked - already_asked)

    def culprit(self, holders: set[int]) -> int | None:
        """Return the worker to remove, or None if nothing is broken or more answers are needed.

        Args:
            holders: The workers that have the training state. The last one is never chosen.
        """
        if not self.broken:
            return None
        answered, silent = set(self.unheard), self.asked - self.unheard.keys()
        all_broken = self.broken | {
            _link(rank, peer) for rank in answered for peer in self.asked & {*self.unheard[rank]}
        }
        # A failed worker never answers, so decide without the silent ones if they cannot matter.
        if silent and not (
            len(answered) >= len(silent)  # At least half of the workers have answered,
            and answered & holders  # one of those has the training state,
            and not any(map(answered.issuperset, all_broken))  # they can all reach each other,
            # and none of them can reach a silent worker.
            and all(_link(rank, peer) in all_broken for rank in answered for peer in silent)
        ):
            return None

        def removal_priority(rank: int) -> tuple[int, ...]:
            """Return a sort key that is greatest for the worker to remove.

            Spare the last holder of the state. Then prefer a silent worker, the one with the most
            broken connections, one without the state, and the highest rank, in that order.
            """
            broken_count = sum(rank in link for link in all_broken)
            return holders != {rank}, rank in silent, broken_count, rank not in holders, rank

        return max((rank for link in self.broken for rank in link), key=removal_priority)
