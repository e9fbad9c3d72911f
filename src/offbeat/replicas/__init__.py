"""Simulate experiments that differ only in optimizer settings as replicas of one simulation.

Times, bytes, staleness and the order of events are exactly those of a single run, and metrics are
equal up to rounding. Groups depend only on the grid, so adding values to it changes the rounding.
A replica that diverges ends alone. After any other error, each run of the group is repeated alone.

Start with `grouping.py`, which has the conditions. The logger `offbeat.replicas` reports at level
INFO why a problem does not qualify.
"""

from .execute import simulate_group
from .grouping import group_experiments

__all__ = ["group_experiments", "simulate_group"]
