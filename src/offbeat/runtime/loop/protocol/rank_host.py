"""One rank's host: when it may pause, be captured, and leave, which all ranks settle together."""

from __future__ import annotations

import contextlib
import hashlib
import math
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from ....core.method import Method
from ....core.node import Node
from ....core.suspensions import GradientRequest
from ....encoding import EncodingError
from ....util.errors import RunError
from ...engine.node_state import CaptureError, capture, read_state, restore
from ...engine.scheduler import Scheduler
from ...engine.tasks import Task
from .channel import Conversation, RankGone, RankLeft
from .control_messages import (
    Answered,
    Copy,
    Counts,
    Farewell,
    Finished,
    Left,
    Overflow,
    Paused,
    Retuned,
    Sent,
)
from .rounds import Round, renumber, rewound

PATIENCE = 10.0
"""Seconds for which a rank that has left its loop stays bound by averagings of its own."""
_MOMENT = 0.02
"""Seconds between two looks at what nobody announces."""
_LAST_PAUSE = 1 << 62
"""The number of the pause at the end, before which nobody comes."""


class RankHost(Conversation):
    """The host of a rank of a user's loop: its worker, and the servers that live on it."""

    def __init__(
        self,
        method: Method,
        rank: int,
        size: int,
        *,
        listen: Sequence[str],
        machines: Sequence[int],
        secret: bytes,
        journals: Path | None,
        timeout: float,
        all_reduce: str = "ring",
    ) -> None:
        self._secret = secret
        self._pauses = 0
        self._known: dict[int, Counts] = {}
        """What each rank has told last, this one too; another may be at a later pause."""
        self._parting: set[tuple[int, int]] = set()
        """Servers here, and ranks whose workers have left, which these are still to be told."""
        self._early_words: list[tuple[int, Any]] = []
        """Heard before the roles here began, who cannot have been told."""
        self._round: Round | None = None
        self.on_retuned: Callable[[Retuned], None] = lambda word: None
        """Told what holds for the servers here, once this rank's loop is over."""
        super().__init__(
            method,
            rank,
            size,
            listen=listen,
            machines=machines,
            secret=secret,
            journals=journals,
            timeout=timeout,
            on_word=self._on_word_of,
            all_reduce=all_reduce,
        )

    def begin(self, began: int) -> None:
        with self.lock:
            super().begin(began)
            early, self._early_words = self._early_words, []
            for rank, word in early:
                self._on_word_of(rank, word)

    # Who has left

    def _on_word_of(self, rank: int, word: Any) -> None:
        """Under the lock, in the transport's thread."""
        if not self._running:
            self._early_words.append((rank, word))
        elif isinstance(word, Retuned):
            self.hear(Retuned, rank)
            if self.over:
                self.on_retuned(word)
        elif isinstance(word, Left) and not self.over:
            # Nobody here asks anything of it from now on; what it was asked before is still
            # answered, so whoever awaits that goes on awaiting it.
            for node in self.scheduler.nodes.values():
                if self.scheduler.method.synchronous:
                    node.rounds_of[rank] = word.rounds
                node.departed.add(rank)
                self.noticed(node, rank)
            self.tell(rank, Farewell())
        elif isinstance(word, Left):
            self._part(rank)
            self._drain()
        elif isinstance(word, Answered) and not self.over:
            for node in self.scheduler.nodes.values():
                if not node.is_server:
                    self.scheduler.lose(node.rank, rank)
            self._part(rank)
            self._drain()

    @property
    def others_with_servers(self) -> list[int]:
        """The other ranks on which servers live."""
        return sorted(set(self.placement[self.size :]) - {self.rank})

    def _part(self, rank: int) -> None:
        """A rank's worker has left, and asks nothing more of the servers here."""
        nodes = self.scheduler.nodes.values()
        self._parting |= {(node.rank, rank) for node in nodes if node.is_server}

    def _drain(self) -> None:
        super()._drain()
        if self._parting and self._tell_servers():
            super()._drain()

    def _tell_servers(self) -> bool:
        """Tell the servers here who has left; whether any was told. Under the lock.

        One that cannot spare a worker is told when another one has begun a round with it: if all
        make equally many rounds, there is none.
        """
        scheduler, told = self.scheduler, set[tuple[int, int]]()
        for server, rank in self._parting:
            role = next((task for task in scheduler.tasks[server] if task.id == 0), None)
            fresh = role is not None and role.fresh
            at_rest = fresh and not scheduler.mailboxes[server].unread()
            if scheduler.method.survives_loss or not at_rest:
                told.add((server, rank))
        self._parting -= told
        for server, rank in sorted(told):
            scheduler.lose(server, rank)
        return bool(told)

    # A step that is skipped

    def overflow_anywhere(self, step: int, found: bool) -> bool:
        """Whether the scaled gradients of any rank have overflowed at this step.

        A collective of the ranks whose loops go on.
        """
        self.tell_others(Overflow(step, found))
        anywhere = found
        for rank in self.others:
            what = f"rank {rank}'s gradient overflow flag"
            with contextlib.suppress(RankGone, RankLeft):  # Its absence is the method's affair.
                said = self.await_word(Overflow, rank, what)
                if said.step != step:
                    raise RunError(
                        f"rank {rank} is at scaled step {said.step}, but rank {self.rank} is at "
                        f"{step}; use GradScaler the same way on all ranks"
                    )
                anywhere = anywhere or said.found
        return anywhere

    # Pausing

    @contextlib.contextmanager
    def standstill(self, what: str) -> Generator[None]:
        """A moment in which no rank steps and no message is under way.

        A collective: nobody goes on before all have come to the end of the block.

        Raises:
            RankGone, RankLeft: a rank is gone or has left its loop; all others learn it here too.
        """
        try:
            self.settle(what, needs_all=True)
            yield
        except (RankGone, RankLeft):
            # Some may have seen all still there, and would await this rank.
            self.tell_others(Paused())
            raise
        self.tell_others(Paused())
        self.words_of_all(Paused, what)

    def pause_number(self) -> int:
        """A number of the present pause alone, among all jobs' pauses; the same on every rank."""
        digest = hashlib.sha256(self._secret + self._pauses.to_bytes(8)).digest()
        return int.from_bytes(digest[:7])

    def settle(self, what: str, *, needs_all: bool = False) -> None:
        """Wait until no message of a node is on its way: averagings may still be answered.

        Nobody steps, so a node acts on messages only. Once the counts at both ends of every
        connection are equal, none is under way, and none will be. It may take long until the
        slowest rank has made its steps; until all are here each tells its counts only once.

        Raises:
            RankLeft: a rank has left its loop, and this one's goes on.
            RankGone: a rank has ended, and all are needed.
        """
        self._pauses += 1
        known = self._known
        with self.lock:
            known[self.rank] = self._counts()
            self.tell_others(known[self.rank])

        def all_here() -> bool | None:
            if needs_all:
                self.require_all(what)
            for rank in self.others:
                while (word := self.hear(Counts, rank)) is not None:
                    known[rank] = word
                if rank not in known or known[rank].pause < self._pauses:
                    self.require_in_loop(rank, what)
                    return None
            return True

        def quiet() -> bool | None:
            if not all_here():
                return None
            own, told = self._counts(), known[self.rank]
            if not (
                own.sent.equal(told.sent)
                and own.received.equal(told.received)
                and own.busy == told.busy
            ):
                known[self.rank] = own
                self.tell_others(own)
            # Who has seen that all was quiet tells no more, though a loss noticed since may have
            # others send something.
            live = [self.rank, *(r for r in self.others if not self._has_said(Copy, r))]
            if any(known[rank].pause != self._pauses for rank in live):
                return None
            equal = all(known[a].sent[b] == known[b].received[a] for a in live for b in live)
            return True if equal and not any(known[rank].busy for rank in live) else None

        self.wait(all_here, f"the other ranks in {what}", moment=_MOMENT, timeout=math.inf)
        self.wait(quiet, f"in-flight messages from the other ranks in {what}", moment=_MOMENT)

    def _counts(self) -> Counts:
        """Of this rank's nodes, with those of each rank."""
        counts = torch.zeros(2, self.size, dtype=torch.int64)
        for (_, to), count in self.records.sent.items():
            counts[0, self.placement[to]] += count
        for (source, _), count in self.records.received.items():
            counts[1, self.placement[source]] += count
        return Counts(self._pauses, counts[0], counts[1], self.reductions.busy)

    def next_round(self, task: Task) -> bool:
        if self._round is None:
            self._round = Round(self.scheduler, task.node, self.records.sent)
        self._round.begin()
        return super().next_round(task)

    def request_gradient(self, task: Task, request: GradientRequest) -> None:
        if self._round is not None:
            self._round.ask()
        super().request_gradient(task, request)

    def capture(self) -> dict[int, bytes]:
        """Each node here, at the start of its present round; at a standstill, on every rank.

        Raises:
            RunError: the method does before its gradient what cannot be left out.
        """
        if not self.scheduler.method.synchronous:
            # Nobody counts another's rounds: what one has sent in a round that it gives up stays.
            return super().capture()
        assert self._round is not None
        own = self._round.sent_before_asking()
        bounds = torch.zeros(2, len(self.placement), dtype=torch.int64)
        for to, numbers in own.items():
            bounds[0, to], bounds[1, to] = numbers.start, numbers.stop
        self.tell_others(Sent(bounds[0], bounds[1]))
        sent = {self.rank: own}
        for rank, word in self.words_of_all(Sent, "state_dict()").items():
            both = zip(word.first.tolist(), word.after.tolist(), strict=True)
            sent[rank] = {to: range(first, after) for to, (first, after) in enumerate(both)}
        captured: dict[int, bytes] = {}
        with self.lock:
            for rank in self.scheduler.nodes:
                of_worker = self._round if rank == self.rank else None
                with rewound(self.scheduler, rank, of_worker, sent):
                    captured[rank] = capture(self.scheduler, rank)
        return captured

    def restored(self, nodes: Sequence[Node], saved: Mapping[int, bytes]) -> Scheduler:
        """Other nodes in the saved states, for `replace`.

        Raises:
            CaptureError: a state cannot be read, or is of another model.
        """
        method = self.scheduler.method
        with self.lock:
            kinds = {kind for node in self.scheduler.nodes.values() for kind in node.states}
        scheduler = Scheduler(self, method)
        for node in nodes:
            scheduler.add(node)
            try:
                types = (*kinds, *method.messages)
                state = read_state(saved[node.rank], types, node.parameters.device)
            except EncodingError as error:
                raise CaptureError(f"the state dict is corrupt: {error}") from error
            restore(scheduler, state)
        return scheduler

    def replace(self, scheduler: Scheduler) -> None:
        """Go on as other nodes, at a standstill; what others send waits until `begin`."""
        for rank, mailbox in scheduler.mailboxes.items():
            renumber(mailbox, rank, self.records.received)
        with self.lock:
            self._running = False
            self.scheduler.close()
            self.scheduler, self._round = scheduler, None
            self.requests.clear()
            self.computing = None

    # The end

    def leave_loop(self) -> None:
        """Tell the others, and serve them until all have left their loops too.

        However long that takes: under an asynchronous method some ranks are through much earlier.
        Who is gone is noticed.
        """
        self.over = True
        self._pauses = _LAST_PAUSE  # Who left earlier may have paused less often.
        self.tell_others(Left(self.scheduler.nodes[self.rank].round))
        self.stop()
        with self.lock:
            for rank in (self.rank, *filter(self.has_left, self.others)):
                self._part(rank)
            self._drain()
        began = time.monotonic()
        farewells: set[int] = set()

        def all_left() -> bool | None:
            farewells.update(r for r in self.others if self.hear(Farewell, r) is not None)
            bound = any(not task.is_role for task in self.scheduler.waiting())
            if not bound or time.monotonic() - began > PATIENCE:
                for rank in sorted(farewells):
                    self.tell(rank, Answered())
                farewells.clear()
            absent = [r for r in range(self.size) if r != self.rank and not self.has_left(r)]
            with self.bearing_loss():
                for rank in absent:
                    if rank in self.departed:
                        steps = self.scheduler.nodes[self.rank].requests - 1
                        raise RankGone(
                            f"rank {rank} disconnected before finishing its training loop, "
                            f"possibly because rank {self.rank} stopped after {steps} steps; "
                            f"{type(self.scheduler.method).__name__} requires the same number of "
                            "steps on all ranks"
                        )
            return True if all(rank in self.departed for rank in absent) else None

        names = f"the {self.size - 1} other ranks" if self.size > 2 else f"rank {1 - self.rank}"
        self.wait(all_left, f"{names} to finish training", moment=_MOMENT, timeout=math.inf)

    def hang_up(self) -> None:
        """End when nobody needs this rank any more."""
        self.tell_others(Finished())
        for rank in self.others:
            # Nobody hangs up before all have what they need; who is gone needs nothing.
            with contextlib.suppress(RunError):
                self.await_word(Finished, rank, f"rank {rank} to finish")
        self.finish()
        self.close()
