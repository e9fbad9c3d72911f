"""The executor that runs the cells of comparisons, sweeps and studies."""

from .backends import BackendError, Ray
from .ray_cluster import connected

__all__ = ["BackendError", "Ray", "connected"]
