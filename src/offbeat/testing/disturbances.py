"""Base class for injecting faults into a real run's processes at random times."""

from __future__ import annotations

import random
import threading
from abc import ABC, abstractmethod
from types import TracebackType
from typing import Self

from .remains import descendants


class Disturbance(threading.Thread, ABC):
    """A context manager that injects faults into child processes started while it is active.

    `seed` determines the faults, targets and times. The state of a target depends on real timing.
    """

    def __init__(self, seed: str) -> None:
        super().__init__(name=type(self).__name__, daemon=True)
        self.count = 0
        """The number of faults injected."""
        self._rng = random.Random(seed)
        self._spared = frozenset(descendants())
        self._over = threading.Event()

    @abstractmethod
    def run(self) -> None: ...

    def _victim(self) -> int | None:
        """The number of some process; None if there is none."""
        victims = sorted(descendants().keys() - self._spared)
        return self._rng.choice(victims) if victims else None

    def end(self) -> None:
        """Stop injecting faults."""
        self._over.set()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.end()
        self.join()
