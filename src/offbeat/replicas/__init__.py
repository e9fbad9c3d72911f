"""Simulate experiments that differ only in optimizer settings as replicas of one simulation.

Start with `grouping.py`.
"""

from .execute import simulate_group
from .grouping import group_experiments

__all__ = ["group_experiments", "simulate_group"]
