"""The run state shared by the components of the coordinator."""

from __future__ import annotations

import time
from dataclasses import dataclass, field


@dataclass
class Course:
    """What they all look at, and write on."""

    began: int = 0
    """On the monotonic clock, in nanoseconds; 0 until it has."""
    stop: str | None = None
    """Why nobody begins another gradient, once nobody does."""
    is_over: bool = False
    """Everyone is to send its results home, or to end."""
    notes: list[str] = field(default_factory=list[str])
    """What its user should know, a line each."""

    @property
    def seconds(self) -> float:
        """Since the run began."""
        return (time.monotonic_ns() - self.began) / 1e9

    def note(self, line: str) -> None:
        self.notes.append(line)
