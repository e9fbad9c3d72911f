"""The messages that ranks post to the store, and the batch sizes that they derive from them.

Once per *block* of steps, each rank's `Epoch` posts its step times and collects the posts of all
ranks. Every rank computes the next `Plan` from the same posts, so they agree without a coordinator.
If one rank cannot balance, its post gives the reason, and all return to equal batches.
"""

from __future__ import annotations

import itertools
import os
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from ...encoding import decode, encode
from ...runtime.rendezvous.torchrun import Rank
from ...util.notices import format_numbered, say
from ..monitoring.counters import wait_context
from .datasets import Fingerprint, are_alike
from .exchange import ABSENT, Exchange
from .settings import Balance
from .sizes import MAX_STEPS, CannotBalance, Plan, Timing, divide, revise_plan

TIMEOUT = 60.0
"""Seconds after which a rank takes its own batches instead of waiting for another's post."""
EXCHANGES_BEFORE_FIXED_SPEEDS = 4
"""Speeds given by the user apply only after this many exchanges, to detect problems first."""


@dataclass(frozen=True, kw_only=True)
class Post:
    """One rank's message about a block of steps.

    Args:
        block: The number of batches until the next exchange.
        drawn: The number of batches that the rank's loader has requested so far.
        batches: For each batch number, the batch's size and the indices that the rank gives away.
        leaves: None while the rank takes part in the epoch. Afterwards, the reason why it cannot
            balance batches, or an empty string if it has simply finished.
    """

    plan: Plan = field(default_factory=Plan)
    timing: Timing | None = None
    batch_size: int = 0
    block: int = 0
    drawn: int = 0
    dataset: Fingerprint | None = None
    batches: dict[int, tuple[int, list[Any]]] = field(default_factory=dict[int, Any])
    leaves: str | None = None


class Agreement:
    """This rank's copy of the job's plan. It lasts across epochs.

    Args:
        least: The smallest batch that the model accepts.
    """

    def __init__(self, job: Rank, settings: Balance, least: int) -> None:
        self.job, self.settings, self.least = job, settings, least
        self.plan, self.sizes = Plan(), list[int]()
        """`sizes` has each rank's planned batch size. It is empty until a plan is agreed on."""
        self.problem: str | None = None
        """The reason why balancing was turned off, or None while it is on."""
        self.seconds = deque[float](maxlen=MAX_STEPS)
        """This rank's time for its latest batches under the current plan."""
        self.stale_keys: list[str] = []
        """This rank's keys in the store, for epochs that it has left."""
        self._epoch_numbers, self._exchanges = itertools.count(), list[Exchange]()
        self._had_all_posts, self._printed = True, set[str]()
        self.has_divided = False
        """Whether any batch has been divided unequally so far."""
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

    def divide(self, batch_size: int, speeds: tuple[float, ...]) -> list[int]:
        return divide(batch_size, speeds, self.least, self.settings.max_batch_size)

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
        posts: list[Post] = [decode(v, (Post, Plan, Timing)) for v in values if v != ABSENT]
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
                self._adopt(self._decide(posts), posts[0].batch_size)
        except CannotBalance as error:
            self.decline(str(error))
            return [Post(leaves=str(error))]
        return posts

    def differs(self, name: str, text: str) -> bool:
        """Return whether `text` differs between ranks. All ranks call this before a collective."""
        with wait_context():
            values = Exchange(self.job, name, text.encode()).result(TIMEOUT)
        return len({*values} - {ABSENT}) > 1

    def _decide(self, posts: Sequence[Post]) -> Plan:
        """Return the next plan. It builds on rank 0's, since a rank may have missed a change."""
        plan, batch_size = posts[0].plan, posts[0].batch_size
        if len(sizes := {post.batch_size for post in posts}) > 1:
            raise CannotBalance(f"the ranks' loaders have the batch sizes {sorted(sizes)} already")
        if not are_alike([post.dataset for post in posts if post.dataset is not None]):
            raise CannotBalance("the ranks have different datasets, and cannot load each other's")
        # Use only the times that were measured with this plan's batch sizes.
        timings = [p.timing for p in posts if p.timing is not None and p.plan.speeds == plan.speeds]
        reads_ahead = all(post.plan.reads_ahead for post in posts)
        if (speeds := self.settings.speeds) is not None:
            if plan.exchanges >= EXCHANGES_BEFORE_FIXED_SPEEDS and len(set(speeds)) > 1:
                plan = replace(plan, speeds=speeds)
        elif len(timings) == len(posts):
            plan = revise_plan(plan, timings, batch_size, self.least, self.settings.max_batch_size)
        return replace(plan, reads_ahead=reads_ahead, exchanges=plan.exchanges + 1)

    def _adopt(self, plan: Plan, batch_size: int) -> None:
        """Switch to a plan, and discard this rank's step times if its speeds have changed."""
        has_changed = plan.speeds != self.plan.speeds
        # This rank may have stopped reading ahead since it posted, so keep that.
        self.plan = replace(plan, reads_ahead=plan.reads_ahead and self.plan.reads_ahead)
        if self.problem is None:
            self.sizes = self.divide(batch_size, plan.speeds or (1.0,) * self.job.size)
        if has_changed:
            self.seconds.clear()

    def close(self) -> None:
        self._owner_pid = None
        for exchange in self._exchanges:
            exchange.cancel()
            exchange.thread.join(5)
