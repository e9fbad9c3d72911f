"""Measure one worker's steps, and collect them on rank 0, in a background thread.

That thread touches only host memory and the job's store, and the training loop never waits for it.

`distribute(out=...)` and `offbeat launch` create one `Monitor` per worker. A step first waits in
`BusyClock` until its compute time is known, then in `_unread` until its loss is read from the
device, and then in `_unsent_steps` until it is sent. On rank 0, `Collector` turns the reports into
status lines and the run directory.
"""

from __future__ import annotations

import contextlib
import threading
import time
import weakref
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from ....core.method import Method
from ....util.notices import Routine, say
from ...rendezvous.torchrun import Rank
from ..output import ErrorGuard, Output
from ..sharing.loop import OPEN_LOOPS
from ..sharing.speeds import is_sharing_requested
from .clock import BusyClock
from .coordinates import MAX_PENDING_SAMPLES, Coordinates, Sample, is_sampled, tick
from .counters import STEP_OBSERVERS, WAITING, BalancingStatus
from .losses import SKIPPED_LOSS, LossReader, Scalar
from .reports import Mailbox, Report, Step, Totals
from .status import Status

if TYPE_CHECKING:
    from .history import RunDirectory

REPORT_EVERY = 1.0
"""Seconds between two reports of a worker."""
STEPS_PER_DEVICE_READ = 16  # Each read from an accelerator waits for the device.
MAX_UNSENT_STEPS = 20_000
LAST_REPORTS_TIMEOUT = 5.0
"""Seconds that rank 0 waits for the others' last reports after its own last step."""


class _Unread(NamedTuple):
    """A step whose values may still be on the device."""

    step: Step
    loss: Scalar | None
    rate: Scalar
    sample: Tensor | None
    sample_key: int


class Monitor:
    """Measures a worker's steps and reports them to rank 0. It runs on the worker's first rank.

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
        # Start the clock before the setup that only rank 0 does, so that all clocks agree.
        self._start = time.monotonic()
        self._method, self._mailbox = method, Mailbox(job.store, worker)
        self._totals, self._send_lock, self._has_sent_last = Totals(), threading.Lock(), False
        self._unread: list[_Unread] = []
        self._unsent_steps = deque[Step](maxlen=MAX_UNSENT_STEPS)
        self._unsent_samples = deque[Sample](maxlen=MAX_PENDING_SAMPLES)
        self._sample: Tensor | None = None
        """This step's parameters and gradients at the sampled `Coordinates`, if one was due."""
        self._coordinates: Coordinates | None = None
        self._sample_key, self._step_bytes = -1, 0
        self._followed_id = 0
        """The id of the optimizer whose steps are recorded."""
        self._passes = self._passes_per_step = 0
        """The number of backward passes in this step so far, and in the previous step."""
        self._is_sampling = output is not None and workers > 1 and method.family != "all-reduce"
        self._latest_step: Step | None = None
        self._has_remedy, self._error_guard = is_sharing_requested(), ErrorGuard("the job's record")
        self._collector: Collector | None = None
        self._directory: RunDirectory | None = None
        if worker == 0 and output is not None:
            self._open_directory(output, optimizer, workers)
        if worker == 0:
            self._collector = self._new_collector(job, workers, has_resumed=has_resumed)
        self.follow(optimizer)
        hooks = self._after_backward, self._after_skip, self._parameters
        self._loss_reader = None if output is None else LossReader(self._error_guard, *hooks)
        device = next(p for group in optimizer.param_groups for p in group["params"]).device
        self._clock = BusyClock[_Unread](device)
        self._totals, self._stop = Totals(seconds=self._now), threading.Event()
        self._has_resumed = False
        if has_resumed:
            self.note_resume()
        self._thread = threading.Thread(target=self._run, name="offbeat-monitor", daemon=True)
        self._thread.start()
        STEP_OBSERVERS.append(self.on_step)

    def _open_directory(self, output: Output, optimizer: Optimizer, workers: int) -> None:
        """Create the run directory on rank 0. After an error, the job continues without one."""
        from .history import RunDirectory  # It imports the code of experiments.

        with self._error_guard:
            self._directory = RunDirectory(
                output,
                self._method,
                optimizer,
                workers,
                recorder=self._error_guard,
                progress=lambda: (self._totals.seconds, max(0, self._totals.steps - 1)),
            )

    def _new_collector(self, job: Rank, workers: int, *, has_resumed: bool) -> Collector:
        method = self._method
        unit = "rank" if job.size == workers else "worker"
        advice = _slow_worker_advice(method)
        status = Status(workers, unit, method.synchronous, has_resumed, advice)
        mailboxes = [Mailbox(job.store, each) for each in range(workers)]
        return Collector(mailboxes, type(method).__name__, status, self._directory)

    @property
    def _now(self) -> float:
        return time.monotonic() - self._start

    def follow(self, optimizer: Optimizer) -> None:
        """Record the steps of this optimizer from now on."""
        is_new = self._followed_id != id(optimizer)
        self._followed_id, self._optimizer = id(optimizer), weakref.ref(optimizer)
        if is_new and self._is_sampling:
            with self._error_guard:
                self._coordinates = Coordinates([p for p in self._parameters() if p.requires_grad])

    def note_resume(self) -> None:
        """Continue the earlier record if the script loads a checkpoint before its first step."""
        if self._directory is not None and not (self._has_resumed or self._totals.steps):
            self._has_resumed = True
            self._directory.resume()

    def _parameters(self) -> Iterator[Tensor]:
        groups = [] if (optimizer := self._optimizer()) is None else optimizer.param_groups
        return (parameter for group in groups for parameter in group["params"])

    # In the training thread

    def _after_skip(self, optimizers: list[int]) -> None:
        """Count a step that a scaler has skipped without calling the optimizer."""
        if self._followed_id in optimizers and (optimizer := self._optimizer()) is not None:
            self.on_step(optimizer, 0)

    def _after_backward(self, scale: Scalar) -> None:
        """Sample the parameters and gradients, from which rank 0 estimates the consensus."""
        self._passes += 1
        if self._coordinates is None or self._passes < self._passes_per_step:
            return  # The gradient is still being accumulated.
        if self._method.synchronous:
            key, is_due = self._totals.steps, is_sampled(self._totals.steps)
        else:
            # Sample once per tick, and again if this step has more backward passes than expected.
            key = tick(self._now)
            is_due = key > self._sample_key or self._sample is not None
        if is_due:
            self._sample_key, self._sample = key, self._coordinates.sample(scale)

    def on_step(
        self,
        optimizer: Optimizer,
        sent: int,
        staleness: int = 0,
        recorded: dict[str, float] | None = None,
    ) -> None:
        """Record the end of any optimizer's step, for which this rank has sent `sent` bytes."""
        self._step_bytes += sent
        self._has_remedy |= bool(OPEN_LOOPS) or BalancingStatus.sizes is not None
        if id(optimizer) != self._followed_id:
            if self._loss_reader is not None:
                self._loss_reader.note_other_step()
            return
        now, before = self._now, self._totals
        sent, self._step_bytes = self._step_bytes, 0  # This includes other optimizers' steps.
        self._totals = Totals(before.steps + 1, now, before.computing, before.bytes + sent)
        rate, loss = 0.0, None
        if self._loss_reader is not None:
            with self._error_guard:
                loss, rate = self._loss_reader.take(), optimizer.param_groups[0].get("lr", 0.0)
                rate = rate.clone() if isinstance(rate, Tensor) else float(rate or 0.0)
        # The step counts as waiting until `_add_compute_times`. Its loss and rate come later too.
        step = Step(before.steps, now, 0, now - before.seconds, None, 0, sent, staleness, recorded)
        step = step._replace(loss_weight=BalancingStatus.loss_weight)
        self._clock.lap(_Unread(step, loss, rate, self._sample, self._sample_key))
        self._sample, self._passes_per_step, self._passes = None, self._passes, 0
        self._add_compute_times()
        if not isinstance(loss, Tensor) or len(self._unread) >= STEPS_PER_DEVICE_READ:
            with self._error_guard:
                self._read_from_device()

    def _add_compute_times(self, *, wait: bool = False) -> None:
        """Split each step that the device has completed into computing and waiting time."""
        for unread, busy in self._clock.finished(wait=wait):
            old = self._totals
            self._totals = Totals(old.steps, old.seconds, old.computing + busy, old.bytes)
            if self._loss_reader is not None:
                waiting = max(unread.step.waiting - busy, 0.0)
                step = unread.step._replace(computing=busy, waiting=waiting)
                self._unread.append(unread._replace(step=step))

    def _read_from_device(self) -> None:
        """Copy the unread steps' values from the device, and queue them for sending."""
        unread, self._unread = self._unread, []
        for step, loss, rate, sample, sample_key in unread:
            value = None if loss is None else float(loss)
            if value == SKIPPED_LOSS:  # Drop the sample too, since its gradients have overflowed.
                step, value, sample = step._replace(is_skipped=True), None, None
            self._latest_step = step._replace(loss=value, learning_rate=float(rate))
            self._unsent_steps.append(self._latest_step)
            if sample is not None:
                self._unsent_samples.append(Sample(sample_key, step.end, sample.cpu().numpy()))

    def latest_figures(self) -> dict[str, float]:
        figures: dict[str, float] = {}
        if (step := self._latest_step) is not None:
            figures = {"learning_rate": step.learning_rate, "staleness": step.staleness}
            figures |= {} if step.loss is None else {"loss": step.loss}
        if self._directory is not None:
            figures["consensus"] = self._directory.history.consensus
        return figures

    def send_last_report(self) -> None:
        """Send all unsent steps, once training is over. Rank 0 keeps collecting until `close`."""
        if self._has_sent_last:
            return
        with self._error_guard, contextlib.suppress(RuntimeError):  # The device may have failed.
            self._add_compute_times(wait=True)
            self._read_from_device()
        # The store may have stopped.
        with self._send_lock, self._error_guard, contextlib.suppress(RuntimeError):
            self._has_sent_last = True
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
        if self._loss_reader is not None:
            self._loss_reader.close()
        if self._collector is not None:
            self._collector.close(self._now, error, self._error_guard)

    # In the background thread

    def _run(self) -> None:
        with self._error_guard, contextlib.suppress(RuntimeError):  # The store may stop first.
            while not self._stop.wait(REPORT_EVERY):
                with self._send_lock:
                    if not (self._has_sent_last or self._mailbox.is_full()):
                        self._send()
                if self._collector is not None:
                    self._collector.poll(self._now)

    def _send(self) -> None:
        steps = [self._unsent_steps.popleft() for _ in range(len(self._unsent_steps))]
        samples = [self._unsent_samples.popleft() for _ in range(len(self._unsent_samples))]
        report = Report(
            totals=self._totals,
            steps=steps,
            samples=samples,
            is_waiting=WAITING.depth > 0,
            is_last=self._has_sent_last,
            has_remedy=self._has_remedy,
            is_incomplete=self._error_guard.has_failed,
        )
        self._mailbox.put(report)


def _slow_worker_advice(method: Method) -> str:
    if method.can_share_batches:
        return "balance the batches under a synchronous method (--balance-batches), or share them"
    return "--balance-batches or optimizer.balance() would give it smaller batches"


@dataclass(eq=False)
class Collector:
    """Collects the workers' reports on rank 0. Thread-safe.

    Args:
        name: The name of the method, for the summary.
    """

    mailboxes: Sequence[Mailbox]
    name: str
    status: Status
    directory: RunDirectory | None
    _lock: threading.Lock = field(default_factory=threading.Lock, init=False)

    def poll(self, now: float) -> None:
        with self._lock:
            self._take_reports(now)
            if self.directory is not None:
                absent = self.status.finished | self.status.silent_workers(now)
                self.directory.update(now, absent, self.status.verdict())
            line = self.status.line(now)
        if line is not None:
            say(Routine(line))

    def _take_reports(self, now: float) -> None:
        for worker, mailbox in enumerate(self.mailboxes):
            if worker in self.status.finished:
                continue
            for report in mailbox.take():
                self.status.add(worker, report, now)
                if self.directory is not None:
                    self.directory.add(worker, report)

    def close(self, now: float, error: str | None, recorder: ErrorGuard) -> None:
        """Wait briefly for the last reports, print the summary and finish the run directory."""
        with self._lock:
            deadline = time.monotonic() + (LAST_REPORTS_TIMEOUT if error is None else 0.0)
            with recorder, contextlib.suppress(RuntimeError):  # The store may have stopped.
                self._take_reports(now)
                while self.status.incomplete_workers() and time.monotonic() < deadline:
                    time.sleep(0.01)
                    self._take_reports(now)
            if error is None and any(totals.steps for totals in self.status.totals):
                for line in self.status.summary():
                    say(Routine(f"{self.name}: {line}"))
            if self.directory is not None:
                self.directory.finish(error, self.status.totals, self.status.verdict())
