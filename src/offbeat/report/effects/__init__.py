"""`offbeat.effect`: what one setting does, with paired confidence intervals."""

from .results import Effects, effect

__all__ = ["Effects", "effect"]
