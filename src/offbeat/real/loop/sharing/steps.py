"""A shared loop over step numbers.

This implements `optimizer.share(range(n))`. Workers claim their next number from a counter in the
store, which advances the number once per `workers` claims. A fast worker thus repeats numbers, and
a slow one skips some.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from .claims import Reserve
from .job import SharingJob
from .loop import OBSERVED_STEPS, SharedLoop
from .schedule import current_settings, temporary_settings


class StepLoop(SharedLoop[int]):
    """Yields each number once per worker in total, to whichever worker asks next.

    Every worker begins with the first number. A scheduler's steps are postponed to the end of an
    iteration, and then repeated for each number that the job has advanced.
    """

    def __init__(self, steps: range, job: SharingJob) -> None:
        super().__init__()
        self._steps, self.job = steps, job
        self._schedulers: list[LRScheduler] = []
        """The schedulers whose steps the current iteration has postponed."""
        self._learning_rates: list[float] = []
        """The learning rate of each optimizer step in the current iteration."""
        self._position = 0
        """The index of the current step number in the range."""
        self._first_schedulers: list[LRScheduler] | None = None
        self._steps_per_iteration: list[int] = []
        """The number of optimizer steps in each of the first iterations."""

    def __len__(self) -> int:
        return len(self._steps)

    def _names(self) -> list[str]:
        return ["range", "steps"]

    def _claim(self, count: int) -> list[int]:
        """Claim `count` iterations and return their positions. Position 0 needs no claim."""
        end = self.store.add(f"{self.number}/steps", count)
        return [1 + claim // self.store.workers for claim in range(end - count, end)]

    def _items(self) -> Iterator[int]:
        """Yield step numbers, and check after each one that all iterations step alike."""
        self.join(self.job)
        self.job.could_share |= len(self._steps) > 1
        self._require_same_range()
        position, rates_to_repeat = 0, list[float]()
        reserve, iterations = Reserve(self.store, self._claim), 0
        while position < len(self._steps):
            self._schedulers, self._learning_rates, self._position = [], [], position
            iterations += 1
            self.count_steps(iterations, position + 1)
            yield self._steps[position]
            self._require_same_rates(rates_to_repeat)
            self._require_regular_optimizer_steps()
            self._require_regular_scheduler_steps()
            next_position = min(*reserve.take(1), len(self._steps))
            self._advance_schedulers(next_position - position)
            rates_to_repeat = self._learning_rates if next_position == position else []
            position = next_position
        self.count_steps(iterations, len(self._steps), has_ended=True)

    def _require_same_range(self) -> None:
        # The first worker to get here publishes its range, which the others must match.
        published = self.store.compare_set(f"{self.number}/range", "", str(self._steps))
        if published != str(self._steps):
            raise self.refusal(
                f"ranks share {published} and {self._steps} at {self.location}; pass the same range"
            )

    def _require_same_rates(self, rates_to_repeat: list[float]) -> None:
        """Check that an iteration that repeated a number used the same learning rates again."""
        for before, now in zip(rates_to_repeat, self._learning_rates, strict=False):
            if before != now:
                raise self.job.schedules[0].disagreement_error(f"{before:g} and {now:g}")

    def _require_regular_optimizer_steps(self) -> None:
        """Check that this iteration took as many optimizer steps as the earlier ones."""
        # Check only the first iterations, since a later one may skip a step that overflowed.
        if len(self._steps_per_iteration) < OBSERVED_STEPS:
            self._steps_per_iteration.append(len(self._learning_rates))
        if len(set(self._steps_per_iteration)) > 1:
            raise self.refusal(
                f"the shared loop of {self.location} steps an optimizer in only some "
                "iterations, but ranks skip and repeat step numbers; accumulate gradients in "
                "an inner loop"
            )

    def _require_regular_scheduler_steps(self) -> None:
        """Check that this iteration stepped the same schedulers as the first one."""
        if self._first_schedulers is None:
            self._first_schedulers = self._schedulers
        if self._schedulers != self._first_schedulers:
            raise self.refusal(
                f"the shared loop of {self.location} steps a scheduler in only some "
                "iterations, but ranks skip and repeat step numbers; step it in every "
                "iteration, or compute the learning rate from the step number"
            )

    def _advance_schedulers(self, numbers: int) -> None:
        """Run the postponed scheduler steps once for each number that the job has advanced."""
        with self.stepping_schedulers():
            for scheduler in self._schedulers * numbers:
                scheduler.step()

    def stepping(self, optimizer: Optimizer) -> AbstractContextManager[None]:
        """Publish this step. If the job is far ahead of it, use the job's hyperparameters."""
        self._learning_rates.append(float(optimizer.param_groups[0].get("lr") or 0))
        schedule, settings = self.job_schedule(optimizer), current_settings(optimizer)
        loop, position = self.number, self._position
        schedule.refresh(lambda: schedule.advance(loop, position, settings))
        return temporary_settings(
            optimizer, schedule.override_settings(loop, position, self.job.loops), settings
        )

    def allows_scheduler(self, scheduler: LRScheduler, *, has_arguments: bool) -> bool:
        """Postpone a plain `scheduler.step()`. One with arguments, such as a metric, runs now."""
        if not has_arguments:
            self._schedulers.append(scheduler)
        return has_arguments
