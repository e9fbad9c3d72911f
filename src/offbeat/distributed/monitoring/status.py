"""The status lines and the summary that rank 0 prints."""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Sequence

from ...util.notices import named
from .counters import BALANCED
from .reports import Report, Totals

FIRST_STATUS, STATUS_EVERY = 10.0, 60.0
"""Seconds until the first status line. The intervals double until they reach the second value."""
SILENCE = 10.0
"""Seconds without a report after which a worker counts as absent."""
SLOW = 1.3
"""A worker counts as slow if its steps take this many times as long as the others' median."""
MAX_LISTED = 16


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
        self._advice = advice
        self._unit, self._is_synchronous, self._next_line_at = unit, is_synchronous, FIRST_STATUS
        self._since = " after resuming" if has_resumed else ""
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

    def silent(self, now: float) -> set[int]:
        return {
            w for w, heard in enumerate(self._heard_at) if now - heard > SILENCE
        } - self.finished

    def incomplete(self) -> set[int]:
        """Return the workers that may have taken unreported steps, once rank 0 has finished."""
        expected = self.totals[0].steps if self._is_synchronous else -1
        return {
            w for w, totals in enumerate(self.totals) if totals.steps != expected
        } - self.finished

    def line(self, now: float) -> str | None:
        """Return a status line for the time since the previous one, or None if none is due."""
        if now < self._next_line_at:
            return None
        self._next_line_at = now + min(now, STATUS_EVERY)
        before, self._totals_at_last_line = self._totals_at_last_line, list(self.totals)
        recent = [
            Totals(b.steps - a.steps, b.seconds - a.seconds, b.computing - a.computing)
            for a, b in zip(before, self.totals, strict=True)
        ]
        text = f"step {sum(totals.steps for totals in self.totals) // len(recent):,}{self._since}"
        if self._losses:
            text += f", training loss {sum(self._losses) / len(self._losses):.4g}"
        if steps := sum(each.steps for each in recent):
            pace = max(each.seconds for each in recent) * len(recent) / steps
            text += f", {pace:.3g} s per step"
        if silent := self.silent(now):
            return f"{text}; {named(self._unit, silent)} stopped reporting"
        stalled = {w for w, totals in enumerate(self.totals) if now - totals.seconds > SILENCE}
        if self._waiting and (busy := stalled - self._waiting - self.finished):
            return f"{text}; the others are waiting for {named(self._unit, busy)}"
        return f"{text}; {self._compare_speeds(recent)}" if steps else text

    def summary(self) -> list[str]:
        """Describe each worker's training, then the whole job's."""
        end = max(totals.seconds for totals in self.totals)
        lines = [
            f"{self._unit} {worker} took {totals.steps:,} step{'' if totals.steps == 1 else 's'} "
            f"in {end:,.1f} s, sent {totals.bytes / 1e6:,.1f} MB and waited "
            f"{end - totals.computing:,.1f} s"
            + (" (its last steps are missing)" if worker in self.incomplete() else "")
            for worker, totals in enumerate(self.totals[:MAX_LISTED])
        ]
        return [*lines, *filter(None, [self.verdict()])]

    def verdict(self) -> str:
        """Name the slowest worker and the time that the others waited. Empty for one worker."""
        end = max(totals.seconds for totals in self.totals)
        whole = [Totals(totals.steps, end, totals.computing) for totals in self.totals]
        return self._compare_speeds(whole) if len(whole) > 1 and any(t.steps for t in whole) else ""

    def _compare_speeds(self, spans: Sequence[Totals]) -> str:
        """Describe the slowest worker and the waiting time, from each worker's totals."""
        times = {w: each.computing / each.steps for w, each in enumerate(spans) if each.steps}
        slowest = max(times, key=times.__getitem__)

        def waited(workers: Sequence[int]) -> str:
            computing = sum(spans[worker].computing for worker in workers)
            share = 1 - computing / sum(spans[worker].seconds for worker in workers)
            return f"waited {max(share, 0):.0%} of the time"

        sizes = BALANCED.sizes or ()
        listed = ", ".join(map(str, sizes[:MAX_LISTED]))
        if len(sizes) > MAX_LISTED:
            listed += ", ..."
        text = f"batch sizes {listed}; " if sizes else ""
        if others := [worker for worker in times if worker != slowest]:
            # On an accelerator, the times are zero until a step's events have been read.
            usual = statistics.median(times[worker] for worker in others)
            if usual and (ratio := times[slowest] / usual) >= SLOW:
                text += f"{self._unit} {slowest} was {ratio:.1f} times slower"
                return "; ".join(filter(None, (text, f"the others {waited(others)}", self._advice)))
        if len(set(sizes)) > 1:
            return f"{text}the {self._unit}s {waited(list(times))}"
        return f"{text}no {self._unit} was much slower than the others; they {waited(list(times))}"
