"""Describe real machines as a `Cluster`, by measuring them or from a saved run.

Start with `job.py`.
"""

from .result import Calibration
from .saved_run import fit_run

__all__ = ["Calibration", "fit_run"]
