"""Measure one worker's steps, and collect them on rank 0, in a background thread.

That thread touches only host memory and the job's store, and the training loop never waits for it.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from ....core.method import Method
from ....util.notices import say
from ...rendezvous.torchrun import Rank
from ..output import Output
from ..sharing.loop import LOOPS
from .clock import BusyClock
from .coordinates import MAX_PENDING, Coordinates, Sample, is_sampled, tick
from .counters import BALANCED, STEP_OBSERVERS, WAITING
from .losses import LossReader, Scalar
from .reports import Mailbox, Report, Step, Totals
from .status import Status

if TYPE_CHECKING:
    from .history import RunDirectory

REPORT_EVERY = 1.0
READ_EVERY = 16
"""Steps between two reads from an accelerator, each of which waits for the device."""
MAX_UNSENT = 20_000
LAST_REPORTS = 5.0
"""Seconds that rank 0 waits for the others' last reports after its own last step."""


class _Unread(NamedTuple):
    """A step whose values may still be on the device."""

    step: Step
    loss: Scalar | None
    rate: Scalar
    sample: Tensor | None
    key: int


class Monitor:
    """Runs on the first rank of each worker. Its clock starts when it is created.

    Args:
        output: If None, the job only prints its status, and the loss is not read.
        has_resumed: Whether the script has loaded optimizer state.
    """

    def __init__(
        self,
        job: Rank,
        method: Method,
        optimizer: Optimizer,
        output: Output | None,
        worker: int,
        workers: int,
        *,
        has_resumed: bool = False,
    ) -> None:
        # Before the work that only rank 0 does, so that all clocks start together.
        self._start = time.monotonic()
        self._method, self._mailbox = method, Mailbox(job.store, worker)
        self._totals, self._sending, self._is_done = Totals(), threading.Lock(), False
        self._unread: list[_Unread] = []
        self._steps, self._samples = (
            deque[Step](maxlen=MAX_UNSENT),
            deque[Sample](maxlen=MAX_PENDING),
        )
        self._sample: Tensor | None = None
        self._coordinates: Coordinates | None = None
        self._key, self._sent, self._follows = -1, 0, 0
        self._passes = self._passes_per_step = 0
        self._is_sampling = output is not None and workers > 1 and method.family != "all-reduce"
        self._latest: Step | None = None
        self._has_remedy = False
        self._collector: Collector | None = None
        self._directory = None
        if worker == 0 and output is not None:
            from .history import RunDirectory  # It imports the code of experiments.

            self._directory = RunDirectory(
                output,
                method,
                optimizer,
                workers,
                has_resumed=has_resumed,
                progress=lambda: (self._totals.seconds, max(0, self._totals.steps - 1)),
            )
        if worker == 0:
            unit = "rank" if job.size == workers else "worker"
            status = Status(workers, unit, method.synchronous, has_resumed, _advice(method))
            mailboxes = [Mailbox(job.store, each) for each in range(workers)]
            self._collector = Collector(mailboxes, type(method).__name__, status, self._directory)
        self.follow(optimizer)
        self._losses = None if output is None else LossReader(self._after_backward)
        device = next(p for group in optimizer.param_groups for p in group["params"]).device
        self._clock = BusyClock[_Unread](device)
        self._totals, self._stop = Totals(seconds=self._now), threading.Event()
        self._thread = threading.Thread(target=self._run, name="offbeat-monitor", daemon=True)
        self._thread.start()
        STEP_OBSERVERS.append(self.on_step)

    @property
    def _now(self) -> float:
        return time.monotonic() - self._start

    def follow(self, optimizer: Optimizer) -> None:
        """Record the steps of this optimizer from now on."""
        is_new, self._follows = self._follows != id(optimizer), id(optimizer)
        if is_new and self._is_sampling:
            parameters = [p for group in optimizer.param_groups for p in group["params"]]
            self._coordinates = Coordinates([p for p in parameters if p.requires_grad])

    # In the training thread

    def _after_backward(self, scale: Scalar) -> None:
        self._passes += 1
        if self._coordinates is None or self._passes < self._passes_per_step:
            return  # The gradient is still being accumulated.
        if self._method.synchronous:
            key, is_due = self._totals.steps, is_sampled(self._totals.steps)
        else:
            is_due = (key := tick(self._now)) > self._key or self._sample is not None
        if is_due:
            self._key, self._sample = key, self._coordinates.sample(scale)

    def on_step(
        self,
        optimizer: Optimizer,
        sent: int,
        staleness: int = 0,
        recorded: dict[str, float] | None = None,
    ) -> None:
        """Note the end of any optimizer's step, for which this rank has sent `sent` bytes."""
        self._sent += sent
        self._has_remedy |= bool(LOOPS) or BALANCED.sizes is not None
        if id(optimizer) != self._follows:
            if self._losses is not None:
                self._losses.note_other_step()
            return
        now, before, sent, self._sent = self._now, self._totals, self._sent, 0
        self._totals = Totals(before.steps + 1, now, before.computing, before.bytes + sent)
        rate = optimizer.param_groups[0].get("lr", 0.0) if self._losses is not None else 0.0
        rate = rate.clone() if isinstance(rate, Tensor) else rate or 0.0
        loss = None if self._losses is None else self._losses.take()
        # Until its work is known, the whole step counts as waiting.
        step = Step(before.steps, now, 0, now - before.seconds, None, 0, sent, staleness, recorded)
        self._clock.lap(_Unread(step, loss, rate, self._sample, self._key))
        self._sample, self._passes, self._passes_per_step = None, 0, self._passes
        self._count_work()
        if not isinstance(loss, Tensor) or len(self._unread) >= READ_EVERY:
            self._read()

    def _count_work(self, *, wait: bool = False) -> None:
        for unread, busy in self._clock.finished(wait=wait):
            self._totals = replace(self._totals, computing=self._totals.computing + busy)
            if self._losses is not None:
                waiting = max(unread.step.waiting - busy, 0.0)
                step = unread.step._replace(computing=busy, waiting=waiting)
                self._unread.append(unread._replace(step=step))

    def _read(self) -> None:
        unread, self._unread = self._unread, []
        for step, loss, rate, sample, key in unread:
            value = None if loss is None else float(loss)
            self._latest = step._replace(loss=value, learning_rate=float(rate))
            self._steps.append(self._latest)
            if sample is not None:
                self._samples.append(Sample(key, step.end, sample.cpu().numpy()))

    def latest_figures(self) -> dict[str, float]:
        figures: dict[str, float] = {}
        if (step := self._latest) is not None:
            figures = {"learning_rate": step.learning_rate, "staleness": step.staleness}
            figures |= {} if step.loss is None else {"loss": step.loss}
        if self._directory is not None:
            figures["consensus"] = self._directory.history.consensus
        return figures

    def send_last_report(self) -> None:
        """Call this after the last step. Rank 0 keeps collecting until `close`."""
        if self._is_done:
            return
        with contextlib.suppress(RuntimeError):  # The device or the store may have failed.
            self._count_work(wait=True)
            self._read()
        with self._sending, contextlib.suppress(RuntimeError):
            self._is_done = True
            self._send()

    def close(self, error: str | None = None) -> None:
        if self._stop.is_set():
            return
        if error is not None:
            self._unread.clear()  # A collective may hold the device's stream forever.
            self._clock.close()
        self.send_last_report()
        STEP_OBSERVERS.remove(self.on_step)
        self._clock.close()
        self._stop.set()
        self._thread.join(5)
        self._coordinates = None  # Releases the parameters without waiting for garbage collection.
        if self._losses is not None:
            self._losses.close()
        if self._collector is not None:
            self._collector.close(self._now, error)

    # In the background thread

    def _run(self) -> None:
        with contextlib.suppress(RuntimeError):  # Training may outlast the store.
            while not self._stop.wait(REPORT_EVERY):
                with self._sending:
                    if not (self._is_done or self._mailbox.is_full()):
                        self._send()
                if self._collector is not None:
                    self._collector.poll(self._now)

    def _send(self) -> None:
        steps = [self._steps.popleft() for _ in range(len(self._steps))]
        samples = [self._samples.popleft() for _ in range(len(self._samples))]
        report = Report(
            totals=self._totals,
            steps=steps,
            samples=samples,
            is_waiting=WAITING.depth > 0,
            is_last=self._is_done,
            has_remedy=self._has_remedy,
        )
        self._mailbox.put(report)


def _advice(method: Method) -> str:
    if method.can_share_batches:
        return "balance the batches under a synchronous method (--balance-batches), or share them"
    return "--balance-batches or optimizer.balance() would give it smaller batches"


class Collector:
    """Collects the workers' reports on rank 0. Thread-safe.

    Args:
        name: The name of the method, for the summary.
    """

    def __init__(
        self,
        mailboxes: Sequence[Mailbox],
        name: str,
        status: Status,
        directory: RunDirectory | None,
    ) -> None:
        self._mailboxes, self._name = mailboxes, name
        self._status, self._directory = status, directory
        self._lock = threading.Lock()

    def poll(self, now: float) -> None:
        with self._lock:
            self._read(now)
            if self._directory is not None:
                self._directory.update(now, self._status.finished | self._status.silent(now))
            line = self._status.line(now)
        if line is not None:
            say(line)

    def _read(self, now: float) -> None:
        for worker, mailbox in enumerate(self._mailboxes):
            for report in mailbox.take() if worker not in self._status.finished else ():
                self._status.add(worker, report, now)
                if self._directory is not None:
                    self._directory.add(worker, report)

    def close(self, now: float, error: str | None) -> None:
        resources = self._directory.resources if self._directory else contextlib.nullcontext()
        with self._lock, resources:
            deadline = time.monotonic() + LAST_REPORTS * (error is None)
            with contextlib.suppress(RuntimeError):  # The store may have stopped with its rank.
                self._read(now)
                while self._status.incomplete() and time.monotonic() < deadline:
                    time.sleep(0.01)
                    self._read(now)
            if error is None and any(totals.steps for totals in self._status.totals):
                for line in self._status.summary():
                    say(f"{self._name}: {line}")
            if self._directory is not None:
                self._directory.finish(error, has_steps=self._status.totals[0].steps > 0)
