"""The reports that each worker's `Monitor` sends to rank 0 through the job's key-value store."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import NamedTuple

from torch.distributed import Store

from ....encoding import decode, encode
from .coordinates import Sample


class Step(NamedTuple):
    """One step of a worker. Times are seconds, and `end` counts from the start of training."""

    number: int
    end: float
    computing: float
    waiting: float
    loss: float | None
    learning_rate: float
    bytes: int
    staleness: int
    recorded: dict[str, float] | None = None
    """The values that the method has passed to `node.record`."""
    is_skipped: bool = False
    """Whether the gradients overflowed, so that the step has no loss."""
    loss_weight: float = 1.0
    """The weight of `loss` in the mean over all workers. Balanced batches differ in size."""


@dataclass(frozen=True)
class Totals:
    """A worker's figures since the start of training."""

    steps: int = 0
    seconds: float = 0.0
    computing: float = 0.0
    bytes: int = 0


@dataclass(frozen=True, kw_only=True)
class Report:
    """A worker's totals, with the steps and samples since its previous report."""

    totals: Totals
    steps: list[Step]
    samples: list[Sample]
    is_waiting: bool
    """Whether the worker is waiting for other ranks right now."""
    is_last: bool
    has_remedy: bool = False
    """Whether the worker balances or shares its batches."""
    is_incomplete: bool = False
    """Whether the worker has failed to measure something."""


class Mailbox:
    """Holds at most one periodic and one final report of a worker, so the store stays small."""

    def __init__(self, store: Store, worker: int) -> None:
        self._store = store
        self._periodic_key, self._final_key = f"report/{worker}", f"report/{worker}/last"

    def is_full(self) -> bool:
        return self._store.check([self._periodic_key])

    def put(self, report: Report) -> None:
        steps = json.dumps(report.steps)  # Much faster than `encode` for many numbers.
        content = encode(vars(report) | {"steps": steps})
        key = self._final_key if report.is_last else self._periodic_key
        self._store.set(key, content)  # pyright: ignore[reportArgumentType]

    def take(self) -> list[Report]:
        # Check the final report first, or it could overtake one sent between the two checks.
        keys = [key for key in (self._final_key, self._periodic_key) if self._store.check([key])]
        reports: list[Report] = []
        for key in reversed(keys):
            fields = decode(self._store.get(key), (Totals, Sample))
            self._store.delete_key(key)
            steps = [Step(*row) for row in json.loads(fields["steps"])]
            reports.append(Report(**fields | {"steps": steps}))
        return reports
