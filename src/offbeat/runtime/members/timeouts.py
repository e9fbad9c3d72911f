"""Startup timeouts, scaled by data loading time and model size."""

from __future__ import annotations

from ..training.world import World

LEAST = 120.0
"""Seconds, however little there is to do."""
SLOWER = 10.0
"""How many times longer than here it may take elsewhere to load the data and build the model."""
SLOWEST = 1e7
"""Bytes per second that a line carries at least."""
COPIES = 4
"""Of the parameters that a node's state may take: Adam has three, a method may add its own."""


def to_start(world: World) -> float:
    """Seconds for a process to load the data and build the model."""
    return LEAST + SLOWER * world.loading


def to_be_told(world: World, nodes: int) -> float:
    """Seconds for so many nodes to be sent the states from which they go on."""
    return nodes * COPIES * world.initial.nbytes / SLOWEST
