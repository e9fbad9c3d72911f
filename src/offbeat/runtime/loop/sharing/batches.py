"""A shared pass over the batches of a data loader."""

from __future__ import annotations

import json
import math
import statistics
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ....util.callers import user_line
from ....util.notices import say
from ..model.trained_parameters import from_json, settings_of, to_json
from .claims import Shard
from .job import EARLY_EXIT, SharingJob
from .loading import Prefetcher, Shards
from .loop import OBSERVED_STEPS, CannotShare, SharedLoop

_FINISH_LOOP = (
    "ranks take different numbers of batches, so iterate until the loader ends, or use "
    "optimizer.share(range(steps)) for a fixed number of steps"
)


class BatchLoop(SharedLoop[Any]):
    """Yields this rank's batches, then those that other workers have not reached.

    Workers claim whole *windows*, the batches between two optimizer steps, whose size they observe.
    A shard's first window stays with its owner, so that no rank has an empty epoch. So does its
    *tail*, an incomplete last window, which comes after all others.

    The first worker to take its n-th step publishes its hyperparameters as those of DDP's n-th
    step. Each step uses the published values for the job's progress instead of its own.
    """

    def __init__(self, shards: Shards, prefetcher: Prefetcher) -> None:
        super().__init__()
        self._shards, self._prefetcher = shards, prefetcher
        self._batches = shards.batches(shards.index)
        self._drawn = self._claimed = 0
        self._undrawn = 0
        """The number of claimed batches that no other worker will use, once sharing has begun."""
        self._tail = len(self._batches)
        self._is_in_tail = False
        self._steps: dict[Optimizer, list[int]] = {}
        """The number of batches that had been drawn at each step."""
        self._scheduler_steps = Counter[LRScheduler]()
        self._scheduler_lines: list[str] = []
        self._window = 1
        self.position = 0
        """The step of DDP's pass to which this rank's latest step corresponds."""

    def __len__(self) -> int:
        return len(self._batches)

    def join(self, job: SharingJob) -> None:
        shards = self._shards
        if shards.count % job.workers or shards.index * job.workers // shards.count != job.worker:
            raise ValueError(
                f"the sampler of {self.location} has rank={shards.index} and num_replicas="
                f"{shards.count}, but this is worker {job.worker} of {job.workers}; to share "
                "batches, partition one dataset over all ranks of the job"
            )
        super().join(job)
        job.advice = (  # Until the loop finishes.
            f"sharing may have saved no time, because rank 0 left the loop of {self.location} "
            f"early; {_FINISH_LOOP}"
        )
        self._own = Shard(self.store, job.worker, self._batches)
        self._claimed = len(self._own.claim_front(self._drawn))
        if self._claimed < self._drawn:
            say(f"worker {job.worker} skipped its first step, so some batches are used twice")

    # Batches

    def _items(self) -> Iterator[Any]:
        self._prefetcher.cancel()
        self._prefetcher.request(self._batches)
        try:
            while self._has_own_batch():
                yield from self._draw(1)
            if self.has_joined:
                yield from self._finish()
        except GeneratorExit:
            if self.has_joined and not (self.was_refused or self._is_in_tail):
                self.store.note_early_exit()
            if self._undrawn and not self.was_refused:
                say(
                    f"worker {self.job.worker} left the shared loop of {self.location} after "
                    f"{self._drawn} batches, so {self._undrawn} were not used; {_FINISH_LOOP}"
                )
            raise

    def _draw(self, count: int) -> Iterator[Any]:
        for _ in range(count):
            self._drawn, self._undrawn = self._drawn + 1, max(0, self._undrawn - 1)
            yield self._prefetcher.take()

    def _has_own_batch(self) -> bool:
        if not self.has_joined:
            return self._drawn < len(self)
        if self._drawn >= self._claimed:
            self._claimed = self._own.claim_front(self._window).stop
            if self._claimed == len(self) and len(self) - self._drawn < self._window:
                self._tail = self._drawn
                return False
        return self._drawn < self._claimed

    def _finish(self) -> Iterator[Any]:
        self._tail = min(self._tail, self._own.unclaimed.tail)
        self._undrawn = len(self) - self._tail
        self._prefetcher.cancel()
        # If another worker took some of this rank's batches, "end" is already set: a worker
        # publishes or reads it before it takes over any.
        end = self._schedule()
        if self._drawn >= self._tail:
            self.store.compare_set("end", 0, "", end)
        else:
            end = self.store.get("end")
        steps = min(self._steps.values(), key=len)
        self.job.could_share |= len(steps) > 1 or self._drawn < self._tail
        if len(steps) > 1:
            yield from self._take_over(range(steps[0], self._tail))
        if worker := self.store.get(EARLY_EXIT):
            raise self.refusal(
                f"worker {worker} left the shared loop of {self.location} through a break or an "
                f"error, but worker {self.job.worker} did not; {_FINISH_LOOP}"
            )
        self._catch_up(end)
        self._is_in_tail, self.job.advice = True, None
        self._prefetcher.request(self._batches[self._tail :])
        yield from self._draw(len(self) - self._tail)
        if not self._scheduler_steps.total():
            self._catch_up(end)  # Correct a schedule computed from a wrong batch index.

    def _take_over(self, shareable: range) -> Iterator[Any]:
        store, window, ahead = self.store, self._window, 0
        for offset in range(1, store.workers):
            owner = (store.worker + offset) % store.workers
            shard = Shard.with_work(store, owner, self._shards, window)
            while shard is not None and (claimed := shard.claim_back(window, shareable)):
                self._prefetcher.request(shard.batches[claimed.start : claimed.stop])
                ahead, self._undrawn = ahead + window, self._undrawn + window
                # Claim ahead to keep the loader's workers busy, but not the last few batches.
                left = shard.unclaimed.back - max(shard.unclaimed.front, shareable.start)
                while ahead > min(self._prefetcher.depth, left // store.workers):
                    ahead -= window
                    yield from self._draw(window)
        yield from self._draw(ahead)

    # Hyperparameters

    @contextmanager
    def stepping(self, optimizer: Optimizer) -> Generator[None]:
        self._count_step(optimizer)
        if self._is_in_tail:
            yield
            return
        name, store = f"settings{list(self._steps).index(optimizer)}", self.store
        own = to_json(settings_of(optimizer))
        if self._drawn <= self._tail:
            first = store.compare_set(name, len(self._steps[optimizer]) - 1, "", own)
            for theirs, ours in zip(from_json(first), from_json(own), strict=True):
                if not math.isclose(theirs.get("lr", 0), ours.get("lr", 0), rel_tol=1e-6):
                    raise self.disagreement(theirs["lr"], ours["lr"])
        self.position = store.next_number(f"{name}-used") // store.workers
        due = store.get(name, self.position) or own
        _assign(optimizer, due, own)
        try:
            yield
        finally:
            _assign(optimizer, own, due)

    def _count_step(self, optimizer: Optimizer) -> None:
        steps = self._steps.setdefault(optimizer, [])
        is_short = bool(steps) and 0 < self._drawn - steps[-1] < self._window
        is_rarest = len(steps) == min(map(len, self._steps.values()))
        if is_short and is_rarest and self._drawn == len(self) and not self._is_in_tail:
            raise self.refusal(
                f"{user_line()} steps after batch {len(self)}, in the middle of a window of "
                f"{self._window} batches; with shared batches, len(loader) is not a rank's last "
                "batch, so take the step for an incomplete window after the loop"
            )
        steps.append(self._drawn)
        rarest = min(self._steps.values(), key=len)
        if self._drawn <= self._tail and len(rarest) <= OBSERVED_STEPS:
            self._window = statistics.mode([b - a for a, b in pairwise(rarest) if b > a] or [1])

    def allows_scheduler(self, scheduler: LRScheduler, *, has_arguments: bool) -> bool:
        is_allowed = self._is_in_tail or self._drawn <= self._tail
        if scheduler not in self._scheduler_steps:
            self._scheduler_lines.append(user_line())
            if not is_allowed:
                raise self._rare_scheduler(user_line())
        self._scheduler_steps[scheduler] += is_allowed and not has_arguments
        return is_allowed

    def _rare_scheduler(self, line: str) -> CannotShare:
        return self.refusal(
            f"{line} steps a scheduler at a batch that not every rank reaches; step it after the "
            "loop, or after every optimizer step"
        )

    def _schedule(self) -> str:
        """Describe how far the schedule has advanced in this loop."""
        settings = [to_json(settings_of(optimizer)) for optimizer in self._steps]
        return json.dumps([[*self._scheduler_steps.values()], self._scheduler_lines, settings])

    def _catch_up(self, schedule: str) -> None:
        """Advance schedulers and hyperparameters to where DDP has them before the tail."""
        counts, lines, settings = json.loads(schedule)
        if missed := lines[len(self._scheduler_steps) :]:
            raise self._rare_scheduler(missed[0])
        with self.stepping_schedulers():
            for scheduler, count in zip(self._scheduler_steps, counts, strict=False):
                for _ in range(count - self._scheduler_steps[scheduler]):
                    scheduler.step()
        for optimizer, values in zip(self._steps, settings, strict=False):
            _assign(optimizer, values, to_json(settings_of(optimizer)))


def _assign(optimizer: Optimizer, settings: str, current: str) -> None:
    if settings != current:
        for group, values in zip(optimizer.param_groups, from_json(settings), strict=True):
            for key, value in values.items():
                if isinstance(group[key], Tensor):
                    group[key].fill_(value)
                else:
                    group[key] = value
