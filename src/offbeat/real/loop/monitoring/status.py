"""The status lines and the summary that rank 0 prints, from the reports that `Collector` gets."""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Sequence

from ....util.notices import format_numbered
from .counters import BalancingStatus
from .reports import Report, Totals

FIRST_STATUS_SECONDS, MAX_STATUS_INTERVAL = 10.0, 60.0
"""Seconds until the first status line. The intervals double until they reach the second value."""
SILENT_SECONDS = 10.0
"""Seconds without a report after which a worker counts as absent."""
SLOW_RATIO = 1.3
"""A worker counts as slow if its steps take this many times as long as the others' median."""
MAX_LISTED_WORKERS = 16


class Status:
    """Summarizes the reports of all workers as text.

    Args:
        unit: "rank", or "worker" if workers have several ranks.
        advice: The remedy to suggest for a slow worker, unless batches are balanced or shared.
    """

    def __init__(
        self,
        workers: int,
        unit: str,
        is_synchronous: bool,
        has_resumed: bool = False,
        advice: str = "",
    ) -> None:
        self._advice, self._next_line_at = advice, FIRST_STATUS_SECONDS
        self._unit, self._is_synchronous = unit, is_synchronous
        self._resumed_suffix = " after resuming" if has_resumed else ""
        self.totals = [Totals()] * workers
        self._totals_at_last_line = list(self.totals)
        self._losses = deque[float](maxlen=10 * workers)
        self._heard_at = [0.0] * workers
        self._waiting, self.finished = set[int](), set[int]()

    def add(self, worker: int, report: Report, now: float) -> None:
        self.totals[worker], self._heard_at[worker] = report.totals, now
        if report.has_remedy:
            self._advice = ""
        if report.is_waiting:
            self._waiting.add(worker)
        else:
            self._waiting.discard(worker)
        self._losses += [step.loss for step in report.steps[-10:] if step.loss is not None]
        if report.is_last:
            self.finished.add(worker)

    def silent_workers(self, now: float) -> set[int]:
        """Return the unfinished workers that have stopped reporting."""
        overdue = {w for w, heard in enumerate(self._heard_at) if now - heard > SILENT_SECONDS}
        return overdue - self.finished

    def incomplete_workers(self) -> set[int]:
        """Return the workers that may have taken unreported steps, once rank 0 has finished."""
        unfinished = set(range(len(self.totals))) - self.finished
        if not self._is_synchronous:
            return unfinished
        return {w for w in unfinished if self.totals[w].steps != self.totals[0].steps}

    def line(self, now: float) -> str | None:
        """Return a status line for the time since the previous one, or None if none is due."""
        if now < self._next_line_at:
            return None
        self._next_line_at = now + min(now, MAX_STATUS_INTERVAL)
        before, self._totals_at_last_line = self._totals_at_last_line, list(self.totals)
        recent = [
            Totals(new.steps - old.steps, new.seconds - old.seconds, new.computing - old.computing)
            for old, new in zip(before, self.totals, strict=True)
        ]
        mean_steps = sum(totals.steps for totals in self.totals) // len(recent)
        text = f"step {mean_steps:,}{self._resumed_suffix}"
        if self._losses:
            text += f", training loss {sum(self._losses) / len(self._losses):.4g}"
        if steps := sum(each.steps for each in recent):
            pace = max(each.seconds for each in recent) * len(recent) / steps
            text += f", {pace:.3g} s per step"
        if silent := self.silent_workers(now):
            return f"{text}; {format_numbered(self._unit, silent)} stopped reporting"
        # A stalled worker still reports, but has not ended a step for a long time.
        stalled = {w for w, each in enumerate(self.totals) if now - each.seconds > SILENT_SECONDS}
        if self._waiting and (busy := stalled - self._waiting - self.finished):
            return f"{text}; the others are waiting for {format_numbered(self._unit, busy)}"
        return f"{text}; {self._compare_speeds(recent)}" if steps else text

    def summary(self) -> list[str]:
        """Describe each worker's training, then the whole job's."""
        end = max(totals.seconds for totals in self.totals)
        lines = [
            f"{self._unit} {worker} took {totals.steps:,} step{'' if totals.steps == 1 else 's'} "
            f"in {end:,.1f} s, sent {totals.bytes / 1e6:,.1f} MB and waited "
            f"{end - totals.computing:,.1f} s"
            + (" (its last steps are missing)" if worker in self.incomplete_workers() else "")
            for worker, totals in enumerate(self.totals[:MAX_LISTED_WORKERS])
        ]
        return [*lines, *filter(None, [self.verdict()])]

    def verdict(self) -> str:
        """Name the slowest worker and the time that the others waited. Empty for one worker."""
        end = max(totals.seconds for totals in self.totals)
        spans = [Totals(totals.steps, end, totals.computing) for totals in self.totals]
        if len(spans) == 1 or not any(span.steps for span in spans):
            return ""
        text = self._compare_speeds(spans)
        if BalancingStatus.sizes is not None:
            text += f"; {BalancingStatus.divided_share:.0%} of the steps were balanced"
        return text

    def _compare_speeds(self, spans: Sequence[Totals]) -> str:
        """Describe the slowest worker and the waiting time, from each worker's span of steps."""
        step_times = {w: span.computing / span.steps for w, span in enumerate(spans) if span.steps}
        slowest = max(step_times, key=step_times.__getitem__)

        def describe_wait(workers: Sequence[int]) -> str:
            computing = sum(spans[worker].computing for worker in workers)
            share = 1 - computing / sum(spans[worker].seconds for worker in workers)
            return f"waited {max(share, 0):.0%} of the time"

        sizes = BalancingStatus.sizes or ()
        listed = ", ".join(map(str, sizes[:MAX_LISTED_WORKERS]))
        if len(sizes) > MAX_LISTED_WORKERS:
            listed += ", ..."
        if len(set(sizes)) > 1:
            slow = [rank for rank, size in enumerate(sizes) if size == min(sizes)]
            listed += f" (slowest: {format_numbered('rank', slow[:MAX_LISTED_WORKERS])})"
        text = f"batch sizes {listed}; " if sizes else ""
        if others := [worker for worker in step_times if worker != slowest]:
            # The median is zero while an accelerator has not reported any compute time.
            median = statistics.median(step_times[worker] for worker in others)
            if median and (ratio := step_times[slowest] / median) >= SLOW_RATIO:
                text += f"{self._unit} {slowest} was {ratio:.1f} times slower"
                text += f"; the others {describe_wait(others)}"
                return f"{text}; {self._advice}" if self._advice else text
        waited = describe_wait(list(step_times))
        if len(set(sizes)) > 1:
            return f"{text}the {self._unit}s {waited}"
        return f"{text}no {self._unit} was much slower than the others; they {waited}"
