"""The messages that ranks post to the store, and the batch sizes that they derive from them.

Once per *block* of steps, each rank's `Epoch` posts its step times and collects the posts of all
ranks. Every rank computes the next `Plan` from the same posts, so they agree without a coordinator.
If one rank cannot balance, its post gives the reason, and all return to equal batches.
"""

from __future__ import annotations

import itertools
import math
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch

from ....encoding import decode, encode
from ....util.notices import format_numbered, say
from ...rendezvous.torchrun import Rank
from ..monitoring.counters import wait_context
from .datasets import Fingerprint, require_alike
from .exchange import ABSENT, Exchange
from .loss import Reading, kind_of_loss
from .memory import largest_batch
from .settings import Balance, CannotBalance
from .sizes import Divider, Plan, revise_plan
from .terms import Kind, Term
from .timing import Pace, StepTimes, Timing

TIMEOUT = 60.0
"""Seconds after which a rank takes its own batches instead of waiting for another's post."""
EQUAL_PASSES = 4
"""The number of backward passes that are checked before any batch is divided."""
MIN_BLOCK, MAX_BLOCK, BLOCK_SECONDS = 4, 16, 0.2
"""The range of the number of steps in a block, and the time that it should last at least."""
EARLY_BLOCKS = 16
"""The first blocks of a job have one step, so that batch sizes settle early."""
MIN_PAIRED_SIZE = 8
"""From this even batch size on, all sizes are even, since mixup and the like form pairs."""


@dataclass(frozen=True, kw_only=True)
class Post:
    """One rank's message about a block of steps.

    Args:
        readings: The loss of the first backward passes, until the plan has their result.
        has_passed_trial: Whether a divided batch has passed the checks.
        memory_limit: The largest batch for which the rank has memory.
        block: The number of batches until the next exchange.
        drawn: The number of batches that the rank's loader has requested so far.
        batches: For each batch number, the batch's size and the indices that the rank gives away.
        leaves: None while the rank takes part in the epoch. Afterwards, the reason why it cannot
            balance batches, or an empty string if it has simply finished.
    """

    plan: Plan = field(default_factory=Plan)
    pace: Pace | None = None
    readings: Sequence[Reading] = ()
    has_passed_trial: bool = False
    memory_limit: int = 0
    batch_size: int = 0
    block: int = 0
    drawn: int = 0
    dataset: Fingerprint | None = None
    batches: dict[int, tuple[int, list[Any]]] = field(default_factory=dict[int, Any])
    leaves: str | None = None


class Agreement:
    """This rank's copy of the job's plan. It lasts across epochs.

    Args:
        is_lockstep: Whether the ranks wait for each other in every step.
    """

    def __init__(self, job: Rank, settings: Balance, *, is_lockstep: bool) -> None:
        self.job, self.settings, self._is_lockstep = job, settings, is_lockstep
        self.batch_size, self.least = 0, 1
        """The batch size of the training loader, and the smallest one that the model accepts."""
        self.device, self._memory_limit = torch.device("cpu"), sys.maxsize
        self.plan, self.sizes = Plan(), list[int]()
        """`sizes` has each rank's planned batch size. It is empty until a plan is agreed on."""
        self.problem: str | None = None
        """The reason why balancing was turned off, or None while it is on."""
        self.times, self.readings = StepTimes(), list[Reading]()
        """This rank's step times under the current plan, and the loss of its first passes."""
        self.stale_keys: list[str] = []
        """This rank's keys in the store, for epochs that it has left."""
        self._epoch_numbers, self._exchanges = itertools.count(), list[Exchange]()
        self._had_all_posts, self._printed = True, set[str]()
        self.has_divided = self.has_passed_trial = False
        """Whether any batch has been divided unequally, and whether one has passed the checks."""
        self._owner_pid: int | None = os.getpid()

    @property
    def is_open(self) -> bool:
        """Whether the store may be used. False after `close`, and in a loader's forked workers."""
        return self._owner_pid == os.getpid()

    def say_once(self, text: str) -> None:
        if self.job.rank == 0 and text not in self._printed:
            self._printed.add(text)
            say(text)

    def decline(self, problem: str) -> None:
        """Stop dividing further batches. The other ranks learn of it from the next post."""
        if self.problem is None:
            self.problem, self.sizes = problem, []
            self.say_once(f"{self.settings.name()} keeps equal batches, because {problem}")

    def divider(self, length: int) -> Divider:
        """Return the divider for batches of this length. An epoch's last may be shorter."""
        settings, size = self.settings, self.batch_size
        has_given_sizes = sum(settings.speeds or ()) == size * self.job.size
        is_paired = size >= MIN_PAIRED_SIZE and size % 2 == length % 2 == 0 and not has_given_sizes
        return Divider(length, self.least, settings.max_batch_size, 2 if is_paired else 1)

    @property
    def block_length(self) -> int:
        """The number of steps in the next block. Short blocks follow a change of speed sooner."""
        if self.plan.exchanges < EARLY_BLOCKS:
            return 1
        if self.settings.speeds is not None or not self._is_lockstep:
            return MAX_BLOCK  # This also lets a rank with local steps run further ahead.
        least = 1 if self.plan.is_on_probation else MIN_BLOCK
        return min(max(least, math.ceil(BLOCK_SECONDS / self.plan.step_seconds)), MAX_BLOCK)

    def status(self) -> Post:
        """Return the part of this rank's next post that does not depend on the epoch."""
        if not self.has_divided and self.settings.speeds is None:
            self._memory_limit = min(
                self._memory_limit, largest_batch(self.device, self.batch_size)
            )
        return Post(
            plan=self.plan,
            pace=self.times.pace(),
            readings=list(self.readings) if self.plan.loss is None else (),
            has_passed_trial=self.has_passed_trial,
            memory_limit=max(self._memory_limit, self.batch_size),
            batch_size=self.batch_size,
        )

    def next_epoch(self) -> int:
        return next(self._epoch_numbers)

    def post(self, name: str, post: Post, stale: Sequence[str] = ()) -> Exchange:
        """Start exchanging `post` in the background, under the key prefix `name`."""
        self._exchanges = [each for each in self._exchanges if each.thread.is_alive()]
        self._exchanges.append(Exchange(self.job, name, encode(post), stale))
        return self._exchanges[-1]

    def collect(self, exchange: Exchange) -> list[Post]:
        """Wait for the posts of an exchange, revise the plan with them, and return them.

        Late ranks are left out. If balancing must stop, the result is one post with the reason.
        """
        with wait_context():  # If a rank missed the previous exchange, do not wait for it again.
            values = exchange.result(TIMEOUT if self._had_all_posts else 0)
        types = Post, Plan, Pace, Timing, Reading, Term, Kind
        posts: list[Post] = [decode(value, types) for value in values if value != ABSENT]
        absent = [rank for rank, value in enumerate(values) if value == ABSENT]
        if absent and self._had_all_posts:
            self.say_once(
                f"{self.settings.name()} leaves some batches equal, because "
                f"{format_numbered('rank', absent)} fell more than {TIMEOUT:g} s behind"
            )
        self._had_all_posts = not absent
        try:
            if problem := next((post.leaves for post in posts if post.leaves), None):
                raise CannotBalance(problem)
            if not absent and all(post.leaves is None for post in posts):
                self._adopt(self._decide(posts))
        except CannotBalance as error:
            self.decline(str(error))
            return [Post(leaves=str(error))]
        return posts

    def gather(self, name: str, value: bytes) -> list[bytes]:
        """Wait for the value of each rank, or `ABSENT`. All ranks call this in the same step."""
        with wait_context():
            return Exchange(self.job, name, value).result(TIMEOUT)

    def _decide(self, posts: Sequence[Post]) -> Plan:
        """Return the next plan. It builds on rank 0's, since a rank may have missed a change."""
        plan = posts[0].plan
        if len(sizes := {post.batch_size for post in posts}) > 1:
            raise CannotBalance(f"the ranks' loaders have the batch sizes {sorted(sizes)} already")
        require_alike([post.dataset for post in posts if post.dataset is not None])
        if plan.loss is None and all(len(post.readings) == EQUAL_PASSES for post in posts):
            passes = list(zip(*(post.readings for post in posts), strict=True))
            plan = replace(plan, loss=kind_of_loss(passes, self.settings))
        # By then, the ranks also know whether their samplers may be read ahead.
        if plan.loss is not None and plan.exchanges >= EQUAL_PASSES:
            plan = self._with_speeds(plan, posts)
        return replace(
            plan,
            pause=max(plan.pause - posts[0].block, 0),
            reads_ahead=all(post.plan.reads_ahead for post in posts),
            exchanges=plan.exchanges + 1,
        )

    def _with_speeds(self, plan: Plan, posts: Sequence[Post]) -> Plan:
        if (speeds := self.settings.speeds) is not None:
            return replace(plan, speeds=speeds if len(set(speeds)) > 1 else None)
        # Use only the times that were measured with this plan's batch sizes.
        paces = [p.pace for p in posts if p.pace is not None and p.plan.speeds == plan.speeds]
        if len(paces) < len(posts):
            return plan
        limits = [post.memory_limit for post in posts]
        revised = revise_plan(plan, paces, self.divider(self.batch_size), limits)
        if revised.failures > plan.failures and revised.speeds is None:
            self.say_once(
                f"{self.settings.name()} returns to equal batches for a while, because the new "
                "sizes have not made the steps faster"
            )
        return revised

    def _adopt(self, plan: Plan) -> None:
        """Switch to a plan, and discard this rank's step times if its speeds have changed."""
        has_changed = plan.speeds != self.plan.speeds
        # This rank may have stopped reading ahead since it posted, so keep that.
        self.plan = replace(plan, reads_ahead=plan.reads_ahead and self.plan.reads_ahead)
        if self.problem is None:
            self.sizes = self.divider(self.batch_size).sizes(plan.speeds or (1.0,) * self.job.size)
        if has_changed:
            self.times.clear()

    def close(self) -> None:
        self._owner_pid = None
        for exchange in self._exchanges:
            exchange.cancel()
            exchange.thread.join(5)
