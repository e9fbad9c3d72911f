"""The budget of a simulation: who may begin a gradient, which ones count, and when the run ends.

A synchronous method gives each worker an equal quota, so that no run ends within a round.
Asynchronous workers draw from one shared budget. By default they all compute until its last
gradient is completed, and the unfinished ones are dropped. With `counts="begun"`, or a method that
chooses its samples, no gradient begins after the budget's last one has begun, and none is dropped.
A method that restarts stale gradients is always charged for the completed ones only.

A worker that is refused a gradient waits forever. Messages in flight are still delivered and
applied, and the run ends when no event is left. That includes a run with a slow link, unless it
drops gradients and has a server, and its links are unequal or have outages. Such a run does not
wait for the gradients in transit. Its workers keep computing, and it ends as soon as one of them
completes a gradient beyond the budget, which is where a longer run would evaluate.

A time limit drops the unfinished gradients, and messages in flight are still delivered. A target,
an early stop, an error or an interrupt ends the run at once.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from ..core.node import Node
from ..experiments.experiment import Experiment
from ..experiments.stops import Stop
from ..methods.elastic import min_workers_of
from ..runs.outcome import TARGET_STOPS
from .network import has_unequal_links

FINAL_STOPS = (*TARGET_STOPS, "early")
"""The stops that end a run with the model that was just evaluated."""
_ABRUPT_STOPS = frozenset({"error", "interrupted", *FINAL_STOPS})
UNLIMITED = 1 << 62
"""The quota of a worker that has none."""


class GradientBudget:
    """Counts the gradients of one simulation, and holds the reason why it is ending."""

    def __init__(self, experiment: Experiment) -> None:
        method, cluster = experiment.method, experiment.cluster
        self.begun = 0
        """The number of gradients begun, including those that were dropped or cancelled."""
        self.completed = 0
        """The number of gradients that were completed and count."""
        self.refused: set[int] = set()
        """The workers that were refused a gradient because of the budget or a stop."""
        self.stop: Stop | None = None
        """Why the run is ending, such as "samples" or "error", or None while it continues."""
        self._batch_size = experiment.batch_size
        self._min_workers = min_workers_of(method)
        # With `min_workers`, only the quotas apply, since a rejoining worker may repeat steps.
        self._allowed = experiment.gradients if self._min_workers is None else math.inf
        self._whole_quota = quota = experiment.quota
        """The quota of a worker that is present throughout, or None if there is no such limit."""
        self.quota = dict.fromkeys(range(cluster.workers), UNLIMITED if quota is None else quota)
        """The number of gradients that each worker may request in total."""
        if not (cluster.faults or cluster.outages):
            self.quota |= method.budget_shares(cluster.workers, experiment.gradients)
        self._drops_unfinished = experiment.drops_gradients
        self._counts_completed = self._drops_unfinished or method.restarts_gradients
        has_late_links = bool(cluster.outages) or has_unequal_links(cluster)
        self._drops_in_transit = (
            self._drops_unfinished and has_late_links and method.server_count > 0
        )

    @property
    def samples(self) -> int:
        """The number of samples in the completed gradients."""
        return self.completed * self._batch_size

    # Who may begin a gradient

    @property
    def is_spent(self) -> bool:
        return (self.completed if self._counts_completed else self.begun) >= self._allowed

    def _refuses_all(self) -> bool:
        return self.stop is not None or (self.is_spent and not self._drops_in_transit)

    def begin(self, rank: int, step: int) -> int | None:
        """Let a worker begin its gradient `step`. Return how many began before, or None if not."""
        if self._refuses_all() or step >= self.quota[rank]:
            self.refused.add(rank)
            return None
        self.begun += 1
        return self.begun - 1

    def join(self, worker: Node) -> None:
        """Allow a joining worker of a synchronous method one gradient per remaining round."""
        if self._whole_quota is not None:
            self.quota[worker.rank] = worker.requests + self._whole_quota - worker.round

    def may_continue(self, live_workers: Callable[[], list[int]]) -> bool:
        """Return whether a worker could still compute a gradient that counts."""
        if self.stop is not None or (self._drops_unfinished and self._refuses_all()):
            return False
        return not (self.refused and self.refused.issuperset(live_workers()))

    # Which gradients count

    @property
    def drops_the_rest(self) -> bool:
        """Whether the budget is spent, and the gradients that are being computed will not count."""
        return self._drops_unfinished and self.is_spent

    def accept(self) -> bool:
        """Return whether a gradient that is ready now counts. One that does not may end the run.

        The caller adds it to `completed`, unless an evaluation or divergence ends the run first.
        """
        if self.stop == "seconds":
            return False
        is_surplus = self._counts_completed and self.completed >= self._allowed
        if is_surplus and self._drops_in_transit:
            self.end("samples")
        return not is_surplus

    # When the run has ended

    def end(self, why: Stop) -> None:
        """Stop the run, unless it is already stopping for another reason."""
        if self.stop is None:
            self.stop = why

    @property
    def ends_at_once(self) -> bool:
        """Whether the remaining events, such as the arrivals of messages, are discarded."""
        return self._drops_in_transit if self.stop == "samples" else self.stop in _ABRUPT_STOPS

    def has_ended(self, workers: Sequence[Node], is_computing: Callable[[int], bool]) -> bool:
        """Return whether the last gradient has been completed, even if a worker were to join now.

        Args:
            workers: the workers that are training.
            is_computing: whether the worker with a given rank is waiting for a gradient.
        """

        def is_done(worker: Node) -> bool:
            if worker.rank in self.refused:
                return True
            has_no_more = self.is_spent or worker.requests >= self.quota[worker.rank]
            return has_no_more and not is_computing(worker.rank)

        if self.stop is not None or self.completed >= self._allowed:
            return True
        if len(workers) < (self._min_workers or 1):
            return False  # A join would let training continue.
        return all(map(is_done, workers))

    # Continuing to a larger budget

    def has_had_effect(self, experiment: Experiment) -> bool:
        """Return whether an experiment's sample budget may have changed the run so far."""
        # Gradients that begin beyond the budget keep the schedule's last rate.
        used = self.completed if experiment.method.restarts_gradients else self.begun
        is_reached = self._min_workers is None and used >= experiment.gradients
        return is_reached or bool(self.refused)

    def enlarge(self, shorter: Experiment, longer: Experiment) -> None:
        """Raise the quotas that were restored from a run of `shorter`."""
        before = GradientBudget(shorter).quota
        for rank, quota in GradientBudget(longer).quota.items():
            self.quota[rank] += quota - before[rank]
