"""Describe real machines as a `Cluster`, by measuring them or from a saved run.

A calibration measures these settings:

- `compute`: loading a batch, forward and backward, as a `Lognormal`. All workers compute at once.
- `backward` and `optimizer_seconds`: those phases of a step.
- `slow`: the workers whose speed differs from the median.
- `transfer_seconds`: how much a background all-reduce slows a gradient.
- `average_seconds`: averaging with a copy of the model.
- `compress_seconds` and `decompress_seconds`: the `--compressor`, if there is one.
- `latency`: half the median round trip.
- `bandwidth`: that of one connection at a time.

Start with `job.py`.
"""

from .result import Calibration
from .saved_run import fit_run

__all__ = ["Calibration", "fit_run"]
