"""A shared pass over the batches of a data loader.

Each worker has a *shard*: the batches that its `DistributedSampler` gives it. A worker that
finishes its shard early continues with batches from the end of slower workers' shards, so that all
finish at about the same time. `claims` decides which worker gets a batch, and `schedule` which
learning rate its step uses.
"""

from __future__ import annotations

import functools
import json
import multiprocessing
import statistics
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from itertools import pairwise
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ....util.callers import user_call_site
from ....util.errors import user_code_location
from ....util.notices import say
from ....util.patches import wrap
from .claims import Reserve, Shard, ShardSearch
from .job import SharingJob
from .loading import Prefetcher, Shards
from .loop import OBSERVED_STEPS, LoadFailure, SharedLoop
from .schedule import (
    CannotShare,
    LoopSchedule,
    assign_settings,
    current_settings,
    temporary_settings,
)

_FINISH_LOOP = "ranks take different numbers of batches, so iterate until the loader ends"


class BatchLoop(SharedLoop[Any]):
    """Yields this rank's batches, then those that other workers have not reached, then its tail.

    Workers claim whole *windows*, the batches between two optimizer steps, whose size they observe.
    A shard's *tail*, an incomplete last window, stays with its owner and comes after all others.

    Scripts expect every epoch to have a batch, so a shard's first window stays with its owner too,
    unless the owner is still in an earlier loop. If another worker has then taken the whole shard,
    the owner draws a *surplus* window, whose optimizer steps are skipped.

    Fast and slow ranks step their schedulers different numbers of times. The first worker to reach
    its tail therefore publishes its *end state* under the key "end", and the others catch up to it.
    """

    def __init__(self, shards: Shards, prefetcher: Prefetcher, balancing: str) -> None:
        super().__init__(balancing)
        self._shards, self._prefetcher = shards, prefetcher
        self._batches = shards.batches(shards.index)
        self._drawn = self._claimed = self._failed_loads = 0
        """Counts of batches: yielded, claimed from this rank's shard, and failed to load."""
        self._undrawn = 0
        """After this rank's own batches, the number that it has claimed but not yet drawn."""
        self._tail = len(self._batches)
        """The index at which this rank's tail begins, or the shard's length if it has none. Once
        `_drawn` exceeds it, the batches count as taken over, until `_is_in_tail` is set."""
        self._is_surplus = self._is_in_tail = self._has_finished_own = False
        self._drawn_at_step: dict[Optimizer, list[int]] = {}
        """For each optimizer, the number of batches that had been drawn at each of its steps."""
        self._schedules: dict[Optimizer, LoopSchedule] = {}
        self._scheduler_steps = Counter[LRScheduler]()
        self._scheduler_lines: list[str] = []
        """The script's line that steps each scheduler, for error messages."""
        self._window = 1
        self.position = 0
        """The step of DDP's pass to which this rank's latest step corresponds."""

    def __len__(self) -> int:
        return len(self._batches)

    # Joining

    def join(self, job: SharingJob) -> None:
        """Start sharing at the first optimizer step, and claim the batches drawn so far."""
        shards = self._shards
        shard_owner = shards.index * job.workers // shards.count
        if shards.count % job.workers or shard_owner != job.worker:
            raise ValueError(
                f"the sampler of {self.location} has rank={shards.index} and num_replicas="
                f"{shards.count}, but this is worker {job.worker} of {job.workers}; to share "
                "batches, partition one dataset over all ranks of the job"
            )
        self.is_declined = not self._is_shareable(job)
        if self.is_declined:
            return
        super().join(job)
        self._earlier_batches, job.batches = job.batches, job.batches + len(self)
        job.advice = (  # `_draw_tail` clears it if the loop gets that far.
            f"sharing may have saved no time, because rank 0 left the loop of {self.location} "
            f"early; {_FINISH_LOOP}{self.alternative}"
        )
        self.store.submit(self._require_same_partition)
        self._own_shard = Shard(self.store, self.number, job.worker, self._batches)
        self._reserve = Reserve(self.store, lambda count: [*self._own_shard.claim_front(count)])
        self._claimed = len(self._reserve.take(self._drawn))
        self._is_surplus = self._claimed == 0
        if self._is_surplus:  # Others took the whole shard, so draw just one window.
            self._claimed = json.loads(self.store.get(f"{self.number}/end"))["window"]
        elif self._claimed < self._drawn:
            say(f"worker {job.worker} skipped its first step, so some batches are used twice")

    def _is_shareable(self, job: SharingJob) -> bool:
        """Return whether ranks can compute each other's shards. Test each sampler subclass once."""
        if (kind := self._shards.subclass) is not None and kind not in job.samplers:
            assert job.ranks is not None
            reason = self._shards.obstacle(self._batches, job.ranks, f"sampler {len(job.samplers)}")
            job.samplers[kind] = reason is None
            if reason is not None:
                job.say_on_rank_0(
                    f"the loop of {self.location} shares nothing because of its sampler, "
                    f"{kind.__name__}: {reason}; use a plain DistributedSampler{self.alternative}"
                )
        return kind is None or job.samplers[kind]

    def _require_same_partition(self) -> None:
        """Raise CannotShare if this rank's sampler settings differ from the first published."""
        ours = f"{len(self)} batches{self._shards.partition}"
        if (first := self.store.compare_set(f"{self.number}/partition", "", ours)) != ours:
            self.was_refused = True
            raise CannotShare(
                f"in the shared loop of {self.location}, one rank has {first}, but another has "
                f"{ours}; give all ranks the same dataset, batch size and sampler seed, and "
                "call set_epoch on all of them"
            )

    def _names(self) -> list[str]:
        shards = [f"shard/{worker}" for worker in range(self.store.workers)]
        settings = [name for each in self._schedules.values() for name in each.names(len(self))]
        return ["partition", "end", *shards, *settings]

    # Batches

    def _items(self) -> Iterator[Any]:
        self._prefetcher.cancel()
        self._prefetcher.request(self._batches)
        try:
            while self._claim_own_batch():
                yield from self._draw(1)
            if self.has_joined:
                yield from self._finish_pass()
        except GeneratorExit:
            if self.has_joined and not self.was_refused:
                self._note_early_exit()
            raise
        finally:
            del self._prefetcher  # The garbage collector would take seconds to stop its workers.

    def _note_early_exit(self) -> None:
        """Tell the other workers and the user that the script has broken out of the loop."""
        if not self._is_in_tail:
            self.store.note(self.number, f"broke {self.job.worker}")
        if self._undrawn:
            say(
                f"worker {self.job.worker} left the shared loop of {self.location} after "
                f"{self._drawn} batches, so {self._undrawn} were not used; {_FINISH_LOOP}"
                f"{self.alternative}"
            )
        elif self._drawn > len(self) and multiprocessing.parent_process() is not None:
            # Explain now, since a child process prints its errors without `sys.excepthook`.
            say(f"if an index is out of range, that may be because {self._overrun_advice()}")

    def _draw(self, count: int) -> Iterator[Any]:
        """Yield the next `count` batches that were requested from the prefetcher."""
        for _ in range(count):
            self._drawn, self._undrawn = self._drawn + 1, max(0, self._undrawn - 1)
            if self._drawn == len(self) + 1 and self.job.overrun is None:
                hook = functools.partial(_explain_index, self._overrun_advice())
                reason = "Explain an `IndexError` after more than `len(loader)` batches"
                self.job.overrun = wrap(sys, "excepthook", hook, reason)
            yield self._load()

    def _load(self) -> Any:
        try:
            return self._prefetcher.take()
        except Exception as error:
            self._failed_loads += 1
            return LoadFailure(error)

    def _overrun_advice(self) -> str:
        return (
            f"worker {self.job.worker} got more than len(loader) = {len(self)} batches in the "
            f"shared loop of {self.location}; do not look up values by the number of the batch"
            f"{self.alternative}"
        )

    def _claim_own_batch(self) -> bool:
        """Claim a window if necessary, and return whether an own batch remains before the tail."""
        if not self.has_joined:
            return self._drawn < len(self)
        needs_claim = self._claimed <= self._drawn < len(self)
        if needs_claim and not self._is_surplus:
            self._claimed += len(self._reserve.take(self._window))
            if self._claimed == len(self) and len(self) - self._drawn < self._window:
                self._tail = self._drawn  # Only an incomplete window is left.
                return False
        return self._drawn < self._claimed

    def _finish_pass(self) -> Iterator[Any]:
        """Yield batches taken over from other workers, then this rank's tail."""
        self._has_finished_own = True
        # A worker that took some of this rank's batches has stored where the tail begins.
        self._tail = min(self._tail, self._own_shard.unclaimed.tail)
        self._undrawn = len(self) - self._tail
        self._prefetcher.cancel()
        steps = self._rarest_steps()  # This list grows with each further step.
        end_state = self._share_end_state(len(steps))
        self.job.could_share |= len(steps) > 1 or self._drawn < self._tail
        if len(steps) > 1:  # It takes two steps to observe the window.
            yield from self._take_over(range(steps[0], self._tail))  # After the first window.
        self._require_no_early_exit()
        for schedule in self._schedules.values():
            self.store.submit(schedule.exchange)
        self._catch_up(end_state)
        missed_steps = (self._tail - self._drawn) // json.loads(end_state)["window"]
        yield from self._draw_tail(end_state)
        self.count_steps(len(steps), len(steps) + missed_steps, has_ended=True)
        self.job.end_overrun()
        self._prepare_step_after_loop()

    def _draw_tail(self, end_state: str) -> Iterator[Any]:
        """Yield this rank's tail, which may be empty. From here on, the loop counts as finished."""
        self._is_in_tail, self._is_surplus, self.job.advice = True, False, None
        self._prefetcher.request(self._batches[self._tail :])
        yield from self._draw(len(self) - self._tail)
        if not self._scheduler_steps.total():
            # Undo a learning rate that the script computed from this rank's count of batches.
            self._catch_up(end_state)

    def _prepare_step_after_loop(self) -> None:
        """Supply the settings for a step that the script may take for an incomplete window."""
        for optimizer, job in self.optimizers.items():
            overall = self.job_schedule(optimizer)
            job.schedule = functools.partial(overall.settings_after, self.job.loops)

    def _share_end_state(self, steps: int) -> str:
        """Return the end state, and publish it if this rank has reached its tail by itself."""
        key = f"{self.number}/end"
        if self._drawn < self._tail:
            # Another worker took some of this rank's batches, and the key was set before it did.
            return self.store.get(key)
        end_state = self._end_state(steps)
        self.store.submit(functools.partial(self.store.compare_set, key, "", end_state))
        return end_state

    def _require_no_early_exit(self) -> None:
        """Raise CannotShare if a worker has published "broke N" in `_note_early_exit`."""
        events = self.store.events(self.number)
        if workers := [event.split()[1] for event in events if event.startswith("broke")]:
            raise self.refusal(
                f"worker {workers[0]} left the shared loop of {self.location} through a "
                f"break or an error, but worker {self.job.worker} did not; {_FINISH_LOOP}"
            )

    def _take_over(self, shareable: range) -> Iterator[Any]:
        """Claim and yield other workers' batches at the indices `shareable`, until none is left."""
        search = ShardSearch(self.store, self.number, self._shards, self._window, shareable)

        def load(batches: list[Any]) -> None:
            self._prefetcher.request(batches)
            self._undrawn += len(batches)

        def spare() -> int:
            """Claim ahead to keep the loader's workers busy, but not the last few batches."""
            return min(self._prefetcher.depth, search.remaining // self.store.workers)

        reserve = Reserve(self.store, search.claim, load)
        while batches := reserve.take(self._window, spare):
            yield from self._draw(len(batches))

    def collective_refusal(self, collective: str, location: str) -> CannotShare:
        if self._drawn != len(self) or self._has_finished_own or len(self) == 1:
            return super().collective_refusal(collective, location)
        return self.refusal(
            f"{location} calls {collective} after exactly len(loader) batches of {self.location}, "
            "but a shared loop lasts until its iterator is exhausted; do not count batches or "
            "calls of next(), and call the collective after the loop"
        )

    # Hyperparameters

    def stepping(self, optimizer: Optimizer) -> AbstractContextManager[bool | None]:
        """Return a context that applies DDP's hyperparameters for the job's current progress."""
        self._count_step(optimizer)
        overall, loops = self.job_schedule(optimizer), self.job.loops
        script_settings = current_settings(optimizer)
        if self._is_surplus:
            return nullcontext(True)
        if self._is_in_tail:
            return temporary_settings(optimizer, overall.settings_after(loops), script_settings)
        if optimizer not in self._schedules:
            index = len(self._schedules)
            self._schedules[optimizer] = LoopSchedule(self.store, overall, self.number, index)
        schedule, is_own = self._schedules[optimizer], self._drawn <= self._tail
        if is_own:
            schedule.add(script_settings, is_checked=not self._failed_loads)
        try:
            overall.check_rate_change(
                script_settings, self._earlier_batches + self._drawn, self._window, is_own=is_own
            )
            self.position = schedule.next_position()
        except CannotShare:
            self.was_refused = True
            raise
        self.count_steps(len(self._drawn_at_step[optimizer]), self.position + 1)
        override = overall.override_settings(self.number, self.position, loops)
        return temporary_settings(
            optimizer, override or schedule.at(self.position), script_settings
        )

    def _rarest_steps(self) -> list[int]:
        """Return the entry of `_drawn_at_step` for the optimizer that steps least often."""
        return min(self._drawn_at_step.values(), key=len)

    def _count_step(self, optimizer: Optimizer) -> None:
        """Record a step, and infer the window from the optimizer that steps least often."""
        steps = self._drawn_at_step.setdefault(optimizer, [])
        is_mid_window = bool(steps) and 0 < self._drawn - steps[-1] < self._window
        is_rarest = len(steps) == len(self._rarest_steps())
        if is_mid_window and is_rarest and self._drawn == len(self) and not self._is_in_tail:
            raise self.refusal(
                f"{user_call_site()} steps after batch {len(self)}, in the middle of a window of "
                f"{self._window} batches; with shared batches, len(loader) is not a rank's last "
                "batch, so take the step for an incomplete window after the loop"
            )
        steps.append(self._drawn)
        rarest = self._rarest_steps()
        if self._drawn <= self._tail and len(rarest) <= OBSERVED_STEPS:
            gaps = [b - a for a, b in pairwise(rarest) if b > a]
            # Take the most common gap, because a batch that has failed to load lengthens one.
            self._window = min(statistics.multimode(gaps), default=1)

    def allows_scheduler(self, scheduler: LRScheduler, *, has_arguments: bool) -> bool:
        """Let schedulers advance on this rank's own batches, but not on those taken over."""
        is_allowed = self._is_in_tail or self._drawn <= self._tail
        if scheduler not in self._scheduler_steps:
            self._scheduler_lines.append(user_call_site())
            if not is_allowed:
                raise self._irregular_scheduler_error(user_call_site())
        # Count only calls without arguments, since `_step_schedulers` can repeat no others.
        self._scheduler_steps[scheduler] += 1 if is_allowed and not has_arguments else 0
        return is_allowed

    def _irregular_scheduler_error(self, line: str) -> CannotShare:
        return self.refusal(
            f"{line} steps a scheduler at a batch that not every rank reaches; step it after the "
            "loop, or after every optimizer step"
        )

    def _end_state(self, steps: int) -> str:
        """Return the state at the tail, after `steps` optimizer steps, as JSON.

        "counts" and "lines" have each scheduler's number of steps and its line in the script, and
        "settings" has each optimizer's hyperparameters.
        """
        if self._failed_loads:
            # Step the schedulers for the missing batches, so that all ranks end alike. A count that
            # is not a multiple of `steps` belongs to a scheduler that steps after every batch.
            lost_steps = max(0, self._tail // self._window - steps)
            counts = [
                count + (self._failed_loads if count % steps else count // steps * lost_steps)
                for count in self._scheduler_steps.values()
            ]
            self._step_schedulers(counts)
        return json.dumps(
            {
                "counts": [*self._scheduler_steps.values()],
                "lines": self._scheduler_lines,
                "settings": [*map(current_settings, self._drawn_at_step)],
                "window": self._window,
            }
        )

    def _step_schedulers(self, counts: list[int]) -> None:
        """Step each scheduler until it has been stepped its number of times in `counts`."""
        with self.stepping_schedulers():
            for scheduler, count in zip([*self._scheduler_steps], counts, strict=False):
                while self._scheduler_steps[scheduler] < count:
                    scheduler.step()
                    self._scheduler_steps[scheduler] += 1

    def _catch_up(self, end_state: str) -> None:
        """Advance schedulers and hyperparameters to where DDP has them before the tail."""
        end = json.loads(end_state)
        if unseen_schedulers := end["lines"][len(self._scheduler_steps) :]:
            raise self._irregular_scheduler_error(unseen_schedulers[0])
        self._step_schedulers(end["counts"])
        for optimizer, values in zip(self._drawn_at_step, end["settings"], strict=False):
            assign_settings(optimizer, values)


def _explain_index(cause: str, original: Any, kind: type, error: BaseException, trace: Any) -> None:
    """Stand in for `sys.excepthook`, and blame an `IndexError` on the extra batches."""
    if isinstance(error, IndexError):
        say(f"error: {error}{user_code_location(error)}, after {cause}")
    else:
        original(kind, error, trace)
