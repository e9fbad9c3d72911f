"""The base class of shared loops. They track optimizers and schedulers, and reject collectives."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, Generic, TypeVar

import torch
import torch.distributed as dist
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ....util.callers import user_line
from ....util.errors import RunError
from ....util.patches import definers, wrap
from ..collective_calls import CollectiveCall, observe_collectives
from .job import LoopStore, SharingJob, require_shareable

T = TypeVar("T")
OBSERVED_STEPS = 8
"""The number of steps from which a loop's pattern of accumulation is inferred."""
LOOPS: list[SharedLoop[Any]] = []
"""The unfinished loops of this process, in the order of their latest items."""


class CannotShare(RunError):
    """The script must change before it can share batches. The message names the line."""


class SharedLoop(ABC, Generic[T]):
    """One pass over items, of which fast ranks take more.

    A loop joins the job when an optimizer steps in it, so a validation loop never does.
    """

    job: SharingJob
    store: LoopStore

    def __init__(self) -> None:
        self.location = user_line()
        self.has_joined = False
        self.has_new_item = False
        """Whether an item was drawn since the last optimizer step."""
        self.in_scheduler = self.was_refused = False
        self._cleanup = ExitStack()

    def __iter__(self) -> Generator[T]:
        LOOPS.append(self)
        try:
            with self._cleanup:
                for item in self._items():
                    if torch.is_grad_enabled():
                        self.has_new_item = True
                        LOOPS.append(LOOPS.pop(LOOPS.index(self)))
                    yield item
        finally:
            LOOPS.remove(self)

    def join(self, job: SharingJob) -> None:
        self.job, self.store, self.has_joined = job, job.open(), True
        self._cleanup.callback(self.store.close)
        self._cleanup.enter_context(observe_collectives(self._on_collective))
        reason = "Advance schedules by the job's progress instead of this rank's steps"
        for kind in definers(LRScheduler, "step"):
            self._cleanup.enter_context(wrap(kind, "step", _step_scheduler, reason))

    def _on_collective(self, call: CollectiveCall) -> None:
        ranks, size = dist.get_process_group_ranks(call.group), self.store.worker_size
        if len({rank // size for rank in ranks}) > 1:
            raise self.collective_refusal(call.operation, call.location)

    def refusal(self, text: str) -> CannotShare:
        self.was_refused = True
        return CannotShare(text)

    def collective_refusal(self, collective: str, location: str) -> CannotShare:
        return self.refusal(
            f"{location} calls {collective} inside the shared loop of {self.location}, where ranks "
            "take different numbers of steps; move the call after that loop, or do not share"
        )

    def disagreement(self, one: float, other: float) -> CannotShare:
        return self.refusal(
            f"ranks disagree on the learning rate for the same step at {user_line()}: {one:g} and "
            f"{other:g}. Each rank counts different steps, so change the code that sets it: step "
            "a torch LRScheduler unconditionally, or compute it from the loop's own indices"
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
    def _items(self) -> Iterator[T]: ...

    @abstractmethod
    def stepping(self, optimizer: Optimizer) -> AbstractContextManager[None]:
        """Return the context in which an optimizer takes a step."""

    @abstractmethod
    def allows_scheduler(self, scheduler: LRScheduler, *, has_arguments: bool) -> bool:
        """Note a call of `scheduler.step`, and return whether to carry it out."""


def current_loop() -> SharedLoop[Any] | None:
    return next((loop for loop in reversed(LOOPS) if loop.has_joined), None)


def stepping(optimizer: Optimizer, job: SharingJob) -> AbstractContextManager[None]:
    """Return the shared loop's context for a step. If several loops feed it, only one is shared."""
    feeding = [loop for loop in LOOPS if loop.has_new_item]
    for loop in feeding:
        loop.has_new_item = False
    if feeding or current_loop() is not None:
        require_shareable(job.method)
    if feeding and not any(loop.has_joined for loop in feeding):
        feeding[-1].join(job)
    return nullcontext() if (loop := current_loop()) is None else loop.stepping(optimizer)


def require_outside_loop(collective: str) -> None:
    if (loop := current_loop()) is not None and loop.store.workers > 1:
        raise loop.collective_refusal(collective, user_line())


def _step_scheduler(original: Any, scheduler: LRScheduler, /, *args: Any, **kwargs: Any) -> None:
    if (loop := current_loop()) is None or loop.in_scheduler:
        original(scheduler, *args, **kwargs)
    elif loop.allows_scheduler(scheduler, has_arguments=bool(args or kwargs)):
        with loop.stepping_schedulers():
            original(scheduler, *args, **kwargs)
