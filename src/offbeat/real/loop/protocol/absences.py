"""Report ranks that have failed, and let AD-PSGD continue past neighbors that are silent."""

from __future__ import annotations

from .... import methods
from ....util.notices import say
from .channel import Channel

SILENCE_SECONDS = 3.0
"""Seconds for which AD-PSGD waits for the answer of a neighbor that may be frozen."""
DATA_UNUSED = "its part of the data is no longer used"
BATCHES_TAKEN_OVER = "the others take over its batches, except those that are reserved for it"
STEPS_LOST = "its remaining steps are lost"
"""These three are the consequences that `AbsenceReporter.report` can name."""


def skip_silent_neighbor(channel: Channel) -> None:
    """End an AD-PSGD worker's wait for the `Difference` that answers its offer of parameters.

    Call this after `SILENCE_SECONDS` seconds in a step. A neighbor on this machine sends no
    heartbeats, but would have answered by then. A remote one may be behind a slow link, so the
    worker waits while any data arrives from it.
    """
    host = channel.host
    with host.lock:
        for task in host.scheduler.waiting():
            kind = getattr(task.waiting, "message_type", None)
            if kind is not methods.ad_psgd.Difference:
                continue
            peer, overdue = task.waiting.source, task.node.states.get(methods.ad_psgd.Overdue)
            if overdue is not None and peer in overdue.peers:
                continue  # This answer is already awaited in the background.
            is_local = host.machines[peer] == host.machines[channel.rank]
            if is_local or peer in host.transport.silent(SILENCE_SECONDS):
                # Keep stepping despite unsent offers. There is at most one per neighbor.
                host.limits_outbox = False
                host.scheduler.give_up(task)
        host.drain()


class AbsenceReporter:
    """Prints a notice on the lowest remaining rank when the job continues without a rank."""

    def __init__(self, channel: Channel) -> None:
        self._channel, self._known = channel, set[int]()

    def report(self, consequence: str) -> None:
        """Announce each rank that has failed since the last call. `consequence` ends the notice."""
        channel, host = self._channel, self._channel.host
        with host.lock:
            gone = {rank for rank in host.router.departed if rank < channel.size}
            failed = [rank for rank in sorted(gone - self._known) if not channel.has_left(rank)]
            self._known = gone
            is_lowest = all(rank > channel.rank for rank in channel.others)
        server_ranks = host.placement[channel.size :]
        if not is_lowest or not gone.isdisjoint(server_ranks):
            return  # Without one of its servers, the job is about to fail.
        for rank in failed:
            say(
                f"{channel.unit} {rank} {host.executor.absence(rank)}; "
                f"{type(host.scheduler.method).__name__} continues without it, and {consequence}"
            )
