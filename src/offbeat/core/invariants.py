"""Conservation invariants that a method can declare for testing.

A method sets `Method.ledger`, and `offbeat.testing.check_ledger` then verifies the equation below
after every simulated event. For example, push-sum conserves the sum of its weights.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from .node import Node


@dataclass(frozen=True, kw_only=True)
class Ledger:
    """A conserved quantity that messages move between nodes and only `Node.apply` creates.

        held by live nodes + in flight or unread + lost = start + joined + applied

    Args:
        held: returns the amount that a node holds, with shape (k,).
        carried: returns the amount that a message carries, with shape (k,), or None.
    """

    held: Callable[[Node], Tensor]
    carried: Callable[[Any], Tensor | None]
