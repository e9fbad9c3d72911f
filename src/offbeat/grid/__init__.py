"""The executor of comparisons, sweeps and studies. A cell is one of their runs."""

from .backends import BackendError, Ray
from .ray_cluster import connected

__all__ = ["BackendError", "Ray", "connected"]
