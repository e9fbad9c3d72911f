"""One pass over a batch sampler, in which ranks take samples from each other's batches.

The ranks work in *blocks* of consecutive batches. Usually one block ahead, each rank reads its
sampler and posts its *surplus*: the indices beyond its planned size. When that block is due, faster
ranks append the surplus to their own batches. With a batch size of 8 and planned sizes of 6 and 10,
rank 1 takes the last two indices of rank 0. Each step thus uses the same samples as without
balancing.

The job's first divided batch is a *trial*. Later ones stay equal until it has passed the checks, so
that a script for which balancing is wrong takes at most one wrong step.
"""

from __future__ import annotations

import itertools
import operator
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from torch.utils.data import DataLoader

from ....util.random_state import comparable_random_state
from .agreement import Agreement, Post
from .cursor import Cursor
from .datasets import fingerprint
from .exchange import Exchange
from .loaders import batch_size_of, has_stateful_sampler, state_of, why_not_divisible

_KEPT_SPLITS = 4096
"""The number of recent splits to keep, since a loader draws batches before their backward pass."""


@dataclass(frozen=True)
class Split:
    """How one step's samples are divided.

    Args:
        own: This rank's batch size.
        sizes: The batch size of each rank, or None if the batch was not divided.
        speeds: The speeds from which `sizes` were computed.
    """

    own: int
    sizes: Sequence[int] | None = None
    speeds: tuple[float, ...] | None = None


class Epoch(Iterator[list[Any]]):
    """Yields the indices of this rank's batches to a loader.

    It passes on the sampler's batches until `join`, so loaders that do not train are left alone.
    From then on, the ranks collect one exchange and post the next whenever they have drawn a block
    of batches. A batch is divided only if all ranks have posted one of the same size.
    """

    loader: DataLoader[Any]
    """The loader. This attribute exists only while the script holds the loader's iterator."""
    is_accelerated = False
    """Whether a loader of Accelerate draws from it."""

    def __init__(self, batches: Iterator[Any], agreement: Agreement) -> None:
        self._batches, self._agreement = batches, agreement
        self.cursor, self.splits = Cursor(), dict[int, Split]()
        """`splits` has the split of each drawn batch, by its number within the epoch."""
        self.has_joined = self._has_trial = False
        self._stateful_reads = 0
        """The number of reads that have changed the sampler's attributes."""
        self._drawn = self._next_exchange_at = self._post_count = 0
        self._extra_lead = 0
        """How many batches further than this rank's loader the most eager loader has drawn."""
        self._read_ahead = deque[list[Any]]()
        """The batches that were read from the sampler, but not yet drawn."""
        self._divided: dict[int, tuple[list[Any], Split]] = {}
        """The new indices and the split of each upcoming batch that is divided, by its number."""
        self._pending: Exchange | None = None
        """The exchange that this rank has posted to, but not yet collected."""
        self._key_prefix: str | None = None
        """The prefix of this epoch's keys in the store. None before `join` and after `leave`."""
        self._stale_keys: list[str] = []
        """This rank's earlier keys, which its next exchange deletes from the store."""
        self._lock = threading.RLock()  # A prefetching thread may draw the batches.

    def __next__(self) -> list[Any]:
        with self._lock:
            is_due = self._key_prefix is not None and self._drawn == self._next_exchange_at
            if is_due and self._agreement.is_open:
                self._exchange()
            if self._read(self._drawn) is None:
                self.leave()
                raise StopIteration
            batch = self._read_ahead.popleft()
            indices, split = self._divided.pop(self._drawn, None) or (batch, Split(len(batch)))
            self.splits[self._drawn] = split
            self.splits.pop(self._drawn - _KEPT_SPLITS, None)
            self._drawn += 1
            return indices

    def _read(self, number: int) -> list[Any] | None:
        """Return the sampler's batch of this number, or None if the epoch is shorter."""
        while self._drawn + len(self._read_ahead) <= number:
            is_watched = self._key_prefix is not None and self._agreement.plan.reads_ahead
            batch = self._read_and_watch() if is_watched else next(self._batches, None)
            if batch is None:
                return None
            self._read_ahead.append(batch)
        return self._read_ahead[number - self._drawn]

    def _read_and_watch(self) -> list[Any] | None:
        """Read the next batch, and stop reading ahead if the script could notice that.

        It would if the sampler uses a global generator, or if it counts its position.
        """
        sampler = self.loader.batch_sampler
        random_state, state = comparable_random_state(), state_of(sampler)
        batch = next(self._batches, None)
        self._stateful_reads += state != state_of(sampler)
        # Allow one change, since many samplers count their epochs.
        if self._stateful_reads > 1 or random_state != comparable_random_state():
            self._agreement.plan = replace(self._agreement.plan, reads_ahead=False)
        return batch

    def join(self) -> None:
        """Start exchanging. Call this in the first backward pass, which all ranks take together."""
        with self._lock:
            agreement, loader, self.has_joined = self._agreement, self.loader, True
            self._key_prefix = str(agreement.next_epoch())
            if problem := why_not_divisible(
                loader, agreement.least, agreement.settings, is_accelerated=self.is_accelerated
            ):
                agreement.decline(problem)
            if agreement.problem is not None:
                self.leave()
                return
            agreement.batch_size = batch_size_of(loader)
            agreement.times.window = max(loader.num_workers, 1)
            length = operator.length_hint(loader) if loader.num_workers else 0
            if 0 < length < 2 * self._drawn:
                agreement.say_once(
                    f"{agreement.settings.name()} leaves {self._drawn} of an epoch's {length} "
                    "batches equal, because the loader requests them in advance; lower its "
                    "num_workers or prefetch_factor"
                )
            if has_stateful_sampler(loader):
                agreement.plan = replace(agreement.plan, reads_ahead=False)
            self._stale_keys, agreement.stale_keys = agreement.stale_keys, []
            self._next_exchange_at = self._drawn
            self._post(self._drawn, self._block_length() if agreement.plan.reads_ahead else 0)

    def leave(self) -> None:
        """Tell the other ranks to expect no further post."""
        with self._lock:
            if self._key_prefix is not None and self._agreement.is_open:
                post = Post(leaves=self._agreement.problem or "")
                farewell = self._agreement.post(f"{self._key_prefix}/{self._post_count}", post)
                farewell.cancel()  # The post is still sent, but nothing is collected.
                if self._pending is not None:
                    self._pending.cancel()
                self._key_prefix = None
                self._agreement.stale_keys += [*self._stale_keys, farewell.key]

    def _block_length(self) -> int:
        """Return the next block's length. It covers all batches that the loop draws at once."""
        return max(self._agreement.block_length, self.cursor.first_draws)

    def _post(self, start: int, count: int) -> None:
        """Post this rank's timing, and its surplus indices for `count` batches from `start`."""
        agreement, plan = self._agreement, self._agreement.plan
        if agreement.problem is not None:
            self.leave()
            return
        batches: dict[int, tuple[int, list[Any]]] = {}
        for number in range(start, start + count):
            if plan.speeds is not None and (batch := self._read(number)) is not None:
                size = agreement.divider(len(batch)).sizes(plan.speeds)[agreement.job.rank]
                batches[number] = len(batch), list(batch[size:])
        post = replace(
            agreement.status(),
            block=max(count, 1),
            drawn=self._drawn,
            dataset=fingerprint(self.loader) if batches else None,
            batches=batches,
        )
        try:
            self._pending = agreement.post(
                f"{self._key_prefix}/{self._post_count}", post, self._stale_keys
            )
        except TypeError as error:
            agreement.decline(f"the sampler's indices cannot be sent: {error}")
            self.leave()
            return
        self._stale_keys, self._post_count = [self._pending.key], self._post_count + 1

    def _exchange(self) -> None:
        """At the end of a block, collect the pending posts and post for the next block."""
        agreement = self._agreement
        if self._pending is None:  # The sampler cannot be read ahead, so post this batch only now.
            self._post(self._drawn, 1)
        if self._pending is None:  # Posting has found a problem, and left the epoch.
            return
        posts, self._pending = agreement.collect(self._pending), None
        if not posts or any(post.leaves is not None for post in posts):
            self.leave()
            return
        if self._post_count == 1:
            # A loader with more worker processes draws earlier. Post far enough ahead for it.
            self._extra_lead = max(post.drawn for post in posts) - self._drawn
        all_have_posted = len(posts) == agreement.job.size
        if all_have_posted and len({post.plan.speeds for post in posts}) == 1:  # Under one plan.
            self._divide(posts)
        self._next_exchange_at += posts[0].block
        # Post the next block now, unless that would read ahead in a sampler that forbids it.
        if agreement.plan.speeds is None or all(post.plan.reads_ahead for post in posts):
            self._post(self._next_exchange_at + self._extra_lead, self._block_length())

    def _divide(self, posts: Sequence[Post]) -> None:
        """Pool each batch's surplus indices, and hand them to the faster ranks in rank order."""
        rank, speeds = self._agreement.job.rank, posts[0].plan.speeds
        has_passed_trial = all(post.has_passed_trial for post in posts)
        for number, (length, _) in posts[rank].batches.items():
            if self._has_trial and not has_passed_trial:
                return
            offers = [post.batches.get(number, (0, [])) for post in posts]
            if speeds is None or any(other_length != length for other_length, _ in offers):
                continue
            sizes = self._agreement.divider(length).sizes(speeds)
            surplus = itertools.chain.from_iterable(indices for _, indices in offers)
            # Skip the indices that the lower ranks take, then take what this rank lacks.
            start = sum(max(size - length, 0) for size in sizes[:rank])
            taken = itertools.islice(surplus, start, start + max(sizes[rank] - length, 0))
            kept = self._read_ahead[number - self._drawn][: sizes[rank]]
            indices = [*kept, *taken]
            if len(set(sizes)) > 1:
                self._agreement.has_divided = self._has_trial = True
                self._divided[number] = indices, Split(sizes[rank], sizes, speeds)
