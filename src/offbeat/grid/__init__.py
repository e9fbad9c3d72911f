"""Execute the many runs of a comparison, sweep or study. Each of these runs is called a cell.

Start with `executor.py`.
"""

from .backends import BackendError, Ray
from .ray_cluster import connected

__all__ = ["BackendError", "Ray", "connected"]
