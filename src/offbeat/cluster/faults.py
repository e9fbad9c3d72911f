"""Node faults and the validation of fault schedules."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal

from ..util.numeric import convert_numbers
from .checks import require_positive
from .units import Quantity, convert_fields, parse_seconds

KINDS = ("crash", "leave", "join", "slow")


@dataclass(frozen=True, kw_only=True)
class Fault:
    """A fault of node `rank`, scheduled at `at` seconds.

    A node may depart and rejoin several times. If its first membership event is a join, it is
    absent until then.

    Args:
        kind: "crash" (stops immediately and loses its state), "leave" (exits at its next round),
            "join" (starts from the current model) or "slow" (gradients take `factor` times as long
            from `at` to `until`).
        rank: the node's rank; workers are numbered first, then servers.
        at: time of the fault, in seconds from the start of the run.
        factor: slowdown factor; "slow" only.
        until: end of the slowdown, in seconds from the start of the run; "slow" only.
    """

    kind: Literal["crash", "leave", "join", "slow"]
    rank: int
    at: Quantity
    factor: float = 1.0
    until: Quantity = float("inf")

    def __post_init__(self) -> None:
        convert_numbers(self, "fault.")
        if self.kind not in KINDS:
            raise ValueError(
                f"fault of node {self.rank}: unknown kind {self.kind!r:.200}; choose from crash, "
                "leave, join, slow"
            )
        convert_fields(
            self, f"fault {self.kind} of node {self.rank}: ", parse_seconds, "at", "until"
        )
        if not self.at >= 0 or not math.isfinite(self.at):
            raise ValueError(
                f"fault {self.kind} of node {self.rank}: at is {self.at:g} seconds; it must be "
                "finite and non-negative"
            )
        if self.kind == "slow":
            require_positive(f"fault slow of node {self.rank}: factor", self.factor)
            if not self.until > self.at:
                raise ValueError(
                    f"fault slow of node {self.rank}: until is {self.until:g} seconds; it must be "
                    f"after the start at {self.at:g}"
                )


def membership_faults(faults: Sequence[Fault], rank: int) -> list[Fault]:
    """Return a node's crashes, departures and joins in chronological order."""
    events = [fault for fault in faults if fault.rank == rank and fault.kind != "slow"]
    return sorted(events, key=lambda fault: fault.at)


def check_fault_order(faults: Sequence[Fault]) -> None:
    """Check that only present nodes depart and only absent nodes join.

    Raises:
        ValueError: for the first impossible fault.
    """
    for rank in sorted({fault.rank for fault in faults}):
        for previous, fault in pairwise(membership_faults(faults, rank)):
            if fault.at == previous.at:
                raise ValueError(
                    f"cluster.faults: node {rank} has both a {previous.kind} and a {fault.kind} at "
                    f"{fault.at:g} s; use different times"
                )
            # Joins and departures must alternate.
            if (previous.kind == "join") == (fault.kind == "join"):
                state = "already present" if fault.kind == "join" else "already absent"
                raise ValueError(
                    f"cluster.faults: node {rank} cannot {fault.kind} at {fault.at:g} s; it is "
                    f"{state} after its {previous.kind} at {previous.at:g} s"
                )
