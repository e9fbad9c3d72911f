"""The base class of shared loops. They track optimizers and schedulers, and reject collectives.

In a shared loop, faster workers take more of the items: batches in a `BatchLoop`, or step numbers
in a `StepLoop`. Ranks thus take different numbers of steps, so a collective inside would hang, and
each rank's scheduler would advance differently. `DistributedOptimizer` calls `step_context` around
each step, which finds the loop that supplied the step's data and lets it set the hyperparameters.
"""

from __future__ import annotations

import functools
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ....util.callers import is_called_from, user_call_site
from ....util.patches import classes_defining, wrap
from ..collective_calls import CollectiveCall, observe_collectives
from .job import SharingJob, require_shareable
from .schedule import CannotShare, JobSchedule, current_settings, temporary_settings
from .store import JobStore

OBSERVED_STEPS = 8
"""The number of steps from which a loop's pattern of accumulation is inferred."""
OPEN_LOOPS: list[SharedLoop[Any]] = []
"""The unfinished loops of this process, in the order of their latest items."""
DRIFT_WARNING_STEPS = 10
"""The difference from DDP's number of steps that is reported before a loop has ended."""
_BALANCEABLE = ("barrier", "monitored_barrier", "all_reduce", "reduce", "broadcast")
"""Collectives for logging and saving, which would work with balanced instead of shared batches."""


@dataclass
class LoadFailure:
    """The error of loading an item. Raising it inside a generator would end the loop."""

    error: Exception


class SharedLoop[T](ABC):
    """One pass over items, of which fast ranks take more.

    A `StepLoop` joins the job as it begins. A `BatchLoop` joins when an optimizer steps in it, so a
    validation loop never does.

    Args:
        balancing: Advice on balancing batches instead, which is appended to error messages.
    """

    job: SharingJob
    store: JobStore
    number: int
    """The number of this loop in the job, from 1. All ranks must run the same loops in order."""

    def __init__(self, balancing: str = "") -> None:
        self.location = user_call_site()
        self.alternative = f", or {balancing}" if balancing else ""
        self.has_joined = self.is_declined = False
        """A loop is declined if its sampler cannot be shared. It then runs as a plain loop."""
        self.has_new_item = False
        """Whether an item was drawn since the last optimizer step."""
        self.in_scheduler = self.was_refused = False
        self.optimizers: dict[Optimizer, SharingJob] = {}
        """The optimizers that have stepped in this loop, each with the job of its own block."""
        self._cleanup = ExitStack()

    def __iter__(self) -> LoopIterator[T]:
        return LoopIterator(self._run(), len(self))

    def _run(self) -> Generator[T | LoadFailure]:
        OPEN_LOOPS.append(self)
        try:
            with self._cleanup:
                for item in self._items():
                    if torch.is_grad_enabled():  # Otherwise the item is for evaluation.
                        self.has_new_item = True
                        OPEN_LOOPS.remove(self)  # Move to the end.
                        OPEN_LOOPS.append(self)
                    yield item
        finally:
            OPEN_LOOPS.remove(self)

    def join(self, job: SharingJob) -> None:
        """Take the job's next loop number, and intercept collectives and scheduler steps."""
        self.job, self.store, self.has_joined = job, job.store, True
        self.number = job.loops = job.loops + 1
        job.end_overrun()
        self._cleanup.callback(self._leave)
        self._cleanup.enter_context(observe_collectives(self._on_collective))
        reason = "Advance schedules by the job's progress instead of this rank's steps"
        for kind in classes_defining(LRScheduler, "step"):
            self._cleanup.enter_context(wrap(kind, "step", _step_scheduler, reason))

    def _leave(self) -> None:
        self.store.submit_cleanup(functools.partial(self.store.leave, self.number, self._names()))

    def job_schedule(self, optimizer: Optimizer) -> JobSchedule:
        """Return the job's n-th schedule for the n-th optimizer to step in this loop."""
        index = [*self.optimizers].index(optimizer)
        if index == len(self.job.schedules):
            self.job.schedules.append(JobSchedule(self.store, index, self.alternative))
        return self.job.schedules[index]

    def count_steps(self, own: int, ddp: int, *, has_ended: bool = False) -> None:
        """Warn if this rank's `own` steps in the loop differ from the number that DDP takes."""
        if has_ended or abs(own - ddp) >= DRIFT_WARNING_STEPS:
            self.job.note_drift(own, ddp, f"do such things between shared loops{self.alternative}")
        if has_ended:
            self.job.steps = self.job.steps[0] + own, self.job.steps[1] + ddp

    def _on_collective(self, call: CollectiveCall) -> None:
        """Raise CannotShare for a collective that spans more than one worker."""
        ranks = dist.get_process_group_ranks(call.group)
        workers = {rank // self.store.worker_size for rank in ranks}
        # `loops` is reset to zero when training ends, after which collectives are allowed again.
        if self.job.loops and len(workers) > 1:
            raise self.collective_refusal(call.operation, call.location)

    def refusal(self, text: str) -> CannotShare:
        """Return the error for a script that cannot share, and mark this loop as refused."""
        self.was_refused = True
        return CannotShare(text + self.alternative)

    def collective_refusal(self, collective: str, location: str) -> CannotShare:
        """Return the error for a collective such as "all_reduce" or offbeat's "consensus()"."""
        self.was_refused, advice = True, "move the call after that loop"
        if is_called_from("torch.nn.modules._functions"):
            collective, advice = "SyncBatchNorm", f"use plain batch norm{self.alternative}"
        elif collective in _BALANCEABLE or collective.endswith(("_object", "_object_list", "()")):
            advice += self.alternative
        else:
            advice += ", or do not share if the loss needs it"
        return CannotShare(
            f"{location} calls {collective} inside the shared loop of {self.location}, where ranks "
            f"take different numbers of steps; {advice}"
        )

    @contextmanager
    def stepping_schedulers(self) -> Generator[None]:
        """Do not intercept `scheduler.step` calls, such as a scheduler's calls to nested ones."""
        self.in_scheduler = True
        try:
            yield
        finally:
            self.in_scheduler = False

    @abstractmethod
    def __len__(self) -> int: ...

    @abstractmethod
    def _items(self) -> Iterator[T | LoadFailure]: ...

    @abstractmethod
    def _names(self) -> list[str]:
        """Return the names of the keys that any worker may have created for this loop."""

    @abstractmethod
    def stepping(self, optimizer: Optimizer) -> AbstractContextManager[bool | None]:
        """Return the context of an optimizer step. Its value is True if the step is skipped."""

    @abstractmethod
    def allows_scheduler(self, scheduler: LRScheduler, *, has_arguments: bool) -> bool:
        """Record a call of `scheduler.step`, and return whether to execute it."""


class LoopIterator[T](Iterator[T]):
    """A shared loop's iterator. Like a loader's, it has a length and continues after an error."""

    def __init__(self, items: Generator[T | LoadFailure], length: int) -> None:
        self._items, self._length, self.close = items, length, items.close

    def __len__(self) -> int:
        return self._length

    def __next__(self) -> T:
        if not isinstance(item := next(self._items), LoadFailure):
            return item
        try:
            raise item.error
        finally:
            del self, item  # The traceback must not keep the loop open after the script leaves it.


def current_loop() -> SharedLoop[Any] | None:
    return next((loop for loop in reversed(OPEN_LOOPS) if loop.has_joined), None)


def step_context(optimizer: Optimizer, job: SharingJob) -> AbstractContextManager[bool | None]:
    """Return the context that sets a step's hyperparameters. Its value is True to skip the step.

    The loops that have yielded an item since the last step *feed* this one. If none of them is
    shared yet, the latest joins the job.
    """
    feeding = [loop for loop in OPEN_LOOPS if loop.has_new_item]
    for loop in feeding:
        loop.has_new_item = False
    if feeding or current_loop() is not None:
        require_shareable(job.method)
    if feeding and not any(loop.has_joined for loop in feeding):
        feeding[-1].join(job)
    after_loop_settings, job.schedule = job.schedule, None
    if (loop := current_loop()) is not None:
        loop.optimizers[optimizer] = job
        return loop.stepping(optimizer)
    if after_loop_settings is None:
        return nullcontext()
    return temporary_settings(optimizer, after_loop_settings(), current_settings(optimizer))


def require_outside_loop(collective: str) -> None:
    if (loop := current_loop()) is not None and loop.store.workers > 1:
        raise loop.collective_refusal(collective, user_call_site())


def _step_scheduler(original: Any, scheduler: LRScheduler, /, *args: Any, **kwargs: Any) -> None:
    """Stand in for `LRScheduler.step`, and let the current loop decide whether it runs."""
    if (loop := current_loop()) is None or loop.in_scheduler:
        original(scheduler, *args, **kwargs)
    elif loop.allows_scheduler(scheduler, has_arguments=bool(args or kwargs)):
        with loop.stepping_schedulers():
            original(scheduler, *args, **kwargs)
