"""Give each step the hyperparameters that DDP would use at the job's progress.

When batches are shared, a fast rank takes more steps than under DDP and a slow rank fewer, so
neither's own scheduler is right. A step's *position* is the number of steps that all workers have
taken in the loop, divided by the number of workers. `LoopSchedule` maps positions to *settings*,
which are hyperparameters as JSON. `JobSchedule` tracks the furthest position of any worker, for
ranks that have fallen far behind.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Generator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from ....util.callers import user_call_site
from ....util.errors import RunError
from ..model.trained_parameters import settings_from_json, settings_of, settings_to_json
from .store import JobStore

MAX_LAG_STEPS = 16
"""A step that the job has passed by more than this many steps takes the job's latest settings."""
STEPS_PER_KEY = 16
_UNCHECKED = " "
"""Put before settings that may differ between ranks, because a batch has failed to load."""


class CannotShare(RunError):
    """The script must change before it can share batches. The message names the line."""


class LatestStep(NamedTuple):
    """The most advanced step of any worker."""

    loop: int = 0
    position: int = 0
    settings: str = ""
    last_loop: int = 0
    """The loop after which a worker has finished training, or zero."""


class JobSchedule:
    """Follows one optimizer's hyperparameters across the loops of a job.

    Args:
        alternative: A suggestion of another way to train, which is appended to error messages.
    """

    def __init__(self, store: JobStore, index: int, alternative: str) -> None:
        self._store, self._key, self._alternative = store, f"latest/{index}", alternative
        self._value, self._latest, self._read_at = "", LatestStep(), -math.inf
        self._pending: Future[None] | None = None
        self._line = user_call_site()
        self._own_rates, self._was_constant = list[float](), False
        """The learning rates at the last step on own batches, and whether they were unchanged."""
        self._change_at: int | None = None
        """The batch of a learning rate change that `check_rate_change` expects to see repeated."""

    def refresh(self, task: Callable[[], None]) -> None:
        """Submit a task that reads the latest step. Wait for it if the last reply is outdated."""
        is_outdated = self._store.is_outdated(self._read_at)
        if is_outdated or not self._store.ahead or self._pending is None or self._pending.done():
            self._pending = self._store.submit(task)
        if is_outdated:
            self._pending.result()

    def advance(self, loop: int, position: int, settings: str) -> None:
        """Publish a step, unless the job has passed it, and read the job's latest step."""

        def publish_if_further(now: LatestStep) -> LatestStep:
            is_further = (loop, position) > (now.loop, now.position)
            return LatestStep(loop, position, settings, now.last_loop) if is_further else now

        self._change(publish_if_further)
        if 0 < self._latest.last_loop < loop:
            raise self._uneven_loops_error(self._latest.last_loop)

    def finish(self, loops: int) -> None:
        """Publish the end of training. Raise CannotShare if the ranks' loop counts differ."""
        self._change(lambda now: now._replace(last_loop=now.last_loop or loops))
        if self._latest.loop > loops or self._latest.last_loop != loops:
            raise self._uneven_loops_error(min(loops, self._latest.last_loop))

    def _change(self, change: Callable[[LatestStep], LatestStep]) -> None:
        """Apply `change` to the latest step in the store, retrying after a race, and read it."""
        while True:
            after, start = change(self._latest), time.monotonic()
            if after == self._latest:
                self._value = self._store.get(self._key)
            else:
                self._value = self._store.compare_set(self._key, self._value, json.dumps(after))
            self._latest, self._read_at = LatestStep(*json.loads(self._value or "[]")), start
            after = change(self._latest)
            # If requests are slow, a race within one loop is not worth another round trip.
            is_minor = (after.loop, after.last_loop) == (self._latest.loop, self._latest.last_loop)
            if after == self._latest or (is_minor and self._store.ahead):
                return

    def override_settings(self, loop: int, position: float, loops: int) -> str | None:
        """Return the latest settings if the job is far beyond this step, as of the last reply.

        Args:
            loops: The number of loops that this rank has begun, of which several may be open.
        """
        latest = self._latest
        is_behind = latest.loop == loop and latest.position > position + MAX_LAG_STEPS
        return latest.settings if is_behind or latest.loop > loops else None

    def settings_after(self, loops: int) -> str | None:
        """Return the settings for a step at or after a loop's end, if the job is in a later one."""
        self.refresh(lambda: self._change(lambda now: now))  # An empty change only reads.
        return self.override_settings(loops, math.inf, loops)

    def check_rate_change(self, settings: str, batch: int, window: int, *, is_own: bool) -> None:
        """Raise CannotShare if the learning rate follows the script's own step counter.

        A change that the script makes during other workers' batches is undone. If the script
        computes the value from its position in the data, it repeats the change when its own batches
        reach that position. A change that is not repeated came from a step counter.

        Args:
            batch: The lengths of the earlier loops, plus the batches drawn in this one.
            window: The number of batches per step.
            is_own: Whether the step is on this worker's own batches.
        """
        rates = _rates_of(settings)
        has_changed = rates != self._own_rates
        if not is_own:
            if has_changed and self._was_constant and self._change_at is None:
                self._change_at = batch
            return
        self._own_rates, self._was_constant = rates, not has_changed
        if self._change_at is not None and batch > self._change_at - window:
            if has_changed:
                self._change_at = None
            elif batch >= self._change_at + window:
                raise self.disagreement_error(f"only worker {self._store.worker} has changed it")

    def disagreement_error(self, values: str) -> CannotShare:
        return CannotShare(
            f"ranks disagree on the learning rate for the same step at {self._line}: {values}. "
            "Each rank counts different steps, so step a torch LRScheduler unconditionally, or "
            f"compute the rate with a formula of the loop's own indices{self._alternative}"
        )

    def _uneven_loops_error(self, loops: int) -> CannotShare:
        return CannotShare(
            f"one rank has left training after {loops} shared epoch{'s' if loops > 1 else ''}, but "
            "another has continued; each rank counts different steps, so stop after a fixed number "
            f"of epochs, or let all ranks decide together between epochs{self._alternative}"
        )


class LoopSchedule:
    """One optimizer's hyperparameters at each of DDP's steps in a pass over a loader.

    The first worker to take its n-th step publishes its hyperparameters as those of DDP's n-th
    step. Each step uses the published values for the job's progress instead of its own.

    The store's key "LOOP/settingsINDEX" counts the steps of all workers. "LOOP/settingsINDEX/N" is
    the N-th *table*, which has one line of settings for each of `STEPS_PER_KEY` steps.
    """

    def __init__(self, store: JobStore, overall: JobSchedule, loop: int, index: int) -> None:
        self._store, self._job_schedule = store, overall
        self._loop, self._name = loop, f"settings{index}"
        self._own: list[str] = []
        """The script's settings at each step on this worker's own batches."""
        self._steps = self._published = 0
        self._tables: dict[int, str] = {}
        """The last known text of each table."""
        self._counted = 0, -1
        """How many of this rank's steps the store has counted, and the position of the last."""

    def names(self, batches: int) -> list[str]:
        """Return the keys that a loop of this length may have created."""
        return [self._name, *(f"{self._name}/{n}" for n in range(batches // STEPS_PER_KEY + 1))]

    def add(self, settings: str, *, is_checked: bool) -> None:
        """Record the script's settings for a step on this worker's own batches."""
        self._own.append(settings if is_checked else _UNCHECKED + settings)

    def next_position(self) -> int:
        """Count a step, and return the matching step of DDP, estimated if a reply is pending."""
        self._steps += 1
        self._job_schedule.refresh(self.exchange)
        counted, position = self._counted
        return position + self._steps - counted

    def at(self, position: int) -> str | None:
        """Return the settings of a step, or else of the last one that is known before it."""
        if position >= len(self._own):
            # This rank has not got that far, so search the published tables backwards.
            for number in range(position // STEPS_PER_KEY, len(self._own) // STEPS_PER_KEY - 1, -1):
                start, lines = number * STEPS_PER_KEY, self._tables.get(number, "").splitlines()
                if lines and start + len(lines) > len(self._own):
                    return lines[min(position - start, len(lines) - 1)]
        return self._own[min(position, len(self._own) - 1)] if self._own else None

    def exchange(self) -> None:
        """Publish and count this rank's steps, and read the settings that it lacks."""
        store, steps, key = self._store, self._steps, f"{self._loop}/{self._name}"
        counted, _ = self._counted
        if steps == counted:
            return
        own_count = len(self._own)  # The training thread may add more meanwhile.
        while self._published < own_count:
            self._publish(key, self._published // STEPS_PER_KEY)
        position = (store.add(key, steps - counted) - 1) // store.workers
        number, line = divmod(position, STEPS_PER_KEY)
        if position >= len(self._own) and line >= len(self._tables.get(number, "").splitlines()):
            self._tables[number] = store.get(f"{key}/{number}")
        self._counted = steps, position
        self._job_schedule.advance(self._loop, position, self.at(position) or "")

    def _publish(self, key: str, number: int) -> None:
        """Extend one table with this rank's settings, and check them against the published ones."""
        start, table = number * STEPS_PER_KEY, self._tables.get(number, "")
        own = self._own[start : start + STEPS_PER_KEY]
        while len(lines := table.splitlines()) < len(own):
            longer = "\n".join(lines + own[len(lines) :])
            table = self._tables[number] = self._store.compare_set(f"{key}/{number}", table, longer)
        # Compare the learning rates of the steps that were not checked before.
        for theirs, ours in [*zip(lines, own, strict=False)][self._published - start :]:
            if theirs == ours or theirs.startswith(_UNCHECKED) or ours.startswith(_UNCHECKED):
                continue
            for their_rate, our_rate in zip(_rates_of(theirs), _rates_of(ours), strict=True):
                if not math.isclose(their_rate, our_rate, rel_tol=1e-6):
                    raise self._job_schedule.disagreement_error(f"{their_rate:g} and {our_rate:g}")
        self._published = start + len(own)


def _rates_of(settings: str) -> list[float]:
    return [group.get("lr", 0) for group in settings_from_json(settings)]


def current_settings(optimizer: Optimizer) -> str:
    return settings_to_json(settings_of(optimizer))


def assign_settings(optimizer: Optimizer, settings: str) -> None:
    for group, values in zip(optimizer.param_groups, settings_from_json(settings), strict=False):
        for key, value in values.items():
            if isinstance(group[key], Tensor):
                group[key].fill_(value)
            else:
                group[key] = value


@contextmanager
def temporary_settings(optimizer: Optimizer, settings: str | None, own: str) -> Generator[None]:
    """Use `settings`, if there are any, for one step. Then restore the script's `own` ones."""
    if not settings or settings == own:
        yield
        return
    assign_settings(optimizer, settings)
    try:
        yield
    finally:
        assign_settings(optimizer, own)
