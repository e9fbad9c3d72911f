"""Execute and store the many runs of a comparison, sweep or study. Each is called a cell.

Start with `executor.py` and `store.py`.
"""

from .backends import BackendError, Ray
from .ray_cluster import connected

__all__ = ["BackendError", "Ray", "connected"]
