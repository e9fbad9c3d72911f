"""`offbeat.effect`: what one setting does, with paired confidence intervals.

Start with `pairing.py`.
"""

from .results import Effects, effect

__all__ = ["Effects", "effect"]
