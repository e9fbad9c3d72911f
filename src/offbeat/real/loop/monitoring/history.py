"""Rank 0's record of a job, which it saves as a run directory. Its size is bounded.

`Collector` passes the workers' reports to `RunDirectory`, which handles files, loggers and errors.
`History` turns each step, consensus estimate and parsed metric into a timed *event*, and averages
the events into the rows of metrics.csv. An event is a dict of values. Only a step's has "bytes".

This is the only module of `distribute` that uses the code of experiments.
"""

from __future__ import annotations

import atexit
import heapq
import itertools
import math
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from torch.optim import Optimizer

from ....core.method import Method
from ....experiments.metrics import COLUMNS
from ....loggers import SubprocessLogger, open_logger
from ....runs.curves import DIAGNOSTIC_METRICS
from ....runs.run import UNFINISHED, Metrics, Run
from ....runs.scripts import (
    CONTINUED_NOTE,
    ESTIMATED_LOSS_NOTE,
    RESUMED_NOTE,
    RUNNING_NOTE,
    earlier_metrics,
    script_directory,
    script_run,
)
from ....system.shell import quote
from ....textio.csv_output import write_rows
from ....util.notices import Routine, say
from ..output import ErrorGuard, Output, watch_output
from .coordinates import Alignment
from .reports import Report, Totals

STEPS_PER_ROW, MAX_ROWS = 10, 400
"""A row of metrics.csv covers this many steps per worker at first; see `_Rows`."""
MAX_TRACED = 100_000
"""The number of steps after which the trace, which reports draw as a timeline, ends."""
EVENT_DELAY_SECONDS = 3.0
"""Seconds for which events are held back, so that those of all workers can be put in order."""
_RESERVED_NAMES = {*COLUMNS, *DIAGNOSTIC_METRICS, "excess"}
WORKER_COLUMNS = ("worker", "steps", "seconds", "bytes", *DIAGNOSTIC_METRICS)
MIN_SECONDS_BETWEEN_SAVES, MAX_TIME_FRACTION_SAVING = 2.0, 0.001
_NO_LOSS = "the loss of some steps is unknown, because they did not call backward() on a scalar"
_INCOMPLETE = "recording failed at some point, so values may be missing; see the job's output"


class RunDirectory:
    """Keeps the job's run directory up to date. Thread-safe.

    Args:
        recorder: Turns errors into a warning, in all methods but the constructor.
        progress: Returns the time and number of this rank's latest step.
    """

    def __init__(
        self,
        output: Output,
        method: Method,
        optimizer: Optimizer,
        workers: int,
        *,
        recorder: ErrorGuard,
        progress: Callable[[], tuple[float, int]],
    ) -> None:
        self._folder, self._workers, self._progress = output.folder, workers, progress
        self._lock, self._error_guard = threading.RLock(), recorder
        self._save_at = 0.0
        """The job's time at which the next save is due. It is infinite after `finish`."""
        self._log_guard, self._logger = ErrorGuard(f"the {output.log} log"), None
        run = script_run(method, optimizer, workers, has_resumed=False)
        with ExitStack() as stack:
            self._earlier_folder = stack.enter_context(script_directory(output.folder))
            self.history = History(
                output.folder, run, self._log_row, is_synchronous=method.synchronous
            )
            self.history.save()
            self._resources = stack.pop_all()
        if output.log is not None:
            with self._log_guard:
                open_log = SubprocessLogger if output.log.startswith("wandb") else open_logger
                self._logger = open_log(output.log, output.folder)
        self._unmatched_metrics = set(output.metrics)
        if output.metrics:
            atexit.register(self._report_unmatched)
            watch_output(output.metrics, self._add_metric)

    def resume(self) -> None:
        """Continue the earlier record, because the script has loaded a checkpoint."""
        with self._lock, self._error_guard:
            self.history.resume(earlier_metrics(self._earlier_folder, self.history.run))
            self.history.save()

    def add(self, worker: int, report: Report) -> None:
        with self._lock, self._error_guard:
            self._error_guard.has_failed |= report.is_incomplete
            self.history.add(worker, report)
            is_unknown = any(step.loss is None and not step.is_skipped for step in report.steps)
            if is_unknown and not self._error_guard.has_failed:
                self._note(_NO_LOSS)

    def update(self, now: float, absent: Collection[int], summary: str) -> None:
        """Call `History.update`, and save if that is due."""
        with self._lock, self._error_guard:
            self.history.run.summary = summary
            self.history.update(now, absent)
            if now >= self._save_at:
                start, self._save_at = time.thread_time(), now + MIN_SECONDS_BETWEEN_SAVES
                self._save()
                interval = (time.thread_time() - start) / MAX_TIME_FRACTION_SAVING
                self._save_at = now + max(MIN_SECONDS_BETWEEN_SAVES, interval)

    def finish(self, error: str | None, totals: Sequence[Totals], summary: str) -> None:
        """Record how the job ended, save all remaining events, and unlock the directory."""
        run = self.history.run
        with self._lock:
            run.stop, run.error, run.summary = "error" if error else "finished", error, summary
            if error and isinstance(sys.exception(), KeyboardInterrupt):
                run.stop, run.error = "interrupted", None
            run.notes.remove(RUNNING_NOTE)
            if not (error or totals[0].steps):
                self._note("no optimizer step was recorded; a compiled optimizer's are not seen")
            with self._error_guard, self._resources:
                self.history.add_idle_time(totals)
                self._save_all()
            logger, self._logger, self._save_at = self._logger, None, math.inf
        if logger is not None:
            logger._has_run_failed = run.error is not None
            with suppress(Exception) if self._error_guard.has_failed else self._log_guard:
                logger.close()
        if run.metrics and not (self._error_guard.has_failed or self._log_guard.has_failed):
            say(Routine(f"recorded the job; see `offbeat report {quote(self._folder)}`"))

    def _note(self, text: str) -> None:
        if text not in self.history.run.notes:
            self.history.run.notes.append(text)
            say(text)

    def _log_row(self, row: Metrics) -> None:
        has_failed = self._log_guard.has_failed or self._error_guard.has_failed
        if self._logger is not None and not has_failed:
            with self._log_guard:
                self._logger(row)

    def _add_metric(self, name: str, value: float | None) -> None:
        if value is None:
            self._note(f"the pattern of metric {name} matched text without a number")
            return
        self._unmatched_metrics.discard(name)
        with self._lock, self._error_guard:
            self.history.add_event(*self._progress(), {name: value})
            if self._save_at == math.inf:  # The script evaluates after training has ended.
                self._save_all()

    def _report_unmatched(self) -> None:
        for name in sorted(self._unmatched_metrics):
            say(f"the pattern of metric {name} matched no line that Python code printed on rank 0")

    def _save_all(self) -> None:
        self.history.update(math.inf, range(self._workers))
        self._save()

    def _save(self) -> None:
        if self._error_guard.has_failed and _INCOMPLETE not in self.history.run.notes:
            self.history.run.notes.append(_INCOMPLETE)
        self.history.save()


class _Row:
    """The sums and counts of named values in one interval, which ends at the time `end`."""

    def __init__(self) -> None:
        self.end, self.sums, self.counts = 0.0, Counter[str](), Counter[str]()

    @property
    def steps(self) -> int:
        return self.counts["bytes"]

    def mean(self, name: str, default: float = math.nan) -> float:
        return self.sums[name] / self.counts[name] if self.counts[name] else default

    def add(self, seconds: float, values: dict[str, float]) -> None:
        self.end = max(self.end, seconds)
        self.sums.update(values)
        self.counts.update(values.keys())

    def merge(self, other: _Row) -> None:
        self.end = max(self.end, other.end)
        self.sums.update(other.sums)
        self.counts.update(other.counts)


class _Rows(list[_Row]):
    """Rows that each cover `width` steps or seconds. Above `MAX_ROWS`, they merge in pairs."""

    def __init__(self, width: int) -> None:
        self._width = width

    def at(self, position: int) -> _Row:
        """Return the row that contains `position`, merging or adding rows as necessary."""
        while position // self._width >= MAX_ROWS:
            for first, second in zip(self[::2], self[1::2], strict=False):
                first.merge(second)
            self[:], self._width = self[::2], 2 * self._width
        index = position // self._width
        self.extend(_Row() for _ in range(index + 1 - len(self)))
        return self[index]


class History:
    """Averages the workers' steps over equal intervals of the job's progress.

    Args:
        run: The job's description, to which this adds the results.
        is_synchronous: Whether to group steps by step number rather than by time.
    """

    def __init__(
        self,
        folder: Path,
        run: Run,
        logger: Callable[[Metrics], None] | None,
        *,
        is_synchronous: bool,
    ) -> None:
        self.run = run
        self.consensus = 0.0 if run.description.family == "all-reduce" else math.nan
        self._folder, self.logger, self._is_synchronous = folder, logger, is_synchronous
        self._workers = run.description.workers
        self._alignment = Alignment(self._workers)
        self._events: list[tuple[float, int, int, dict[str, float]]] = []
        """A heap of (seconds, order of arrival, step number, values), not yet in any row."""
        self._order = itertools.count()
        self._rows, self._by_worker = _Rows(STEPS_PER_ROW), [_Rows(1) for _ in range(self._workers)]
        """The rows of metrics.csv, by step, and each worker's rows of workers.csv, by second."""
        self._steps = self._logged_steps = 0
        self._earlier: list[Metrics] = []

    def resume(self, earlier: list[Metrics]) -> None:
        """Put the rows of the job's earlier attempts first. Call this before `add`."""
        # Thin them out to at most `MAX_ROWS`, counting from the end so that the last row stays.
        stride = max(1, math.ceil(len(earlier) / MAX_ROWS))
        self._earlier = earlier[::-stride][::-1]
        self.run.notes.append(CONTINUED_NOTE.format(self._time_offset) if earlier else RESUMED_NOTE)

    @property
    def _time_offset(self) -> float:
        return self._earlier[-1].seconds if self._earlier else 0.0

    def _trace_ns(self, seconds: float) -> int:
        return round((self._time_offset + seconds) * 1e9)

    def add(self, worker: int, report: Report) -> None:
        """Queue a report's steps and samples, and extend the trace until it is full."""
        self._alignment.pending[worker].extend(report.samples)
        worker_rows, trace = self._by_worker[worker], self.run.trace
        for step in report.steps:
            figures = step.loss, step.learning_rate, step.computing, step.waiting, step.staleness
            named = zip(DIAGNOSTIC_METRICS, figures, strict=True)
            values = {name: x for name, x in named if x is not None}
            worker_rows.at(int(step.end)).add(step.end, values | {"bytes": step.bytes})
            for name, value in (step.recorded or {}).items():
                values[f"method_{name}" if name in _RESERVED_NAMES else name] = value
            weighted = {} if step.loss is None else {"worker_loss": step.loss * step.loss_weight}
            self.add_event(step.end, step.number, values | weighted | {"bytes": step.bytes})
            if trace.until is None:  # The trace is not full. `core.trace.TABLES` has its columns.
                times = step.end - step.waiting - step.computing, step.end - step.waiting, step.end
                start, computed, end = map(self._trace_ns, times)
                loss = values.get("worker_loss", math.nan)
                trace.rows["gradients"].append((worker, start, computed, loss))
                trace.rows["waits"].append((worker, computed, end))
                trace.rows["steps"].append((worker, end, step.number, step.staleness, 0))
                trace.until = end if len(trace.rows["steps"]) >= MAX_TRACED else None

    def add_idle_time(self, totals: Sequence[Totals]) -> None:
        """Add each worker's time outside its steps, until the job's end, to its last wait."""
        self.update(math.inf, range(self._workers))
        end = max(each.seconds for each in totals)
        for worker, (total, rows) in enumerate(zip(totals, self._by_worker, strict=True)):
            if rows:
                idle = end - total.computing - sum(row.sums["wait_seconds"] for row in rows)
                last_job_row = next(row for row in reversed(self._rows) if row.steps)
                for row in (rows[-1], last_job_row):
                    row.sums.update({"wait_seconds": max(idle, 0.0)})
                if self.run.trace.until is None and total.seconds < end:
                    times = self._trace_ns(total.seconds), self._trace_ns(end)
                    self.run.trace.rows["waits"].append((worker, *times))

    def add_event(self, seconds: float, step: int, values: dict[str, float]) -> None:
        heapq.heappush(self._events, (seconds, next(self._order), step, values))

    def update(self, now: float, absent: Collection[int]) -> None:
        """Add the events that are old enough to the rows, without waiting for `absent` workers."""
        for sample, distance, excess in self._alignment.estimates(absent):
            self.consensus = distance
            if ESTIMATED_LOSS_NOTE not in self.run.notes:
                self.run.notes.append(ESTIMATED_LOSS_NOTE)
            self.add_event(sample.seconds, sample.key, {"consensus": distance, "excess": excess})
        while self._events and self._events[0][0] <= now - EVENT_DELAY_SECONDS:
            seconds, _, step, values = heapq.heappop(self._events)
            self._steps += 1 if "bytes" in values else 0
            progress = step if self._is_synchronous else max(0, self._steps - 1) // self._workers
            self._rows.at(progress).add(seconds, values)

    def save(self) -> None:
        run = self.run
        run.metrics = [*self._earlier, *self._metrics()]
        if run.metrics:
            run.seconds = run.metrics[-1].seconds
        # While the job runs, do not log the last row, because steps are still being added to it.
        for row in run.metrics[: -1 if run.stop == UNFINISHED else None]:
            if self.logger is not None and row.steps > self._logged_steps:
                self.logger(row)
                self._logged_steps = row.steps
        run._write(self._folder)  # In place, so that the directory stays readable.
        rows = sorted(self._worker_rows(), key=lambda row: row[WORKER_COLUMNS.index("seconds")])
        write_rows(self._folder / "workers.csv", WORKER_COLUMNS, rows)

    def _worker_rows(self) -> Iterator[tuple[float, ...]]:
        for worker, rows in enumerate(self._by_worker):
            steps = sent = 0
            for row in filter(lambda row: row.steps, rows):
                steps, sent = steps + row.steps, sent + row.sums["bytes"]
                seconds = self._time_offset + row.end
                yield worker, steps, seconds, sent, *map(row.mean, DIAGNOSTIC_METRICS)

    def _metrics(self) -> Iterator[Metrics]:
        """Yield the rows of metrics.csv. The loss is the workers' mean, minus its excess.

        The *excess* estimates how far that mean lies above the consensus model's loss; see
        `coordinates`.
        """
        seconds, excess, has_loss = 0.0, 0.0, False
        last = self._earlier[-1] if self._earlier else None
        steps, sent = (0, 0) if last is None else (last.steps, last.bytes)
        names = dict.fromkeys(name for row in self._rows for name in row.counts)
        extra = [name for name in names if name not in ("bytes", "consensus", "excess")]
        for row in filter(lambda row: row.steps, self._rows):
            seconds, steps = max(seconds, row.end), steps + row.steps
            sent, excess = sent + row.sums["bytes"], row.mean("excess", excess)
            has_loss |= row.counts["worker_loss"] > 0
            if not has_loss and "worker_loss" in names:
                continue  # Omit the rows before the first loss: a GradScaler skipped their steps.
            default_consensus = math.nan if "consensus" in names else self.consensus
            yield Metrics(
                seconds=self._time_offset + seconds,
                samples=steps,
                steps=steps,
                loss=row.mean("worker_loss") - excess,
                accuracy=math.nan,
                consensus=row.mean("consensus", default_consensus),
                bytes=sent,
                extra={name: row.mean(name) for name in extra},
            )
