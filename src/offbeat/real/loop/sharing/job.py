"""The state that lasts across the shared loops of a job, and the notices about them.

In a *shared loop* (see `optimizer.share`), faster workers take more of the batches. A rank's step
count therefore *drifts* from the count that it would have under DDP. Each `DistributedOptimizer`
has one `SharingJob`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ....core.method import Method
from ....util.notices import say
from ....util.patches import Patch
from ...rendezvous.rendezvous import Rendezvous
from .schedule import JobSchedule
from .store import JobStore

if TYPE_CHECKING:
    from ..rank_trainer import RankTrainer


def require_shareable(method: Method) -> None:
    if not method.can_share_batches:
        raise ValueError(
            f"{type(method).__name__} cannot share batches, because its workers wait for each "
            "other; use an asynchronous method such as AsyncSGD or ADPSGD, or see --balance-batches"
        )


@dataclass(kw_only=True, eq=False)
class SharingJob:
    """One rank's view of a job whose loops may be shared.

    Args:
        ranks: All ranks of the job, or None if the method has `min_workers`.
    """

    method: Method
    ranks: Rendezvous | None
    worker: int
    workers: int
    loops: int = 0
    """The number of shared loops that have begun."""
    batches: int = 0
    """The total length of the loaders of all shared loops that have begun."""
    steps: tuple[int, int] = (0, 0)
    """The number of steps in finished loops: this rank's, and the number that DDP would take."""
    has_drifted: bool = False
    could_share: bool = False
    """Whether any loop was long enough to share. If not, `finish` says that nothing was shared.

    A `StepLoop` sets this as it begins, and a `BatchLoop` once it has run out of its own batches.
    """
    advice: str | None = None
    """A notice about an unfinished loop, which is printed at the end of training."""
    samplers: dict[type, bool] = field(default_factory=dict[type, bool])
    """For each tested subclass of `DistributedSampler`, whether its batches can be shared."""
    schedules: list[JobSchedule] = field(default_factory=list[JobSchedule])
    """The schedule of each optimizer that steps in the loops."""
    schedule: Callable[[], str | None] | None = None
    """Returns the hyperparameters for the first step after a loop. None after that step."""
    overrun: Patch | None = None
    """The patch of `sys.excepthook` that explains an `IndexError` after `len(loader)` batches."""

    @functools.cached_property
    def store(self) -> JobStore:
        assert self.ranks is not None
        ranks_per_worker = self.ranks.size // self.workers
        if self.ranks.rank // ranks_per_worker != self.worker:
            raise ValueError(
                f"rank {self.ranks.rank} belongs to worker {self.worker}, but sharing batches "
                "needs workers of consecutive ranks; shard over the last dimension of the mesh"
            )
        return JobStore(self.ranks, self.workers)

    def say_on_rank_0(self, text: str) -> None:
        if self.ranks is not None and self.ranks.rank == 0:
            say(text)

    def note_drift(self, own: int, ddp: int, advice: str) -> None:
        """Warn once if the step count drifts. `own` and `ddp` count steps in the current loop."""
        earlier_own, earlier_ddp = self.steps
        own, ddp = earlier_own + own, earlier_ddp + ddp
        if own != ddp and not self.has_drifted:
            self.has_drifted = True
            self.say_on_rank_0(
                f"rank 0 has counted {own:,} steps where DDP would have counted {ddp:,}. This "
                "shifts whatever the script times by its own count, such as checkpoints, moving "
                f"averages and learning rates; {advice}"
            )

    def end_overrun(self) -> None:
        if self.overrun is not None:
            self.overrun.remove()
            self.overrun = None

    def finish(self, trainer: RankTrainer, *, succeeded: bool) -> None:
        """End the trainer, check that all ranks ran the same loops, and report how sharing went.

        Raises:
            CannotShare: If another rank has begun more loops.
        """
        loops, self.loops = self.loops, 0  # Zero lets collectives run even if a loop is still open.
        can_finish_together = succeeded and not loops
        try:
            if succeeded and loops:
                self.end_overrun()
                self.store.wait()
                if self.schedules:
                    self.schedules[0].finish(loops)  # One optimizer suffices to compare loops.
                can_finish_together = True
        finally:
            if loops:
                self.store.close()
            trainer.end(succeeded=can_finish_together)
        if not (succeeded and loops):
            return
        if self.advice is not None:
            self.say_on_rank_0(self.advice)
        elif not self.could_share:
            self.say_on_rank_0(
                "no batches were shared, because each loop had at most one step per rank"
            )
        elif self.has_drifted:
            own, ddp = self.steps
            self.say_on_rank_0(
                f"rank 0 took {own:,} steps in shared loops, where DDP takes {ddp:,}"
            )
